//! Layout and colours of `flaredb top`.
//!
//! Each section is truncated at its own bottom edge, and the verdict is always visible. A narrow
//! terminal drops whole columns before it truncates any.

use super::model::{MAX_REGIONS, MAX_STORES, Model, NamespaceRow, Rates, StoreRow};
use crate::escape;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table};
use rdb_status::regions::state_name;
use std::ops::Range;

/// Display state that is not part of the model.
#[derive(Clone, Debug, Default)]
pub(super) struct ViewState {
    /// The reason why the model is out of date. Empty if it is current.
    pub(super) stale: String,
    /// Namespaces scrolled past.
    pub(super) skipped: usize,
    /// No colours.
    pub(super) plain: bool,
}

/// The maximum number of findings shown. The rest are counted, and `flaredb status` lists them all.
const MAX_FINDINGS: usize = 4;

/// Draws the whole screen.
pub(super) fn draw(frame: &mut Frame<'_>, model: &Model, view: &ViewState) {
    let paint = Paint(view.plain);
    let width = usize::from(frame.area().width).max(1);
    let opening = opening(model, view, width, paint);
    let height = |rows: usize| u16::try_from(rows + 2).unwrap_or(u16::MAX);
    let [top, stores, regions, namespaces, keys] = Layout::vertical([
        Constraint::Length(u16::try_from(opening.len()).unwrap_or(u16::MAX)),
        Constraint::Length(height(model.stores.len().min(MAX_STORES))),
        Constraint::Length(height(model.regions.len().min(MAX_REGIONS))),
        Constraint::Min(3),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(Paragraph::new(opening), top);
    frame.render_widget(store_table(&model.stores, width, paint), stores);
    frame.render_widget(region_table(model, paint), regions);
    // The title and the header take one line each.
    let visible_rows = usize::from(namespaces.height.saturating_sub(2));
    let all = model.namespaces.len();
    let skipped = view.skipped.min(all.saturating_sub(visible_rows));
    let shown = skipped..(skipped + visible_rows).min(all);
    let table = namespace_table(&model.namespaces, shown, width, paint);
    frame.render_widget(table, namespaces);
    let keys_line = " q quit   up/down namespaces   details: flaredb status";
    frame.render_widget(Paragraph::new(keys_line).style(paint.dim()), keys);
    // ratatui drops the other controls, but can attach a bidirectional one to a cell.
    for cell in &mut frame.buffer_mut().content {
        if cell.symbol().contains(escape::is_control) {
            cell.set_char(char::REPLACEMENT_CHARACTER);
        }
    }
}

#[derive(Clone, Copy)]
struct Paint(bool);

impl Paint {
    fn of(self, colour: Color) -> Style {
        if self.0 { Style::default() } else { Style::default().fg(colour) }
    }

    fn dim(self) -> Style {
        self.of(Color::DarkGray)
    }

    fn bad(self, bad: bool) -> Style {
        if bad { self.of(Color::Red).add_modifier(Modifier::BOLD) } else { Style::default() }
    }
}

fn opening<'a>(model: &'a Model, view: &ViewState, width: usize, paint: Paint) -> Vec<Line<'a>> {
    let colour = match model.verdict {
        "healthy" => Color::Green,
        "degraded" => Color::Yellow,
        _ => Color::Red,
    };
    let verdict = Span::styled(model.verdict, paint.of(colour).add_modifier(Modifier::BOLD));
    let cluster = format!("  cluster {}, as store {} sees it", model.cluster, model.answered_by);
    let mut lines = vec![Line::from(vec![verdict, Span::styled(cluster, paint.dim())])];
    if !view.stale.is_empty() {
        let text = wrap_text(&format!("! out of date: {}", view.stale), width);
        let lines_of = text.into_iter();
        lines.extend(lines_of.map(|line| Line::styled(line, paint.bad(true))));
    }
    for finding in model.findings.iter().take(MAX_FINDINGS) {
        let text = wrap_text(&format!("- {finding}"), width);
        lines.extend(text.into_iter().map(Line::from));
    }
    if let further @ 1.. = model.findings.len().saturating_sub(MAX_FINDINGS) {
        lines.push(Line::from(format!("and {further} more: flaredb status")));
    }
    lines
}

/// Wraps text to `width`, between words if possible. Lines that start at a word break are indented.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in text.split_inclusive(' ') {
        let word_width = display_width(word.trim_end());
        // A word longer than a line is split in place.
        if display_width(&line) + word_width > width && word_width + 2 <= width {
            lines.push(std::mem::replace(&mut line, "  ".to_owned()));
        }
        for letter in word.chars() {
            if letter != ' ' && display_width(&line) >= width {
                lines.push(std::mem::take(&mut line));
            }
            line.push(letter);
        }
    }
    lines.push(line);
    lines
}

/// The display width of a text, in terminal columns.
fn display_width(text: &str) -> usize {
    Span::raw(text).width()
}

/// A table column, sized to its contents.
struct Column {
    head: &'static str,
    width: usize,
    /// The drop priority: if not all columns fit, the highest is dropped first. 0 is never dropped.
    drop_priority: u8,
}

/// The indexes and widths of the columns that fit. If the mandatory columns are still too wide, the one at `flexible` is
/// narrowed.
fn fitting(columns: &[Column], flexible: usize, width: usize) -> Vec<(usize, usize)> {
    let mut kept: Vec<usize> = (0..columns.len()).collect();
    let total = |kept: &[usize]| {
        let widths = kept.iter().map(|at| columns[*at].width + 1);
        widths.sum::<usize>().saturating_sub(1)
    };
    while total(&kept) > width {
        let most = kept.iter().copied().max_by_key(|at| columns[*at].drop_priority);
        match most.filter(|at| columns[*at].drop_priority > 0) {
            Some(most) => kept.retain(|at| *at != most),
            None => break,
        }
    }
    let over = total(&kept).saturating_sub(width);
    let narrowed = |at: usize| match at == flexible {
        true => columns[at].width.saturating_sub(over).max(1),
        false => columns[at].width,
    };
    kept.into_iter().map(|at| (at, narrowed(at))).collect()
}

/// Builds a table from the columns that fit.
///
/// `heads` pairs each header with its [`Column::drop_priority`] priority. `all` holds every row, so that widths stay constant
/// while scrolling. `shown` yields the rows to draw, with their styles.
fn table<const N: usize>(
    heads: [(&'static str, u8); N],
    flexible: usize,
    all: &[[String; N]],
    shown: impl Iterator<Item = (usize, Style)>,
    width: usize,
) -> Table<'static> {
    let columns: Vec<Column> = (0..N)
        .map(|at| {
            let (head, drop_priority) = heads[at];
            let cells = all.iter().map(|row| display_width(&row[at]));
            let width = cells.chain([display_width(head)]).max().unwrap_or(0);
            Column { head, width, drop_priority }
        })
        .collect();
    let kept = fitting(&columns, flexible, width);
    let rows = shown.map(|(row, style)| {
        let cells = kept.iter().map(|(at, width)| shortened(&all[row][*at], *width));
        Row::new(cells.collect::<Vec<_>>()).style(style)
    });
    let widths =
        kept.iter().map(|(_, width)| Constraint::Length(u16::try_from(*width).unwrap_or(u16::MAX)));
    let names: Vec<&'static str> = kept.iter().map(|(at, _)| columns[*at].head).collect();
    Table::new(rows.collect::<Vec<_>>(), widths).header(head(&names))
}

/// Truncates text to `width`, with an ellipsis.
fn shortened(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    let mut short: String = text.chars().take(width.saturating_sub(1)).collect();
    short.push('\u{2026}');
    short
}

fn part(title: String, paint: Paint) -> Block<'static> {
    let style = paint.dim();
    Block::new().borders(Borders::TOP).border_style(style).title(title)
}

fn head(names: &[&'static str]) -> Row<'static> {
    Row::new(names.to_vec()).style(Style::default().add_modifier(Modifier::BOLD))
}

/// Formats a rate in operations per second.
fn rate(rate: Option<f64>) -> String {
    match rate {
        None => "-".to_owned(),
        Some(rate) if rate < 10.0 => format!("{rate:.1}"),
        Some(rate) => format!("{rate:.0}"),
    }
}

fn three(rates: Option<Rates>) -> [String; 3] {
    [
        rate(rates.map(|it| it.reads)),
        rate(rates.map(|it| it.writes)),
        rate(rates.map(|it| it.refused)),
    ]
}

fn store_table(stores: &[StoreRow], width: usize, paint: Paint) -> Table<'static> {
    let rows = stores.iter().map(|store| {
        let [reads, writes, refused] = three(store.rates);
        let state = if store.up { "up" } else { "DOWN" };
        [
            store.id.to_string(),
            store.address.clone(),
            state.to_owned(),
            store.leads.to_string(),
            reads,
            writes,
            refused,
            store.uptime.clone(),
            store.disk_free.clone(),
            store.memory.clone(),
            store.clock.clone(),
        ]
    });
    let heads = [
        ("STORE", 0),
        ("ADDRESS", 0),
        ("STATE", 0),
        ("LEADS", 6),
        ("READS/S", 4),
        ("WRITES/S", 3),
        ("REFUSED/S", 2),
        ("UP", 7),
        ("DISK FREE", 5),
        ("MEMORY", 8),
        ("CLOCK", 1),
    ];
    let styles = stores.iter().map(|store| paint.bad(!store.up || store.clock == "OFF"));
    let title = match stores.len() {
        all if all > MAX_STORES => format!(" stores: {MAX_STORES} of {all}, down or busiest "),
        _ => " stores ".to_owned(),
    };
    table(heads, 1, &rows.collect::<Vec<_>>(), styles.enumerate(), width).block(part(title, paint))
}

fn region_table(model: &Model, paint: Paint) -> Table<'static> {
    let rows = model.regions.iter().take(MAX_REGIONS).map(|region| {
        let leader = match region.leader {
            0 => "none".to_owned(),
            leader => format!("store {leader}"),
        };
        let cells = [
            region.id.to_string(),
            leader,
            region.term.to_string(),
            if region.quorum { "yes" } else { "NO" }.to_owned(),
            region.lag.to_string(),
            region.waiting.to_string(),
            state_name(region.state).to_owned(),
        ];
        Row::new(cells).style(paint.bad(!region.quorum))
    });
    let widths = [8, 10, 8, 7, 9, 15, 16].map(Constraint::Length);
    let heads = ["REGION", "LEADER", "TERM", "QUORUM", "MAX LAG", "WAITING WRITES", "STATE"];
    let title = &model.region_summary;
    Table::new(rows, widths).header(head(&heads)).block(part(format!(" {title} "), paint))
}

fn namespace_table(
    namespaces: &[NamespaceRow],
    shown: Range<usize>,
    width: usize,
    paint: Paint,
) -> Table<'static> {
    let rows = namespaces.iter().map(|namespace| {
        let [reads, writes, refused] = three(namespace.rates);
        let mode = match namespace.switching.as_str() {
            "" => namespace.mode.clone(),
            to => format!("{} {to}", namespace.mode),
        };
        [
            namespace.name.clone(),
            mode,
            reads,
            writes,
            refused,
            namespace.keys.to_string(),
            namespace.lag.clone(),
            match namespace.conflicts {
                0 => String::new(),
                conflicts => conflicts.to_string(),
            },
        ]
    });
    let heads = [
        ("NAMESPACE", 0),
        ("MODE", 0),
        ("READS/S", 4),
        ("WRITES/S", 3),
        ("REFUSED/S", 2),
        ("KEYS", 6),
        ("LAG", 1),
        ("CONFLICTS", 5),
    ];
    let all = namespaces.len();
    let title = match shown.len() {
        0 => format!(" namespaces: {all} "),
        _ => format!(" namespaces {} to {} of {all} ", shown.start + 1, shown.end),
    };
    let styles = shown.map(|at| {
        let namespace = &namespaces[at];
        let style = match namespace.switching.is_empty() {
            true => paint.bad(namespace.troubled),
            false => paint.of(Color::Yellow),
        };
        (at, style)
    });
    table(heads, 0, &rows.collect::<Vec<_>>(), styles, width).block(part(title, paint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::top::model::RegionRow;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    fn drawn(model: &Model, view: &ViewState, width: u16, height: u16) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, model, view)).unwrap();
        let buffer = terminal.backend().buffer().clone();
        let line = |y| {
            let cells = (0..width).map(|x| buffer[(x, y)].symbol());
            cells.collect::<String>().trim_end().to_owned()
        };
        (0..height).map(line).collect()
    }

    fn model(namespaces: usize) -> Model {
        let rates = Some(Rates { reads: 1234.4, writes: 7.25, refused: 0.0 });
        Model {
            cluster: "c1".into(),
            answered_by: 2,
            verdict: "degraded",
            findings: vec!["store 3 at s3:1 is unreachable (no answer): start it again".into()],
            stores: vec![
                StoreRow {
                    id: 1,
                    address: "s1:1".into(),
                    up: true,
                    leads: 2,
                    uptime: "3h".into(),
                    rates,
                    disk_free: "20 GiB (40%)".into(),
                    memory: "44 MiB".into(),
                    clock: "+2 ms".into(),
                },
                StoreRow { id: 3, address: "s3:1".into(), ..StoreRow::default() },
            ],
            regions: vec![RegionRow {
                id: 2,
                leader: 1,
                term: 7,
                quorum: true,
                lag: 3,
                waiting: 5,
                ..RegionRow::default()
            }],
            region_summary: String::new(),
            namespaces: (0..namespaces)
                .map(|number| NamespaceRow {
                    name: format!("n{number}"),
                    mode: "eventual".into(),
                    switching: if number == 0 { "to strong, 4s".into() } else { String::new() },
                    rates,
                    keys: 9,
                    lag: "12 (30s)".into(),
                    troubled: true,
                    conflicts: 4,
                })
                .collect(),
        }
    }

    #[test]
    fn the_verdict_comes_first_and_every_part_is_there() {
        let lines = drawn(&model(2), &ViewState::default(), 120, 24);
        assert_eq!(lines[0], "degraded  cluster c1, as store 2 sees it");
        assert!(lines[1].starts_with("- store 3 at s3:1 is unreachable"), "{lines:#?}");
        let whole = lines.join("\n");
        let squeezed = whole.split_whitespace().collect::<Vec<_>>().join(" ");
        for part in [
            "1 s1:1 up 2 1234 7.2 0.0 3h 20 GiB (40%) 44 MiB +2 ms",
            "3 s3:1 DOWN 0 - - -",
            "2 store 1 7 yes 3 5",
            "n0 eventual to strong, 4s 1234 7.2 0.0 9 12 (30s) 4",
            "namespaces 1 to 2 of 2",
            "q quit",
        ] {
            assert!(squeezed.contains(part), "no {part:?} in\n{whole}");
        }
    }

    #[test]
    fn remote_text_cannot_control_the_terminal() {
        let (mut model, text) = (model(1), "a\x1b[2J\u{9b}2J\u{202e}b");
        model.stores[0].address = text.into();
        model.findings = vec![text.into()];
        let view = ViewState { stale: text.into(), ..ViewState::default() };
        let whole = drawn(&model, &view, 120, 24).concat();
        assert!(whole.contains("[2J") && !whole.contains(escape::is_control), "{whole:?}");
    }

    /// A narrow terminal drops columns instead of truncating names, modes or findings.
    #[test]
    fn narrow_terminal_keeps_names_modes_and_findings_whole() {
        let mut model = model(2);
        model.stores[0].address = "storage-01.example.net:50051".into();
        model.namespaces[1].name = "customers.sessions.europe".into();
        model.findings = vec![
            "namespace cart is further behind than it may be: store 3 lacks 1200 writes, the oldest of 42 s ago".into(),
            "store 3 at storage-03.example.net:50051 is unreachable (no answer): start it again, or look at its log".into(),
        ];
        for width in [60, 72, 80, 100, 140] {
            let lines = drawn(&model, &ViewState::default(), width, 30);
            let whole = lines.join("\n");
            let squeezed = whole.split_whitespace().collect::<Vec<_>>().join(" ");
            for part in [
                &model.findings[0],
                &model.findings[1],
                "storage-01.example.net:50051 up",
                "n0 eventual to strong, 4s",
                "customers.sessions.europe eventual",
            ] {
                assert!(squeezed.contains(part), "{width}: no {part:?} in\n{whole}");
            }
        }
        // A name that cannot fit is truncated with an ellipsis.
        model.namespaces[1].name = "n".repeat(64);
        let whole = drawn(&model, &ViewState::default(), 60, 30).join("\n");
        assert!(whole.contains("nnn\u{2026} eventual"), "{whole}");
    }

    #[test]
    fn lines_are_broken_between_words_and_long_words_anywhere() {
        assert_eq!(wrap_text("- a bc def", 10), ["- a bc def"]);
        assert_eq!(wrap_text("- a bc def", 7), ["- a bc ", "  def"]);
        assert_eq!(wrap_text("- abcdefgh", 5), ["- abc", "defgh"]);
        assert_eq!(wrap_text("ab", 1), ["a", "b"]);
    }

    #[test]
    fn scrolling_keeps_the_verdict_visible() {
        let mut model = model(100);
        model.findings = (0..9).map(|number| format!("finding {number}")).collect();
        let view =
            ViewState { skipped: 50, stale: "no store answers".into(), ..ViewState::default() };
        let lines = drawn(&model, &view, 80, 24);
        let whole = lines.join("\n");
        for part in [
            "degraded",
            "! out of date: no store answers",
            "finding 3",
            "and 5 more: flaredb status",
            "namespaces 51 to 5",
            "of 100",
            "n50",
            "q quit",
        ] {
            assert!(whole.contains(part), "no {part:?} in\n{whole}");
        }
        // Scrolling past the end shows the last rows.
        let view = ViewState { skipped: 5_000, ..ViewState::default() };
        assert!(drawn(&model, &view, 80, 24).join("\n").contains("n99"));
        // Drawing must not panic at any size.
        for (width, height) in [(1, 1), (10, 3), (300, 2)] {
            drawn(&model, &view, width, height);
        }
    }
}
