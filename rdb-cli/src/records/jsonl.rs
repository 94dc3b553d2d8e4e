//! Records as JSON objects, in the form that `flaredb scan -o jsonl` prints.
//!
//! The reader accepts a sequence of objects, or an array of them. It holds one record in memory at a time.

use super::fields::Fields;
use super::{BOM, MAX_TEXT_BYTES, Parsed, Part, Record, elements, expiry, not_utf8, too_long};
use crate::text;
use bytes::Bytes;
use rdb_server::json::Element;
use rdb_types::collection::Kind;
use serde::de::{Deserialize, IgnoredAny};
use serde_json::{Map, Value, json};
use std::io::{self, BufRead, Read};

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

/// Reads records. The caller must stop at the first error.
pub(crate) fn read(input: impl BufRead) -> impl Iterator<Item = Parsed> {
    let mut reader = Reader { input, line: 1, position: Position::Outside };
    std::iter::from_fn(move || {
        let record = reader.next_record();
        let located = record.map_err(|why| format!("line {}: {why}", reader.line));
        located.transpose()
    })
}

struct Reader<R> {
    input: R,
    line: u64,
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
    fn next_record(&mut self) -> Result<Option<(u64, Record)>, String> {
        if !self.skip_to_object()? {
            return Ok(None);
        }
        let (line, text) = (self.line, self.object_text()?);
        let record = parse(&text)?;
        self.line += text.matches('\n').count() as u64;
        if self.position != Position::Outside {
            self.position = Position::AfterElement;
        }
        Ok(Some((line, record)))
    }

    /// Consumes whitespace and the punctuation of an array. Returns `false` at the end of the input.
    fn skip_to_object(&mut self) -> Result<bool, String> {
        use Position::{AfterElement, BeforeElement, Outside};
        loop {
            let buffered = self.input.fill_buf().map_err(|error| error.to_string())?;
            match (self.position, buffered.first()) {
                (Outside, None) => return Ok(false),
                (_, None) => return Err("the file ends before its array is closed".to_owned()),
                (_, Some(b'\n')) => self.line += 1,
                (_, Some(byte)) if byte.is_ascii_whitespace() || BOM.contains(byte) => {}
                (Outside | BeforeElement, Some(b'{')) => return Ok(true),
                (Outside, Some(b'[')) | (AfterElement, Some(b',')) => self.position = BeforeElement,
                (BeforeElement | AfterElement, Some(b']')) => self.position = Outside,
                (AfterElement, _) => return Err("expected , or ] after a record".to_owned()),
                (_, Some(0xFE | 0xFF)) => return Err(not_utf8()),
                _ => {
                    let example = r#"{"key":"a","value":"b"}"#;
                    return Err(format!("expected a JSON object, such as {example}"));
                }
            }
            self.input.consume(1);
        }
    }

    /// Consumes one object. serde_json reads nothing beyond its closing brace.
    fn object_text(&mut self) -> Result<String, String> {
        let mut copying = Copying(self.input.by_ref().take(MAX_TEXT_BYTES), Vec::new());
        match IgnoredAny::deserialize(&mut serde_json::Deserializer::from_reader(&mut copying)) {
            Ok(_) => String::from_utf8(copying.1).map_err(|_| not_utf8()),
            Err(error) if error.is_io() => Err(error.to_string()),
            Err(_) if copying.0.limit() == 0 => Err(too_long()),
            Err(error) => Err(format!("the record is not valid JSON ({error} of the record)")),
        }
    }
}

/// Keeps a copy of the bytes that are read.
struct Copying<R>(R, Vec<u8>);

impl<R: Read> Read for Copying<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

fn parse(object: &str) -> Result<Record, String> {
    let fields = Fields::parse(object)?;
    if fields.names().any(|name| name.eq_ignore_ascii_case("flags")) {
        return Err("the record has flags, so this looks like a Consul export, whose values are base64. To import it, remove flags and rename value to value_base64".to_owned());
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
        expires_at_ms: expiry::parse(
            &fields.text("expires_at")?.unwrap_or_default(),
            &fields.text("expires_at_ms")?.unwrap_or_default(),
        )?,
        part,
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
        read(file).map(|parsed| parsed.map(shown)).collect()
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
            (br#"[{"key":"a","flags":0,"value":"YQ=="}]"#, "Consul"),
            (br#"[{"LockIndex":0,"Key":"a","Flags":0}]"#, "Consul"),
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
