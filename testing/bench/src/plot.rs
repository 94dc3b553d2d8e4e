//! Draws the results as SVG bar charts.
//!
//! The background is transparent, and every color has a contrast of at least 3:1 on both white and
//! near-black. Each workload has its own scale, because their rates differ a hundredfold.

use crate::summary::Line;

const TEXT: &str = "#737d89";
const WIDTH: usize = 760;
/// The x position of the bars, and the length of a workload's longest bar.
const LEFT: usize = 210;
const LONGEST: f64 = 250.0;
/// The height of a bar with its gap.
const ROW: usize = 16;

/// A heading and one bar for each line.
struct Panel<'a> {
    title: &'static str,
    lines: Vec<&'a Line>,
    /// A bar's value and its text.
    bar: fn(&Line) -> (f64, String),
}

/// The name and SVG text of each plot that has data.
pub(crate) fn all(lines: &[Line], caption: &str) -> Vec<(&'static str, String)> {
    // The fairness section compares latencies, not rates.
    let plotted = lines.iter().filter(|it| !it.workload.starts_with("fairness"));
    let (open, closed): (Vec<_>, Vec<_>) = plotted.partition(|it| it.workload.ends_with("% load"));
    let (ycsb, others) = closed.into_iter().partition(|it| it.workload.starts_with("YCSB"));
    let rates = |lines| Panel {
        title: "Operations per second (longer is better; in brackets, the first bar over this one)",
        lines,
        bar: throughput,
    };
    let latencies = Panel {
        title: "Open-loop p99 latency, each system at a share of its own peak (shorter is better)",
        lines: open,
        bar: latency,
    };
    let plots = [("throughput", vec![rates(others)]), ("ycsb", vec![rates(ycsb), latencies])];
    let drawn = plots.into_iter().filter_map(|(name, mut panels)| {
        panels.retain(|panel| !panel.lines.is_empty());
        (!panels.is_empty()).then(|| (name, draw(&panels, caption)))
    });
    drawn.collect()
}

fn throughput(line: &Line) -> (f64, String) {
    let rate = line.per_second.unwrap_or_default();
    let ratio = line.ratio.map(|it| format!(" ({:.2}x)", it.median));
    (rate, grouped(rate) + &ratio.unwrap_or_default())
}

fn latency(line: &Line) -> (f64, String) {
    let ms = line.p99_us.unwrap_or_default() / 1e3;
    let rate = grouped(line.per_second.unwrap_or_default());
    (ms, format!("{ms:.1} ms at {rate}/s"))
}

/// A whole number with thousands separators.
fn grouped(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

fn color(system: &str) -> &'static str {
    match system.split([' ', ',']).next() {
        Some("FlareDB") => "#2f81f7",
        Some("etcd") => "#c9740a",
        Some("Kvrocks") => "#2da44e",
        _ => "#a371f7",
    }
}

fn draw(panels: &[Panel], caption: &str) -> String {
    let text = |x: usize, y: usize, attributes: &str, text: &str| {
        format!("<text x=\"{x}\" y=\"{}\"{attributes}>{text}</text>\n", y + 11)
    };
    let (mut body, mut y) = (String::new(), 6);
    for panel in panels {
        body += &text(6, y, " font-weight=\"bold\"", panel.title);
        y += ROW + 8;
        for lines in panel.lines.chunk_by(|a, b| a.workload == b.workload) {
            let bars = Vec::from_iter(lines.iter().map(|line| (&line.system, (panel.bar)(line))));
            let highest = bars.iter().map(|it| it.1.0).fold(f64::MIN_POSITIVE, f64::max);
            body += &text(LEFT - 10, y, " text-anchor=\"end\"", &lines[0].workload);
            for (system, (value, label)) in bars {
                let (width, fill) = ((value / highest * LONGEST).ceil() as usize, color(system));
                body += &format!(
                    "<rect x=\"{LEFT}\" y=\"{y}\" width=\"{width}\" height=\"13\" fill=\"{fill}\"/>\n"
                );
                body += &text(LEFT + width + 6, y, "", &format!("{system}: {label}"));
                y += ROW;
            }
            y += 8;
        }
        y += 4;
    }
    body += &text(6, y, "", &format!("{caption}. Each workload has its own scale."));
    let height = y + ROW + 4;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"Helvetica, Arial, sans-serif\" font-size=\"12\" fill=\"{TEXT}\">\n{body}</svg>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_and_labelled_and_empty_plots_are_left_out() {
        let lines = crate::summary::tests::example();
        let plots = all(&lines, "caption");
        for part in
            [r#"width="250""#, ">FlareDB: 20,000<", r#"width="50""#, ">etcd: 4,000 (3.00x)<"]
        {
            assert!(plots[0].1.contains(part), "{part} in {}", plots[0].1);
        }
        assert!(plots[1].1.contains(">YCSB A<") && !plots[0].1.contains("YCSB"));
        assert_eq!(all(&lines[..2], "caption").len(), 1);
        assert_eq!([999.0, 1234567.0].map(grouped), ["999", "1,234,567"]);
    }
}
