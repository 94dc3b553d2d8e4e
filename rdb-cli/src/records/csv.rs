//! Records as CSV.
//!
//! A key or value that is binary, or that a spreadsheet could run as a formula, is percent-encoded
//! and named in the row's `encoded` cell. All other cells are literal.

use super::expiry::{Lifetime, now_ms};
use super::rows::Rows;
use super::{BOM, Parsed, Record, not_utf8};
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use rdb_status::text::utc;
use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, Read};

pub(crate) const HEADER: &[u8] = b"key,value,expires_at,encoded\n";

/// The characters that start a formula, and their full-width forms.
const FORMULA: [char; 8] = ['=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}'];
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'=').add(b'+').add(b'-').add(b'@').add(b' ');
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
    lifetimes: Vec<(usize, Lifetime)>,
    encoded: Option<usize>,
    /// All names, in lower case.
    names: Vec<String>,
}

impl Columns {
    /// Returns `None` if the row is not a header.
    fn of(row: &[String]) -> Option<Columns> {
        let name =
            |cell: &String| cell.trim().trim_matches('"').to_lowercase().replace([' ', '-'], "_");
        let names: Vec<String> = row.iter().map(name).collect();
        let position = |wanted: &str| names.iter().position(|name| name == wanted);
        Some(Columns {
            key: position("key")?,
            value: position("value")?,
            lifetimes: Vec::from_iter(
                names.iter().enumerate().filter_map(|(at, it)| Some((at, Lifetime::of(it)?))),
            ),
            encoded: position("encoded"),
            names,
        })
    }

    fn parse(&self, cells: &[String]) -> Result<Record, String> {
        if cells.len() == self.names.len()
            && cells
                .iter()
                .zip(&self.names)
                .all(|(cell, name)| cell.trim().eq_ignore_ascii_case(name))
        {
            return Err(
                "the row repeats the header; delete it, or import the files one by one".to_owned()
            );
        }
        let is_stray = |at: usize| {
            self.names.get(at).is_none_or(String::is_empty) && !cells[at].trim().is_empty()
        };
        // Some programs write an unnamed first column of row numbers.
        if (self.key.max(self.value)..cells.len()).any(is_stray) {
            return Err("the row has more cells than the header; put quotes around cells that contain the delimiter".to_owned());
        }
        let optional =
            |at: Option<usize>| at.and_then(|at| cells.get(at)).map_or("", |cell| cell.trim());
        let encoded = optional(self.encoded).to_lowercase();
        if !encoded.split_whitespace().all(|word| word == "key" || word == "value") {
            return Err(format!(
                "the encoded column holds {encoded:?}; it can only name key, value or both"
            ));
        }
        let bytes = |name: &str, at: usize| match cells.get(at) {
            None => Err(format!("the row has no {name} cell")),
            Some(cell) if encoded.contains(name) => Ok(percent_decode_str(cell).collect()),
            Some(cell) => Ok(Bytes::copy_from_slice(cell.as_bytes())),
        };
        let mut given = self
            .lifetimes
            .iter()
            .map(|(at, it)| (&self.names[*at], it, optional(Some(*at))))
            .filter(|it| !it.2.is_empty());
        let expires_at_ms = match (given.next(), given.next()) {
            (Some(one), Some(other)) => {
                return Err(format!("the record has both {} and {}", one.0, other.0));
            }
            (Some((name, lifetime, text)), None) => lifetime.parse(name, text, now_ms())?,
            _ => 0,
        };
        Ok(Record {
            key: bytes("key", self.key)?,
            value: bytes("value", self.value)?,
            expires_at_ms,
            ..Record::default()
        })
    }

    /// Describes the columns that are not imported.
    fn ignored(&self) -> impl Iterator<Item = String> {
        let columns = self.names.iter().enumerate();
        columns.filter_map(|(at, name)| match name.as_str() {
            // `parse` rejects text in a later unnamed column.
            "" if at > self.key.max(self.value) => None,
            "" => Some(format!("column {} has no name and is not imported", at + 1)),
            known if COLUMNS.contains(&known) || Lifetime::of(known).is_some() => None,
            _ => Some(format!("the column {name:?} is not imported")),
        })
    }

    /// Describes the lines above the header, which are skipped. Fails if one of them looks like a record.
    fn titles(&self, lines: &[&[u8]], delimiter: u8) -> Result<Vec<String>, String> {
        let (mut notes, mut adjoins_header) = (Vec::new(), true);
        for (at, line) in lines.iter().enumerate().rev() {
            let text = String::from_utf8_lossy(line);
            let shown: String = text.trim_end().chars().take(60).collect();
            let is_record = match Rows::new(text.as_bytes(), delimiter, 1).read() {
                Ok(Some(cells)) if is_blank(&cells) => {
                    adjoins_header = false;
                    continue;
                }
                Ok(cells) => self.looks_like_record(&cells.unwrap_or_default(), adjoins_header),
                // Part of a row with a line break in a cell.
                Err(_) => line.contains(&delimiter),
            };
            if is_record {
                return Err(format!(
                    "line {} ({shown:?}) looks like a record, but is above the header on line {}; move the header to the top, or delete the line if it is a title",
                    at + 1,
                    lines.len() + 1
                ));
            }
            notes.push(format!("line {}: skipped, because {shown:?} is above the header", at + 1));
        }
        notes.reverse();
        Ok(notes)
    }

    /// A spreadsheet pads a title with empty cells, so it has the shape of a record with an empty value. Such a row
    /// counts as a title if it has several words, or if a blank row separates it from the header.
    fn looks_like_record(&self, cells: &[String], adjoins_header: bool) -> bool {
        let key = cells.get(self.key).map_or("", |key| key.trim());
        let filled = cells.iter().filter(|cell| !cell.trim().is_empty()).count();
        let is_title = !adjoins_header || key.contains(' ') || key == "sep=";
        !key.is_empty() && cells.len() > self.value && (filled > 1 || !is_title)
    }
}

fn is_blank(cells: &[String]) -> bool {
    cells.iter().all(|cell| cell.trim().is_empty())
}

/// Reads records. Skips blank rows, and title rows above the header.
pub(crate) struct Reader<R: BufRead> {
    rows: Rows<io::Chain<Cursor<Vec<u8>>, R>>,
    columns: Columns,
    /// Messages about the lines and columns that are not imported.
    pub(crate) notes: Vec<String>,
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
            header.ok_or("there is no header row with the columns key and value at the top of the file; if this is not CSV, use --format")?;
        for name in COLUMNS {
            if columns.names.iter().filter(|other| *other == name).count() > 1 {
                return Err(format!("line {line}: the column {name} appears twice"));
            }
        }
        let mut notes = columns.titles(&lines[..line - 1], delimiter)?;
        notes.extend(columns.ignored());
        if lines[line - 1].windows(2).any(|pair| pair == [delimiter, b' ']) {
            notes.push("the header has spaces after its delimiters; in other rows, such spaces become part of the key or value".to_owned());
        }
        let rest = Cursor::new(lines[line..].concat()).chain(input);
        Ok(Reader { rows: Rows::new(rest, delimiter, line as u64 + 1), columns, notes })
    }
}

impl<R: BufRead> Iterator for Reader<R> {
    type Item = Parsed;

    fn next(&mut self) -> Option<Parsed> {
        loop {
            let line = self.rows.line;
            let record = match self.rows.read().transpose()? {
                Ok(cells) if is_blank(&cells) => continue,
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
            ("sep=;\nPrices, \"2030;\n\n Value ; Key ;\n;;\n\nb;a;\n;;\n", 7, "a|b|0"),
            ("key\tvalue\tnote\r\n\r\na\t\"x\r\ny\"\tignored\r\n", 3, "a|x\r\ny|0"),
            ("key,value\r\ra,5\" disk\r", 3, "a|5\" disk|0"),
            (
                "key,value,expires_at_ms\na,\"say \"\"hi\"\"\",700000000000",
                2,
                "a|say \"hi\"|700000000000",
            ),
            (",key,value\n0,a,\n", 2, "a||0"),
            ("key,value\n%41, '=1%2B1\n", 2, "%41| '=1%2B1|0"),
            ("key,value,encoded\n%41,%41,value\n", 2, "%41|A|0"),
            ("key,value,Expires At\na,b,2001-09-09 01:46:40Z\n", 2, "a|b|1000000000000"),
        ] {
            assert_eq!(read(file.as_bytes()), Ok(vec![(line, record.to_owned())]), "{file:?}");
        }
    }

    #[test]
    fn a_record_above_the_header_is_an_error() {
        for (file, line) in [
            ("a,1\nb,2\nkey,value\nc,3\n", 2),
            ("a,1\n\nkey,value\n", 1),
            ("a b,,2036-01-31T23:59:00Z,\nkey,value,expires_at,encoded\n", 1),
            ("Stock list,,,\nempty,,,\nkey,value,expires_at,encoded\n", 2),
            ("a,\"two\nlines\"\nkey,value\n", 1),
            ("1;a\rvalue;key\r", 1),
        ] {
            let error = read(file.as_bytes()).unwrap_err();
            let expected =
                error.starts_with(&format!("line {line} (")) && error.contains("above the header");
            assert!(expected, "{file:?}: {error}");
        }
    }

    #[test]
    fn skipped_lines_and_columns_are_reported() {
        let file = "Stock;;;\n;;;\nAs of March;;;\nkey;;value; note;\n";
        assert_eq!(
            Reader::new(file.as_bytes()).unwrap().notes,
            [
                "line 1: skipped, because \"Stock;;;\" is above the header",
                "line 3: skipped, because \"As of March;;;\" is above the header",
                "column 2 has no name and is not imported",
                "the column \"note\" is not imported",
                "the header has spaces after its delimiters; in other rows, such spaces become part of the key or value",
            ]
        );
    }

    #[test]
    fn a_bad_row_is_reported_with_its_line() {
        for (file, error) in [
            (&b"a,b\n"[..], "no header row"),
            (b"Key,Value\na,b\nKey,Value\n", "line 3: the row repeats the header"),
            (b"key,value,Key\n", "line 1: the column key appears twice"),
            (b"key,value\n\"a\n\",b\n\nc\n", "line 5: the row has no value cell"),
            (b"key,value\r\na,b\r\nc,1,5\r\n", "line 3: the row has more cells"),
            (b"key,value\na,b\nc,\"d\ne,f\n", "line 3: a quote is never closed"),
            (b"key,value\na,caf\xE9\n", "line 2: the text is not UTF-8"),
            (b"\xFF\xFEk\0", "not UTF-8"),
            (
                b"key,value\na,\"one\nb,two\nc,\"three\"\n",
                "line 2: text follows a closing quote on line 4",
            ),
            (b"key,value,expires_at\na,b,01/02/2030\n", "line 2: expires_at is \"01/02/2030\""),
            (
                b"key,value,ttl,expires\na,b,1,2085429540\n",
                "line 2: the record has both ttl and expires",
            ),
            (b"key,value,encoded\na,b,yes\n", "line 2: the encoded column"),
        ] {
            let found = read(file).unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }
}
