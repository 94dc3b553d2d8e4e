//! Parses JSON request bodies, accepting the spellings that the configuration accepts.
//!
//! Modes and durabilities may have any case. A field whose name ends in `_ms` or `_bytes` may be a
//! string with a unit.

use crate::config::{ByteSize, parse_duration};
use rdb_json::Object;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a small JSON object. This can take a hundred times the memory of the text.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    // The text is tried first: its errors have positions, and a `Value` hides repeated fields.
    let parsed = serde_json::from_slice(text).or_else(|error| {
        let given: Value = serde_json::from_slice(text)?;
        let mut normalized = given.clone();
        normalize("", &mut normalized);
        match normalized == given {
            true => Err(error),
            false => serde_json::from_value(normalized),
        }
    });
    parsed.map(|Object(parsed)| parsed)
}

fn normalize(field: &str, value: &mut Value) {
    let number = match value {
        Value::Object(fields) => {
            return fields.iter_mut().for_each(|(name, value)| normalize(name, value));
        }
        Value::Array(items) => return items.iter_mut().for_each(|item| normalize("", item)),
        Value::String(word) if matches!(field, "mode" | "durability" | "atomics" | "reads") => {
            return word.make_ascii_lowercase();
        }
        Value::String(text) if field.ends_with("_ms") && !field.ends_with("_at_ms") => {
            parse_duration(text).map(|duration| duration.as_millis().to_string())
        }
        Value::String(text) if field.ends_with("_bytes") => {
            ByteSize::parse(text).map(|size| size.as_bytes().to_string())
        }
        _ => None,
    };
    if let Some(number) = number {
        *value = Value::String(number);
    }
}
