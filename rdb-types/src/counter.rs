//! Counters, which are stored as decimal text.

/// Parses a counter. Only the canonical decimal form is a number, as in Redis.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    is_canonical.then(|| std::str::from_utf8(text).ok()?.parse().ok())?
}
