//! Records as JSON objects, in the form that `flaredb scan -o jsonl` prints.
//!
//! The reader accepts a sequence of objects, or an array of them. It holds one record in memory at a time.
//! An object may also be an entry of Consul or etcd. Each has a field that no record of ours has.

use super::fields::Fields;
use super::scanner::Scanner;
use super::{Parsed, Part, Record, consul, elements, etcd, expiry, not_utf8};
use crate::text;
use bytes::Bytes;
use rdb_server::json::Element;
use rdb_types::collection::Kind;
use serde_json::{Map, Value, json};
use std::io::BufRead;

/// The fields of a string. The last four come from a scan, and are ignored.
const FIELDS: [&str; 10] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "expires_at",
    "expires_at_ms",
    "version",
    "revision",
    "create_revision",
    "staleness_bound_ms",
];

const COLLECTION_FIELDS: [&str; 8] =
    ["key", "key_base64", "type", "elements", "part", "more", "expires_at", "expires_at_ms"];

pub(crate) fn encode(records: &[Record]) -> Vec<u8> {
    let lines = records.iter().map(|record| {
        let mut object = Map::new();
        text::insert(&mut object, "key", &record.key);
        match &record.part {
            None => text::insert(&mut object, "value", &record.value),
            Some(part) => {
                object.insert("type".into(), part.kind.as_str().into());
                let elements = Vec::from_iter(part.elements.iter().map(Element::from));
                object.insert("elements".into(), json!(elements));
                object.extend((part.number > 1).then(|| ("part".into(), part.number.into())));
                object.extend(part.more.then(|| ("more".into(), true.into())));
            }
        }
        if record.expires_at_ms > 0 {
            object.insert("expires_at_ms".into(), record.expires_at_ms.to_string().into());
        }
        format!("{}\n", Value::from(object))
    });
    lines.collect::<String>().into_bytes()
}

/// Reads records, and passes `note` a message for each part of one that is not kept. The caller must stop at the first error.
pub(crate) fn read(input: impl BufRead, note: impl Fn(String)) -> impl Iterator<Item = Parsed> {
    let mut reader = Reader { scanner: Scanner::new(input), position: Position::Outside };
    std::iter::from_fn(move || {
        let record = reader.next_record(&note);
        let located = record.map_err(|why| format!("line {}: {why}", reader.scanner.line));
        located.transpose()
    })
}

struct Reader<R> {
    scanner: Scanner<R>,
    position: Position,
}

/// The reader's position relative to an array.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Outside,
    BeforeElement,
    AfterElement,
}

impl<R: BufRead> Reader<R> {
    fn next_record(&mut self, note: &dyn Fn(String)) -> Result<Option<(u64, Record)>, String> {
        if !self.skip_to_object()? {
            return Ok(None);
        }
        let line = self.scanner.line;
        let note = |text| note(format!("line {line}: {text}"));
        let record = self.scanner.value(|text| parse(text, &note))?;
        if self.position != Position::Outside {
            self.position = Position::AfterElement;
        }
        Ok(Some((line, record)))
    }

    /// Consumes whitespace and the punctuation of an array. Returns `false` at the end of the input.
    fn skip_to_object(&mut self) -> Result<bool, String> {
        use Position::{AfterElement, BeforeElement, Outside};
        loop {
            self.position = match (self.position, self.scanner.peek()?) {
                (Outside, None) => return Ok(false),
                (_, None) => return Err("the file ends before its array is closed".to_owned()),
                (Outside | BeforeElement, Some(b'{')) => return Ok(true),
                (Outside, Some(b'[')) | (AfterElement, Some(b',')) => BeforeElement,
                (BeforeElement | AfterElement, Some(b']')) => Outside,
                (AfterElement, _) => return Err("expected , or ] after a record".to_owned()),
                (_, Some(0xFE | 0xFF)) => return Err(not_utf8()),
                _ => {
                    let example = r#"{"key":"a","value":"b"}"#;
                    return Err(format!("expected a JSON object, such as {example}"));
                }
            };
            self.scanner.skip();
        }
    }
}

fn parse(object: &str, note: &dyn Fn(String)) -> Result<Record, String> {
    let fields = Fields::parse(object)?;
    if consul::is_entry(&fields) {
        return consul::parse(fields, note);
    }
    if etcd::is_entry(&fields) {
        return etcd::parse(&fields);
    }
    if fields.has("value_type") {
        return Err(
            "this is how a scan lists a collection, without its elements; use `flaredb export`"
                .to_owned(),
        );
    }
    let part = if fields.has("elements") {
        fields
            .allow(&COLLECTION_FIELDS, "a collection has key, type, elements and expires_at_ms")?;
        Some(parse_part(&fields)?)
    } else {
        let hint =
            "a record has key, value and expires_at_ms, or type and elements in place of value";
        fields.allow(&FIELDS, hint)?;
        None
    };
    Ok(Record {
        key: fields.bytes("key")?,
        value: if part.is_some() { Bytes::new() } else { fields.bytes("value")? },
        expires_at_ms: match ["expires_at", "expires_at_ms"]
            .map(|it| fields.text(it).map(|it| it.filter(|it| !it.is_empty())))
        {
            [Err(why), _] | [_, Err(why)] => return Err(why),
            [Ok(Some(_)), Ok(Some(_))] => {
                return Err("the record has both expires_at and expires_at_ms".to_owned());
            }
            [Ok(Some(time)), _] => expiry::parse_time(&time)?,
            [_, Ok(Some(ms))] => expiry::parse_ms(&ms)?,
            _ => 0,
        },
        part,
        has_lease: false,
        has_lifetimes: false,
    })
}

fn parse_part(fields: &Fields<'_>) -> Result<Part, String> {
    let kind = fields.required("type", "hash, list, set, zset or stream", |name| {
        let mut kinds = Kind::ALL.into_iter();
        kinds.find(|kind| kind.is_collection() && kind.as_str().eq_ignore_ascii_case(name))
    })?;
    let number = |text: &str| text.parse().ok().filter(|number| *number > 0);
    let elements = fields.array("elements")?.into_iter().enumerate().map(|(at, element)| {
        elements::parse(kind, element).map_err(|why| format!("element {}: {why}", at + 1))
    });
    Ok(Part {
        kind,
        number: fields.optional("part", "a whole number from 1", number)?.unwrap_or(1),
        more: fields.optional("more", "true or false", |text| text.parse().ok())?.unwrap_or(false),
        elements: elements.collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(file: &[u8]) -> Result<Vec<String>, String> {
        let shown = |(line, record): (u64, Record)| {
            let [key, value] = [&record.key, &record.value].map(|it| String::from_utf8_lossy(it));
            format!("{line}: {key}={value}")
        };
        read(file, drop).map(|parsed| parsed.map(shown)).collect()
    }

    #[test]
    fn arrays_and_indented_objects_are_read() {
        for (file, records) in [
            (r#"[{"key":"a","value":"1"}]"#, &["1: a=1"][..]),
            ("\u{feff}[ ]\r\n", &[]),
            (
                "[\n {\n  \"key\": \"a\",\n  \"value\": \"}]\"\n },\n {\"key\":\"b\",\"value\":\"\"}\n]\n",
                &["2: a=}]", "6: b="],
            ),
            (
                "{\n\"key\":\"a\",\"value\":\"1\"\n}\n{\"key\":\"b\",\"value\":\"2\"}",
                &["1: a=1", "4: b=2"],
            ),
        ] {
            assert_eq!(read_all(file.as_bytes()).unwrap(), records, "{file}");
        }
    }

    #[test]
    fn a_value_that_is_not_a_string_is_stored_as_written() {
        for value in [
            "12.50",
            "1E400",
            "-0",
            "123456789012345678901234567890",
            "true",
            r#"{"b": 1.0, "a": [null]}"#,
        ] {
            let file = format!(r#"{{"key": 7, "value": {value} }}"#);
            assert_eq!(read_all(file.as_bytes()).unwrap(), [format!("1: 7={value}")]);
        }
    }

    #[test]
    fn a_bad_record_is_reported_with_its_line() {
        for (line, why) in [
            (&br#"{"key":"a"}"#[..], "either value or"),
            (br#"{"key":"a","value":null}"#, "not null"),
            (br#"{"key":"a","value":"","ttl":5}"#, "unknown field \"ttl\""),
            (br#"{"key":"a","value":"1","value":"2"}"#, "appears twice"),
            (br#"{"key":"a","value":"","expires_at_ms":-1}"#, "whole number"),
            (br#"{"key_base64":"?","value":""}"#, "not base64"),
            (br#"{"key":"a","value":"\ud800"}"#, "not a character"),
            (b"{\"key\":\"a\",\"value\":\"caf\xE9\"}", "not UTF-8"),
            (b"{\"key\":\"a\",\"value\":\"\"\n{}", "not valid JSON"),
            (br#"[{"key":"a","value":""}"#, "before its array is closed"),
            (br#"[{"key":"a","value":""} {}]"#, "expected , or ]"),
            (br#"[["a","b"]]"#, "expected a JSON object"),
            (br#"{"key":"a","value_type":"hash","elements":"3"}"#, "flaredb export"),
            (br#"{"key":"a","elements":[]}"#, "give type"),
            (br#"{"key":"a","type":"string","elements":[]}"#, "zset or stream"),
            (br#"{"key":"a","type":"set","elements":{}}"#, "must be an array"),
            (br#"{"key":"a","type":"set","value":"","elements":[]}"#, "unknown field \"value\""),
            (br#"{"key":"a","type":"set","value":["b"]}"#, "unknown field \"type\""),
            (br#"{"key":"a","type":"set","part":0,"elements":[]}"#, "from 1"),
            (br#"{"key":"a","type":"set","elements":["b",null]}"#, "element 2: "),
        ] {
            let good = "\u{feff}{\"key\":\"k\",\"value\":\"v\",\"version\":\"7\"}\r\n\r\n";
            let error = read_all(&[good.as_bytes(), line].concat()).unwrap_err();
            assert!(error.starts_with("line 3: ") && error.contains(why), "{error}");
        }
    }
}
