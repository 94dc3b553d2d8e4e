//! Entity tags and lists of them (RFC 9110, section 8.8.3). The ETag of a key is its version in
//! quotes.

use std::collections::BTreeSet;

/// The tag of a version.
pub(super) fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Tags {
    Any,
    /// The versions that the list names. Other tags are valid, but can never match.
    Versions(BTreeSet<u64>),
}

impl Tags {
    /// Parses `*` or a list of tags. Weak tags count only in a `weak` comparison.
    ///
    /// A number without quotes is accepted too, because a shell removes quotes.
    pub(super) fn parse(list: &[u8], weak: bool) -> Option<Tags> {
        let mut rest = list.trim_ascii();
        if rest == b"*" {
            return Some(Tags::Any);
        }
        let mut versions = BTreeSet::new();
        while !rest.is_empty() {
            if let Some(after) = rest.strip_prefix(b",") {
                rest = after.trim_ascii_start();
                continue;
            }
            let counts = weak || !rest.starts_with(b"W/");
            let (tag, after) = split_tag(rest)?;
            versions.extend(version_of(tag).filter(|_| counts));
            rest = after.trim_ascii_start();
            if !rest.is_empty() && !rest.starts_with(b",") {
                return None;
            }
        }
        Some(Tags::Versions(versions))
    }
}

/// Splits off the first tag, without its quotes. A quoted tag may contain commas.
fn split_tag(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let Some(quoted) = text.strip_prefix(b"W/\"").or(text.strip_prefix(b"\"")) else {
        let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
        return (digits > 0).then(|| text.split_at(digits));
    };
    let end = quoted.iter().position(|byte| matches!(byte, b'"' | b' ' | b'\t'))?;
    let (tag, after) = quoted.split_at(end);
    Some((tag, after.strip_prefix(b"\"")?))
}

/// Tags are compared as text, so `05` is not version 5.
fn version_of(tag: &[u8]) -> Option<u64> {
    let version: u64 = str::from_utf8(tag).ok()?.parse().ok()?;
    (version.to_string().as_bytes() == tag).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_follow_the_grammar() {
        for (list, weak, versions) in [
            (r#""4", W/"5""#, true, &[4, 5][..]),
            (r#""4", W/"5""#, false, &[4]),
            (r#""15","another-server's""#, true, &[15]),
            (r#""a,7,b", "é", "8""#, true, &[8]),
            (r#", "4" ,,"#, true, &[4]),
            (r#""05", "+5", """#, true, &[]),
            ("4, 5", false, &[4, 5]),
            ("", false, &[]),
            (&etag(u64::MAX), false, &[u64::MAX]),
        ] {
            let expected = Tags::Versions(versions.iter().copied().collect());
            assert_eq!(Tags::parse(list.as_bytes(), weak), Some(expected), "{list}");
        }
        assert_eq!(Tags::parse(b"*", false), Some(Tags::Any));
        for garbage in ["W/5", "\"5", "*, \"5\"", "\"4\" \"5\"", "\"a b\"", "w/\"5\"", "5x"] {
            assert_eq!(Tags::parse(garbage.as_bytes(), true), None, "{garbage}");
        }
    }
}
