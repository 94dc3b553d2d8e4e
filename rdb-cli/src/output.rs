//! Writes results to stdout in the chosen format.
//!
//! Commands supply rows and documents, and this module picks the default format. `json` is one
//! document. `jsonl` streams one document per line, so truncated output ends at a line boundary.

use crate::args::Format;
use crate::escape::{Guard, escaped};
use crate::exit::Error;
use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use serde_json::Value;
use std::io::{self, BufWriter, IsTerminal, Write};

/// Rows per table. A longer result is printed as several tables, so that it streams and is never held in memory whole.
const ROWS_PER_TABLE: usize = 1000;

/// The maximum number of characters shown in a cell.
const MAX_CELL_CHARS: usize = 1000;

/// The width assumed for a terminal that does not report one.
const FALLBACK_COLUMNS: u16 = 80;

/// Writes a command's results to stdout.
pub(crate) struct Output {
    out: BufWriter<Guard<io::StdoutLock<'static>>>,
    format: Format,
    header: &'static [&'static str],
    rows: Vec<Vec<String>>,
    written: usize,
    is_list: bool,
}

/// One result, in every output format.
pub(crate) struct Item {
    /// Cells, in the order of the header.
    pub(crate) row: Vec<String>,
    /// The JSON document.
    pub(crate) json: Value,
    /// The raw format, without the trailing newline.
    pub(crate) raw: Vec<u8>,
}

impl Output {
    /// Output for a single result. Without a `chosen` format, a terminal gets a table and a pipe gets `jsonl`.
    pub(crate) fn one(chosen: Option<Format>, header: &'static [&'static str]) -> Output {
        Output::new(chosen, header, false)
    }

    /// Output for any number of results. The `json` format prints an array.
    pub(crate) fn list(chosen: Option<Format>, header: &'static [&'static str]) -> Output {
        Output::new(chosen, header, true)
    }

    fn new(chosen: Option<Format>, header: &'static [&'static str], is_list: bool) -> Output {
        let default = if io::stdout().is_terminal() { Format::Table } else { Format::Jsonl };
        Output {
            out: BufWriter::new(stdout()),
            format: chosen.unwrap_or(default),
            header,
            rows: Vec::new(),
            written: 0,
            is_list,
        }
    }

    /// Whether the format is table or raw. In these formats, information about the whole result goes to stderr.
    pub(crate) fn is_text(&self) -> bool {
        matches!(self.format, Format::Table | Format::Raw)
    }

    pub(crate) fn is_table(&self) -> bool {
        matches!(self.format, Format::Table)
    }

    /// Flushes the results added so far, in formats that stream.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.out.flush().map_err(write_failed)
    }

    /// Writes a line that bypasses the table, for results that must appear one by one.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Error> {
        writeln!(self.out, "{text}").map_err(write_failed)
    }

    /// Adds a result.
    pub(crate) fn add(&mut self, item: Item) -> Result<(), Error> {
        let first = self.written == 0;
        self.written += 1;
        let done = match self.format {
            Format::Table => {
                self.rows.push(item.row.into_iter().map(shortened).collect());
                if self.rows.len() == ROWS_PER_TABLE { self.flush_table() } else { Ok(()) }
            }
            Format::Jsonl => writeln!(self.out, "{}", item.json),
            Format::Json if self.is_list => {
                let indented = format!("{:#}", item.json).replace('\n', "\n  ");
                write!(self.out, "{}  {indented}", if first { "[\n" } else { ",\n" })
            }
            Format::Json => writeln!(self.out, "{:#}", item.json),
            Format::Raw => self.out.write_all(&item.raw).and_then(|()| self.out.write_all(b"\n")),
        };
        done.map_err(write_failed)
    }

    /// Separates this table from an earlier one.
    pub(crate) fn blank_line(&mut self) -> Result<(), Error> {
        writeln!(self.out).map_err(write_failed)
    }

    /// Finishes the output. Without this call, the last lines are lost.
    pub(crate) fn end(mut self) -> Result<(), Error> {
        let done = match self.format {
            Format::Table if self.rows.is_empty() && self.written > 0 => Ok(()),
            Format::Table => self.flush_table(),
            Format::Json if self.is_list && self.written == 0 => writeln!(self.out, "[]"),
            Format::Json if self.is_list => writeln!(self.out, "\n]"),
            Format::Json | Format::Jsonl | Format::Raw => Ok(()),
        };
        done.and_then(|()| self.out.flush()).map_err(write_failed)
    }

    fn flush_table(&mut self) -> io::Result<()> {
        let rows = std::mem::take(&mut self.rows);
        writeln!(self.out, "{}", table(self.header, rows))
    }
}

/// Truncates a long cell, because layout time is quadratic in its length.
fn shortened(cell: String) -> String {
    match cell.char_indices().nth(MAX_CELL_CHARS) {
        None => cell,
        Some((end, _)) => {
            let more = cell[end..].chars().count();
            format!("{}... ({more} more; `-o json` has all)", &cell[..end])
        }
    }
}

fn stdout() -> Guard<io::StdoutLock<'static>> {
    Guard::new(io::stdout().lock())
}

/// Prints bytes, for `get`. A terminal gets them escaped, and with a final newline. Anything else gets them unchanged.
pub(crate) fn raw(bytes: &[u8]) -> Result<(), Error> {
    let mut out = stdout();
    let ends_line = !io::stdout().is_terminal() || bytes.ends_with(b"\n");
    out.write_all(bytes)
        .and_then(|()| if ends_line { Ok(()) } else { out.write_all(b"\n") })
        .and_then(|()| out.flush())
        .map_err(write_failed)
}

/// Prints `text` and a newline.
pub(crate) fn line(text: &str) -> Result<(), Error> {
    writeln!(stdout(), "{text}").map_err(write_failed)
}

/// The ANSI code of a verdict's colour.
#[derive(Clone, Copy)]
pub(crate) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
}

/// Like [`line()`], with the first line of `text` in colour if [`colours`] are used.
pub(crate) fn headed(colour: Colour, text: &str) -> Result<(), Error> {
    if !colours() {
        return line(text);
    }
    let text = escaped(text);
    let (head, rest) = text.split_at(text.find('\n').unwrap_or(text.len()));
    writeln!(io::stdout().lock(), "\x1b[1;{}m{head}\x1b[0m{rest}", colour as u8)
        .map_err(write_failed)
}

/// Renders a borderless table that fits the terminal's width.
pub(crate) fn table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    table_within(Table::new().width(), header, rows)
}

/// `terminal_columns` is the reported width, or `None` if there is no terminal. With `None`, lines are not wrapped.
fn table_within(terminal_columns: Option<u16>, header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    match terminal_columns {
        // Some container and editor terminals report a width of 0, which would wrap after every character.
        Some(0) => drop(table.set_width(FALLBACK_COLUMNS)),
        Some(columns) => drop(table.set_width(columns)),
        None => {}
    }
    table.set_header(header.iter().copied());
    // Escaping changes the width of a cell, so it comes before the layout.
    table.add_rows(rows.iter().map(|row| Vec::from_iter(row.iter().map(escaped))));
    for (column, header) in table.column_iter_mut().zip(header) {
        column.set_padding((0, 2));
        // Never wrap an id, because users copy it.
        if *header == "ID" {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Whether to use colours: stdout is a terminal and NO_COLOR is unset or empty (<https://no-color.org>).
pub(crate) fn colours() -> bool {
    io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

fn write_failed(error: io::Error) -> Error {
    Error::io("cannot write the result", &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_cell_shows_omitted_length() {
        assert_eq!(shortened("é".repeat(MAX_CELL_CHARS)), "é".repeat(MAX_CELL_CHARS));
        let long = shortened("é".repeat(MAX_CELL_CHARS + 7));
        assert!(long.ends_with("é... (7 more; `-o json` has all)"), "{long}");
    }

    #[test]
    fn zero_terminal_width_falls_back_to_80_columns() {
        let table = |columns| {
            let row = ["region 2", &"leads ".repeat(30)].map(str::to_owned).to_vec();
            table_within(columns, &["WHAT", "STATE"], vec![row])
        };
        assert_eq!(table(Some(0)), table(Some(80)));
        let widest = |columns| table(columns).lines().map(str::len).max();
        assert!(widest(Some(0)).is_some_and(|columns| (60..=80).contains(&columns)));
        assert_eq!(table(None).lines().count(), 2);
        assert!(widest(Some(40)) <= Some(40));
    }
}
