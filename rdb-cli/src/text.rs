//! Converts keys and values to and from text.
//!
//! UTF-8 is printed as text, and other bytes as labelled base64. Arguments are text unless a flag
//! selects base64.

use crate::escape;
use crate::exit::Error;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use rdb_client::KeyValue;
use rdb_proto::convert;
use rdb_types::collection::Kind;
use serde_json::{Map, Value};

/// A key on the command line.
#[derive(Args, Debug)]
pub(crate) struct Key {
    /// The key
    pub(crate) key: String,
    /// Decode KEY from base64
    #[arg(long)]
    pub(crate) base64_key: bool,
}

impl Key {
    /// The key's bytes.
    pub(crate) fn bytes(&self) -> Result<Bytes, Error> {
        argument("KEY", &self.key, self.base64_key)
    }
}

/// Returns an argument's bytes, decoding base64 if requested.
pub(crate) fn argument(name: &str, text: &str, is_base64: bool) -> Result<Bytes, Error> {
    if !is_base64 {
        return Ok(Bytes::copy_from_slice(text.as_bytes()));
    }
    STANDARD.decode(text).map(Bytes::from).map_err(|error| {
        Error::Usage(format!(
            "{name} is not base64: {error}; leave --base64-key out for plain text"
        ))
    })
}

/// Puts bytes into a JSON object: under `name` as text, or under `name_base64`.
pub(crate) fn insert(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

/// Formats bytes for a table cell, with control characters escaped.
pub(crate) fn cell(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().any(escape::is_control) => text.escape_debug().to_string(),
        Ok(text) => text.to_owned(),
        Err(_) => format!("base64:{}", STANDARD.encode(bytes)),
    }
}

/// The name of an entry's type, unless it is a string.
pub(crate) fn type_of(entry: &KeyValue) -> Option<&'static str> {
    match convert::value_type(entry.r#type) {
        Some(Kind::String) => None,
        kind => Some(kind.map_or("collection", Kind::as_str)),
    }
}

/// Describes a collection, as in `hash, 3 elements`.
pub(crate) fn summary(type_name: &str, count: u64) -> String {
    format!("{type_name}, {count} element{}", if count == 1 { "" } else { "s" })
}

/// An entry's value, or a description in parentheses if it is a collection.
pub(crate) fn value_of(entry: &KeyValue) -> Bytes {
    match type_of(entry) {
        Some(name) => format!("({})", summary(name, entry.elements)).into(),
        None => entry.value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_prints_as_text_and_binary_as_labelled_base64() {
        let mut object = Map::new();
        insert(&mut object, "key", "käse".as_bytes());
        insert(&mut object, "value", &[0xFF, 0x00]);
        assert_eq!(Value::from(object).to_string(), r#"{"key":"käse","value_base64":"/wA="}"#);
        assert_eq!(cell(b"a\nb\x1b[31m"), r"a\nb\u{1b}[31m");
        assert_eq!(cell("a\u{202e}b".as_bytes()), r"a\u{202e}b");
        assert_eq!(cell(&[0xFF]), "base64:/w==");
    }

    #[test]
    fn base64_arguments_are_decoded() {
        assert_eq!(&argument("KEY", "/wA=", true).unwrap()[..], &[0xFF, 0x00]);
        assert_eq!(&argument("KEY", "/wA=", false).unwrap()[..], b"/wA=");
        assert!(argument("KEY", "???", true).is_err());
    }
}
