//! The output of `etcdctl get -w json`: one or more responses, each with its entries in `kvs`.
//!
//! etcd leaves out what is empty, so a response may lack `kvs`, and an entry `value`.

use super::fields::Fields;
use super::scanner::Scanner;
use super::{Parsed, Record};
use crate::text;
use std::io::BufRead;

const FIELDS: [&str; 6] = ["key", "value", "create_revision", "mod_revision", "version", "lease"];

/// Whether a file starts with a response. Sorting its fields puts `count` first.
pub(super) fn is_response(head: &[u8]) -> bool {
    let mut scanner = Scanner::new(head);
    let is_known = |name: &str| Ok([r#""header""#, r#""kvs""#, r#""count""#].contains(&name));
    scanner.accept(b'{') == Ok(true) && scanner.value(is_known) == Ok(true)
}

/// Whether an object is an entry that was taken out of its response.
pub(super) fn is_entry(fields: &Fields<'_>) -> bool {
    fields.has("mod_revision")
}

pub(super) fn parse(fields: &Fields<'_>) -> Result<Record, String> {
    fields.allow(&FIELDS, "an entry of etcd has key, value, lease and its revisions")?;
    let key = fields.base64("key")?.ok_or("the entry has no key")?;
    let value = fields.base64("value").map_err(|why| format!("{}: {why}", text::cell(&key)))?;
    let has_lease = fields.text("lease")?.is_some_and(|lease| lease != "0");
    Ok(Record { key, value: value.unwrap_or_default(), has_lease, ..Record::default() })
}

/// Reads records, and passes `note` a message for each thing that the file lacks. The caller must stop at the first error.
pub(super) fn read(input: impl BufRead, note: impl Fn(String)) -> impl Iterator<Item = Parsed> {
    let mut reader = Reader {
        scanner: Scanner::new(input),
        position: Position::Outside,
        has_more: false,
        has_values: None,
    };
    std::iter::from_fn(move || {
        let record = reader.next_record(&note);
        record.map_err(|why| format!("line {}: {why}", reader.scanner.line)).transpose()
    })
}

struct Reader<R> {
    scanner: Scanner<R>,
    position: Position,
    /// Whether the last response was cut by a limit.
    has_more: bool,
    /// `None` before the first entry.
    has_values: Option<bool>,
}

#[derive(Clone, Copy)]
enum Position {
    Outside,
    BeforeField,
    AfterField,
    BeforeEntry,
    AfterEntry,
}

impl<R: BufRead> Reader<R> {
    fn next_record(&mut self, note: &dyn Fn(String)) -> Result<Option<(u64, Record)>, String> {
        use Position::{AfterEntry, AfterField, BeforeEntry, BeforeField, Outside};
        loop {
            self.position = match (self.position, self.scanner.peek()?) {
                (Outside, None) => {
                    self.report_gaps(note);
                    return Ok(None);
                }
                (_, None) => return Err("the file ends inside etcd's response".to_owned()),
                (BeforeField, Some(b'"')) => {
                    self.position = self.field()?;
                    continue;
                }
                (BeforeEntry, Some(b'{')) => return self.entry().map(Some),
                (Outside, Some(b'{')) => {
                    self.has_more = false;
                    BeforeField
                }
                (AfterField, Some(b',')) => BeforeField,
                (BeforeField | AfterField, Some(b'}')) => Outside,
                (AfterEntry, Some(b',')) => BeforeEntry,
                (BeforeEntry | AfterEntry, Some(b']')) => AfterField,
                (_, Some(byte)) => {
                    return Err(format!("unexpected {} in etcd's response", byte.escape_ascii()));
                }
            };
            self.scanner.skip();
        }
    }

    /// Consumes a field of a response, or only the start of `kvs`.
    fn field(&mut self) -> Result<Position, String> {
        let name = self.scanner.value(|name| Ok(format!("{name:.40}")))?;
        if !self.scanner.accept(b':')? {
            return Err("expected : after a field's name".to_owned());
        }
        match name.trim_matches('"') {
            "kvs" if self.scanner.accept(b'[')? => return Ok(Position::BeforeEntry),
            "kvs" => return Err("kvs must be an array".to_owned()),
            "more" => self.has_more = self.scanner.value(|text| Ok(text == "true"))?,
            "header" | "count" => self.scanner.value(|_| Ok(()))?,
            other => {
                return Err(format!(
                    "unknown field {other:?}; the output of `etcdctl get -w json` has header, kvs, more and count"
                ));
            }
        }
        Ok(Position::AfterField)
    }

    fn entry(&mut self) -> Result<(u64, Record), String> {
        let line = self.scanner.line;
        let record = self.scanner.value(|text| parse(&Fields::parse(text)?))?;
        *self.has_values.get_or_insert(false) |= !record.value.is_empty();
        self.position = Position::AfterEntry;
        Ok((line, record))
    }

    fn report_gaps(&self, note: &dyn Fn(String)) {
        if self.has_more {
            note(
                "etcd has more keys than this file; for all of them, leave out --limit".to_owned(),
            );
        }
        if self.has_values == Some(false) {
            note(
                "every value is empty; if etcdctl ran with --keys-only, leave that out".to_owned(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::records::open::tests::read_all;

    const ENTRY: &str =
        r#"{"key":"YS9i","create_revision":2,"mod_revision":2,"version":1,"value":"eA=="}"#;

    fn response(entries: &str, rest: &str) -> String {
        format!(r#"{{"header":{{"cluster_id":14841639068965178418}},"kvs":[{entries}]{rest}}}"#)
    }

    #[test]
    fn keys_and_values_are_decoded() {
        let whole = response(&format!(r#"{ENTRY},{{"key":"/w=="}}"#), r#","count":2"#);
        let sorted = serde_json::from_str::<serde_json::Value>(&whole).unwrap();
        for file in [whole, format!("\u{feff}{sorted:#}\r\n")] {
            assert_eq!(read_all("-", &file).unwrap(), ["a/b=x", "\\xff="], "{file}");
        }
        let pages = [response(ENTRY, r#","more":true"#), response(ENTRY, "")].join("\n");
        for file in [pages, format!("[{ENTRY},{ENTRY}]")] {
            assert_eq!(read_all("-", &file).unwrap(), ["a/b=x", "a/b=x"], "{file}");
        }
        assert_eq!(read_all("-", r#"{"header":{"revision":1}}"#).unwrap(), [""; 0]);
    }

    #[test]
    fn what_the_file_lacks_is_reported() {
        let file = response(r#"{"key":"YQ==","lease":7587899867986747145}"#, r#","more":true"#);
        let read = read_all("-", file).unwrap();
        assert_eq!(read.len(), 3, "{read:?}");
        for (line, part) in read.iter().zip(["a=", "--limit", "--keys-only"]) {
            assert!(line.contains(part), "{read:?}");
        }
    }

    #[test]
    fn a_truncated_or_different_document_is_an_error() {
        let whole = response(ENTRY, r#","count":1"#);
        for end in 1..whole.len() {
            assert!(read_all("-", &whole[..end]).is_err(), "{}", &whole[..end]);
        }
        for (file, why) in [
            (response(r#"{"key":"a/b","value":"x"}"#, ""), "key is not base64"),
            (response(r#"{"key":"YQ==","value":"x"}"#, ""), "a: value is not base64"),
            (response(&format!("{ENTRY}{ENTRY}"), ""), "unexpected {"),
            (r#"{"header":{},"members":[]}"#.to_owned(), "unknown field \"members\""),
        ] {
            let error = read_all("-", file).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
