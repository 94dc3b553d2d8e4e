//! Entity tags and the `If-Match` and `If-None-Match` headers. The ETag of a key is its version in
//! quotes.

use super::request::HttpRequest;
use axum::http::{HeaderName, header};
use rdb_runtime::error::Error;

/// The tag of a version.
pub(super) fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// What a write expects to be there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    Unconditional,
    /// Some version, whichever: the key is there.
    Exists,
    /// 0: nothing.
    Version(u64),
}

impl Precondition {
    pub(super) fn of(call: &HttpRequest) -> Result<Precondition, Error> {
        let if_match = call.header(&header::IF_MATCH)?;
        let if_none_match = call.header(&header::IF_NONE_MATCH)?;
        match (if_match, if_none_match) {
            (None, None) => Ok(Precondition::Unconditional),
            (None, Some("*")) => Ok(Precondition::Version(0)),
            (None, Some(_)) => Err(Error::invalid(
                "If-None-Match",
                "If-None-Match must be * on a write, which then succeeds only if the key does not exist",
            )),
            // What it would be compared with depends on when it comes: a repeat would be another request.
            (Some("*"), None) if !call.request_id()?.is_empty() => Err(Error::invalid(
                "If-Match",
                "If-Match: * cannot be combined with FlareDB-Request-Id: use the version from the ETag",
            )),
            (Some("*"), None) => Ok(Precondition::Exists),
            (Some(tag), None) => version_of(tag).map(Precondition::Version).ok_or_else(|| {
                Error::invalid(
                    "If-Match",
                    format!(
                        "If-Match is {tag:?}; it must be * or one version in quotes, as in an ETag: \"123\""
                    ),
                )
            }),
            (Some(_), Some(_)) => Err(Error::invalid(
                "If-None-Match",
                "If-Match and If-None-Match cannot be combined in one write",
            )),
        }
    }
}

/// The version that a strong tag names, written as [`etag`] writes it. A shell eats quotes, and a number without
/// them can mean nothing else.
fn version_of(tag: &str) -> Option<u64> {
    let digits = match tag.strip_prefix('"') {
        Some(quoted) => quoted.strip_suffix('"')?,
        None => tag,
    };
    let version: u64 = digits.parse().ok()?;
    (version.to_string() == digits).then_some(version)
}

/// Tags of a header on a read: any, or these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Tags {
    Any,
    /// Whether it is weak (`W/`), and what stands between the quotes.
    These(Vec<(bool, String)>),
}

impl Tags {
    /// The tags of a header, if it was given.
    pub(super) fn of(call: &HttpRequest, name: &HeaderName) -> Result<Option<Tags>, Error> {
        let Some(list) = call.header_list(name)? else {
            return Ok(None);
        };
        Tags::parse(&list).map(Some).ok_or_else(|| {
            Error::invalid(
                name.as_str(),
                format!("{name} is {list:?}; it must be * or versions in quotes, as in an ETag"),
            )
        })
    }

    fn parse(list: &str) -> Option<Tags> {
        if list.trim() == "*" {
            return Some(Tags::Any);
        }
        let tags = list.split(',').map(|tag| {
            let tag = tag.trim();
            let (weak, tag) = match tag.strip_prefix("W/") {
                Some(tag) => (true, tag),
                None => (false, tag),
            };
            let is_bare = !weak && !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_digit());
            let inside = match is_bare {
                true => tag,
                false => tag.strip_prefix('"')?.strip_suffix('"')?,
            };
            (!inside.contains(['"', ' '])).then(|| (weak, inside.to_owned()))
        });
        tags.collect::<Option<Vec<_>>>().map(Tags::These)
    }

    /// Whether they name a version; `weak`: weak tags count, too.
    pub(super) fn name(&self, version: u64, weak: bool) -> bool {
        let version = version.to_string();
        match self {
            Tags::Any => true,
            Tags::These(tags) => tags
                .iter()
                .any(|(is_weak, tag)| (weak || !is_weak) && *tag == version),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_a_version_in_quotes_and_nothing_else() {
        assert_eq!(version_of(&etag(u64::MAX)), Some(u64::MAX));
        assert_eq!(version_of("5"), Some(5), "without its quotes");
        for tag in [
            "\"5",
            "\"\"",
            "\"+5\"",
            "\"05\"",
            "W/\"5\"",
            "*",
            "\"5\", \"6\"",
        ] {
            assert_eq!(version_of(tag), None, "{tag}");
        }
    }

    #[test]
    fn lists_of_tags_are_compared_weakly_or_strongly() {
        let names = |list, version, weak| Tags::parse(list).unwrap().name(version, weak);
        assert!(names("\"4\", W/\"5\"", 5, true));
        assert!(!names("\"4\", W/\"5\"", 5, false));
        assert!(names("*", 5, false));
        assert!(!names("\"15\",\"another-server's\"", 5, true));
        assert!(names("4, 5", 5, false), "without their quotes");
        for garbage in ["", "W/5", "\"5", "\"4\",", "*, \"5\""] {
            assert_eq!(Tags::parse(garbage), None, "{garbage:?}");
        }
    }
}
