//! Records as JSON Lines, in the form that `flaredb scan -o jsonl` prints.

use super::{BOM, MAX_TEXT_BYTES, Parsed, Record, not_utf8, too_long};
use crate::text;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};
use std::io::{BufRead, Read};

/// The fields of a record. The last four come from a scan, and are ignored.
const FIELDS: [&str; 9] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "expires_at_ms",
    "version",
    "revision",
    "create_revision",
    "staleness_bound_ms",
];

pub(crate) fn encode(records: &[Record]) -> Vec<u8> {
    let lines = records.iter().map(|record| {
        let mut object = Map::new();
        text::insert(&mut object, "key", &record.key);
        text::insert(&mut object, "value", &record.value);
        if record.expires_at_ms > 0 {
            object.insert(
                "expires_at_ms".into(),
                record.expires_at_ms.to_string().into(),
            );
        }
        format!("{}\n", Value::from(object))
    });
    lines.collect::<String>().into_bytes()
}

/// Reads records, skipping blank lines.
pub(crate) fn read(mut input: impl BufRead) -> impl Iterator<Item = Parsed> {
    let mut number = 0;
    std::iter::from_fn(move || {
        loop {
            number += 1;
            let mut line = Vec::new();
            let record = match input
                .by_ref()
                .take(MAX_TEXT_BYTES)
                .read_until(b'\n', &mut line)
            {
                Ok(0) => return None,
                Ok(length) if length as u64 == MAX_TEXT_BYTES => Err(too_long()),
                Ok(_) => match line.strip_prefix(BOM).unwrap_or(&line).trim_ascii() {
                    [] => continue,
                    line => parse(line),
                },
                Err(error) => Err(error.to_string()),
            };
            let record = record.map_err(|why| format!("line {number}: {why}"));
            return Some(record.map(|record| (number, record)));
        }
    })
}

fn parse(line: &[u8]) -> Result<Record, String> {
    let line = std::str::from_utf8(line).map_err(|_| not_utf8())?;
    let object: Map<String, Value> = serde_json::from_str(line).map_err(|error| {
        let column = error.column();
        format!(r#"expected one JSON object per line, such as {{"key":"a","value":"b"}} (error at column {column})"#)
    })?;
    if let Some(unknown) = object.keys().find(|name| !FIELDS.contains(&name.as_str())) {
        return Err(format!(
            "unknown field {unknown:?}; a record has key, value and expires_at_ms"
        ));
    }
    let expires_at_ms = match object.get("expires_at_ms") {
        None | Some(Value::Null) => Some(0),
        Some(Value::String(digits)) => digits.parse().ok(),
        Some(other) => other.as_u64(),
    };
    Ok(Record {
        key: bytes_of(&object, "key")?,
        value: bytes_of(&object, "value")?,
        expires_at_ms: expires_at_ms
            .ok_or("expires_at_ms must be a whole number of milliseconds since 1970")?,
    })
}

fn bytes_of(object: &Map<String, Value>, name: &str) -> Result<Bytes, String> {
    match (object.get(name), object.get(&format!("{name}_base64"))) {
        (Some(Value::String(text)), None) => Ok(text.clone().into()),
        (None, Some(Value::String(text))) => {
            let decoded = STANDARD.decode(text).map(Bytes::from);
            decoded.map_err(|error| format!("{name}_base64 is not base64: {error}"))
        }
        _ => Err(format!(
            "give either {name} or {name}_base64, as a JSON string"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_record_is_reported_with_its_line() {
        for (line, why) in [
            (r#"{"key":"a"}"#, "either value or"),
            (r#"{"key":"a","value":1}"#, "JSON string"),
            (r#"{"key":"a","value":"","ttl":5}"#, "unknown field \"ttl\""),
            (
                r#"{"key":"a","value":"","expires_at_ms":-1}"#,
                "whole number",
            ),
            (r#"{"key_base64":"?","value":""}"#, "not base64"),
            (r#"[{"key":"a","value":""}]"#, "one JSON object"),
        ] {
            let file = format!(
                "\u{feff}{}\r\n\r\n{line}",
                r#"{"key":"k","value":"v","version":"7"}"#
            );
            let parsed: Vec<Parsed> = read(file.as_bytes()).collect();
            assert_eq!(parsed[0].as_ref().unwrap().1.value, "v");
            let error = parsed[1].as_ref().unwrap_err();
            assert!(
                error.starts_with("line 3: ") && error.contains(why),
                "{error}"
            );
        }
    }
}
