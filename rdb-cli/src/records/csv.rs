//! Records as CSV.
//!
//! A key or value that is binary, or that a spreadsheet could run as a formula, is percent-encoded
//! and named in the row's `encoded` cell. All other cells are literal.

use super::rows::Rows;
use super::{BOM, Parsed, Record, not_utf8};
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use rdb_status::text::utc;
use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, Read};
use std::time::UNIX_EPOCH;

pub(crate) const HEADER: &[u8] = b"key,value,expires_at,encoded\n";

/// The characters that start a formula, and their full-width forms.
const FORMULA: [char; 8] = [
    '=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}',
];
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b'%')
    .add(b'=')
    .add(b'+')
    .add(b'-')
    .add(b'@')
    .add(b' ');
const DELIMITERS: &[u8] = b",;\t|";
/// The header row must lie within this many bytes.
const HEAD_BYTES: u64 = 64 << 10;
const COLUMNS: [&str; 5] = ["key", "value", "expires_at", "expires_at_ms", "encoded"];

/// Encodes rows, without the [`HEADER`].
pub(crate) fn encode(records: &[Record]) -> io::Result<Vec<u8>> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    for record in records {
        let (key, value) = (cell(&record.key), cell(&record.value));
        let encoded = match (&key, &value) {
            (Cow::Borrowed(_), Cow::Borrowed(_)) => "",
            (Cow::Owned(_), Cow::Borrowed(_)) => "key",
            (Cow::Borrowed(_), Cow::Owned(_)) => "value",
            (Cow::Owned(_), Cow::Owned(_)) => "key value",
        };
        let expires_at = match record.expires_at_ms {
            0 => String::new(),
            ms => utc(ms),
        };
        writer.write_record([&key, &value, expires_at.as_str(), encoded])?;
    }
    writer.into_inner().map_err(|error| error.into_error())
}

/// Borrows text that is safe as it is, and encodes anything else.
fn cell(bytes: &[u8]) -> Cow<'_, str> {
    // A spreadsheet that expects another delimiter starts a new cell at each of these.
    let has_formula = |text: &str| {
        let is_padding = |c: char| c.is_whitespace() || c == '"' || c == '\u{feff}';
        let mut parts = text.split([';', '\n']);
        parts.any(|part| part.trim_start_matches(is_padding).starts_with(FORMULA))
    };
    let is_blank = |text: &str| !text.is_empty() && text.trim().is_empty();
    let has_controls = |text: &str| text.chars().any(|c| c.is_control() && c != '\n');
    match std::str::from_utf8(bytes) {
        Ok(text) if !has_formula(text) && !is_blank(text) && !has_controls(text) => {
            Cow::Borrowed(text)
        }
        _ => Cow::Owned(percent_encode(bytes, ESCAPED).to_string()),
    }
}

/// The positions of the known columns.
struct Columns {
    key: usize,
    value: usize,
    expires_at: Option<usize>,
    expires_at_ms: Option<usize>,
    encoded: Option<usize>,
    /// All names, in lower case.
    names: Vec<String>,
}

impl Columns {
    /// Returns `None` if the row is not a header.
    fn of(row: &[String]) -> Option<Columns> {
        let name = |cell: &String| {
            cell.trim()
                .trim_matches('"')
                .to_lowercase()
                .replace([' ', '-'], "_")
        };
        let names: Vec<String> = row.iter().map(name).collect();
        let position = |wanted: &str| names.iter().position(|name| name == wanted);
        Some(Columns {
            key: position("key")?,
            value: position("value")?,
            expires_at: position("expires_at"),
            expires_at_ms: position("expires_at_ms"),
            encoded: position("encoded"),
            names,
        })
    }

    fn parse(&self, cells: &[String]) -> Result<Record, String> {
        let is_stray = |at: usize| {
            self.names.get(at).is_none_or(String::is_empty) && !cells[at].trim().is_empty()
        };
        // Some programs write an unnamed first column of row numbers.
        if (self.key.max(self.value)..cells.len()).any(is_stray) {
            return Err("the row has more cells than the header; put quotes around cells that contain the delimiter".to_owned());
        }
        let optional = |at: Option<usize>| {
            at.and_then(|at| cells.get(at))
                .map_or("", |cell| cell.trim())
        };
        let encoded = optional(self.encoded).to_lowercase();
        if !encoded
            .split_whitespace()
            .all(|word| word == "key" || word == "value")
        {
            return Err(format!(
                "the encoded column holds {encoded:?}; it can only name key, value or both"
            ));
        }
        let bytes = |name: &str, at: usize| match cells.get(at) {
            None => Err(format!("the row has no {name} cell")),
            Some(cell) if encoded.contains(name) => Ok(percent_decode_str(cell).collect()),
            Some(cell) => Ok(Bytes::copy_from_slice(cell.as_bytes())),
        };
        Ok(Record {
            key: bytes("key", self.key)?,
            value: bytes("value", self.value)?,
            expires_at_ms: match (optional(self.expires_at), optional(self.expires_at_ms)) {
                (time, "") => unix_ms(time)?,
                ("", ms) => ms
                    .parse()
                    .map_err(|_| format!("expires_at_ms is {ms:?}, not a whole number"))?,
                _ => return Err("the row has both expires_at and expires_at_ms".to_owned()),
            },
        })
    }
}

fn unix_ms(cell: &str) -> Result<u64, String> {
    if cell.is_empty() {
        return Ok(0);
    }
    // A time without a zone is ambiguous.
    let time = humantime::parse_rfc3339(&cell.replacen(' ', "T", 1)).ok();
    let since_1970 = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let ms = since_1970.map(|duration| (duration.as_millis() as u64).max(1));
    ms.ok_or_else(|| {
        format!("expires_at is {cell:?}; write a time in UTC, such as 2030-01-31T23:59:00Z")
    })
}

/// Reads records. Skips blank rows, and any rows above the header.
pub(crate) struct Reader<R: BufRead> {
    rows: Rows<io::Chain<Cursor<Vec<u8>>, R>>,
    columns: Columns,
}

impl<R: BufRead> Reader<R> {
    /// Finds the header row and the delimiter.
    pub(crate) fn new(mut input: R) -> Result<Reader<R>, String> {
        let mut head = Vec::new();
        let read = input.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
        read.map_err(|error| error.to_string())?;
        if head.starts_with(b"\xFF\xFE") || head.starts_with(b"\xFE\xFF") {
            return Err(not_utf8());
        }
        let head = head.strip_prefix(BOM).unwrap_or(&head);
        let line_end = if head.contains(&b'\n') { b'\n' } else { b'\r' };
        let lines: Vec<&[u8]> = head.split_inclusive(|byte| *byte == line_end).collect();
        let header = lines.iter().enumerate().find_map(|(at, line)| {
            DELIMITERS.iter().find_map(|delimiter| {
                let row = Rows::new(*line, *delimiter, 1).read().ok()??;
                Some((at + 1, *delimiter, Columns::of(&row)?))
            })
        });
        let (line, delimiter, columns) =
            header.ok_or("there is no header row with the columns key and value; if this is not CSV, use --format")?;
        for name in COLUMNS {
            if columns.names.iter().filter(|other| *other == name).count() > 1 {
                return Err(format!("line {line}: the column {name} appears twice"));
            }
        }
        let rest = Cursor::new(lines[line..].concat()).chain(input);
        Ok(Reader {
            rows: Rows::new(rest, delimiter, line as u64 + 1),
            columns,
        })
    }

    /// The names of the columns that are not imported.
    pub(crate) fn ignored_columns(&self) -> Vec<&str> {
        let names = self.columns.names.iter().map(String::as_str);
        names
            .filter(|name| !name.is_empty() && !COLUMNS.contains(name))
            .collect()
    }
}

impl<R: BufRead> Iterator for Reader<R> {
    type Item = Parsed;

    fn next(&mut self) -> Option<Parsed> {
        loop {
            let line = self.rows.line;
            let record = match self.rows.read().transpose()? {
                Ok(cells) if cells.iter().all(|cell| cell.trim().is_empty()) => continue,
                row => row.and_then(|cells| self.columns.parse(&cells)),
            };
            let record = record.map_err(|why| format!("line {line}: {why}"));
            return Some(record.map(|record| (line, record)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &[u8]) -> Result<Vec<(u64, String)>, String> {
        let shown = |(line, record): (u64, Record)| {
            let [key, value] = [&record.key, &record.value].map(|it| String::from_utf8_lossy(it));
            (line, format!("{key}|{value}|{}", record.expires_at_ms))
        };
        Reader::new(file)?.map(|parsed| parsed.map(shown)).collect()
    }

    #[test]
    fn files_are_read_as_spreadsheets_save_them() {
        for (file, line, record) in [
            ("key,value\na,b", 2, "a|b|0"),
            ("\u{feff}Key;VALUE\r\na;\"1,5\"\r\n", 2, "a|1,5|0"),
            (
                "sep=;\nPrices, \"2030;\n\n Value ; Key ;\n;;\n\nb;a;\n;;\n",
                7,
                "a|b|0",
            ),
            (
                "key\tvalue\tnote\r\n\r\na\t\"x\r\ny\"\tignored\r\n",
                3,
                "a|x\r\ny|0",
            ),
            ("key,value\r\ra,5\" disk\r", 3, "a|5\" disk|0"),
            (
                "key,value,expires_at_ms\na,\"say \"\"hi\"\"\",7",
                2,
                "a|say \"hi\"|7",
            ),
            (",key,value\n0,a,\n", 2, "a||0"),
            ("key,value\n%41, '=1%2B1\n", 2, "%41| '=1%2B1|0"),
            ("key,value,encoded\n%41,%41,value\n", 2, "%41|A|0"),
            (
                "key,value,Expires At\na,b,1970-01-01 00:00:01Z\n",
                2,
                "a|b|1000",
            ),
        ] {
            assert_eq!(
                read(file.as_bytes()),
                Ok(vec![(line, record.to_owned())]),
                "{file:?}"
            );
        }
    }

    #[test]
    fn a_bad_row_is_reported_with_its_line() {
        for (file, error) in [
            (&b"a,b\n"[..], "no header row"),
            (b"key,value,Key\n", "line 1: the column key appears twice"),
            (
                b"key,value\n\"a\n\",b\n\nc\n",
                "line 5: the row has no value cell",
            ),
            (
                b"key,value\r\na,b\r\nc,1,5\r\n",
                "line 3: the row has more cells",
            ),
            (
                b"key,value\na,b\nc,\"d\ne,f\n",
                "line 3: a quote is never closed",
            ),
            (b"key,value\na,caf\xE9\n", "line 2: the text is not UTF-8"),
            (b"\xFF\xFEk\0", "not UTF-8"),
            (
                b"key,value\na,\"one\nb,two\nc,\"three\"\n",
                "line 2: text follows a closing quote on line 4",
            ),
            (
                b"key,value,expires_at\na,b,01/02/2030\n",
                "line 2: expires_at is \"01/02/2030\"",
            ),
            (
                b"key,value,encoded\na,b,yes\n",
                "line 2: the encoded column",
            ),
        ] {
            let found = read(file).unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }
}
