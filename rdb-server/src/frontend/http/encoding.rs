//! Encodes arbitrary bytes for URLs and JSON.
//!
//! URLs use percent-encoding. JSON carries valid UTF-8 as text, and anything else as base64 in a
//! separate field.

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use rdb_runtime::error::Error;

/// Everything except the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Decodes percent-encoding. Set `plus_is_space` for a query string, which uses form encoding.
///
/// # Errors
/// A percent sign is not followed by two hexadecimal digits. The error names `field`.
pub(super) fn percent_decode(field: &str, text: &str, plus_is_space: bool) -> Result<Bytes, Error> {
    // The library passes a malformed escape through, which would silently address another key.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        let text = format!(
            "{field} is not percent-encoded: % must be followed by two hexadecimal digits; write a literal % as %25"
        );
        return Err(Error::invalid(field, text));
    }
    // `form_urlencoded` would corrupt binary keys: it replaces bytes that are not UTF-8.
    Ok(match plus_is_space {
        true => percent_decode_str(&text.replace('+', " ")).collect(),
        false => percent_decode_str(text).collect(),
    })
}

/// Like [`percent_decode`], but requires UTF-8.
///
/// # Errors
/// The encoding is malformed, or the result is not UTF-8.
pub(super) fn percent_decode_text(
    field: &str,
    text: &str,
    plus_is_space: bool,
) -> Result<String, Error> {
    let bytes = percent_decode(field, text, plus_is_space)?;
    String::from_utf8(bytes.into())
        .map_err(|_| Error::invalid(field, format!("{field} is not UTF-8 text")))
}

/// Percent-encodes every byte except the unreserved characters.
pub(super) fn percent_encode(bytes: &[u8]) -> String {
    percent_encoding::percent_encode(bytes, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn malformed_escape_error_names_the_field() {
        for text in ["%", "%4", "%zz", "a%", "%%41", "%+1"] {
            let error = percent_decode("key", text, false).unwrap_err();
            assert_eq!(error.metadata["field"], "key", "{text}");
        }
        assert_eq!(&percent_decode("key", "a%2Fb+", false).unwrap()[..], b"a/b+");
        assert_eq!(&percent_decode("key", "a+b%2B", true).unwrap()[..], b"a b+");
        assert!(percent_decode_text("ns", "%FF", false).is_err());
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(key in any::<Vec<u8>>(), form in any::<bool>()) {
            let decoded = percent_decode("key", &percent_encode(&key), form).unwrap();
            prop_assert_eq!(&decoded[..], &key[..]);
        }
    }
}
