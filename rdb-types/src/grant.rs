//! Grants: the permissions of a token.

use crate::NamespaceName;
use crate::key::prefix_end;
use std::fmt;
use std::str::FromStr;

const MAX_PREFIX_BYTES: usize = 1024;

/// Formats random bytes as a token's secret. The prefix lets secret scanners recognize it.
pub fn secret(random: [u8; 32]) -> String {
    format!("fdb_{}", hex::encode(random))
}

/// A level of access to a namespace. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Read keys and conflicts.
    Read,
    /// Write and delete keys.
    Write,
    /// Create, configure, switch and delete the namespace.
    Admin,
}

impl Level {
    const ALL: [Level; 3] = [Level::Read, Level::Write, Level::Admin];

    /// The level's name in a grant.
    pub fn as_str(self) -> &'static str {
        match self {
            Level::Read => "read",
            Level::Write => "write",
            Level::Admin => "admin",
        }
    }
}

/// The keys that a request touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys<'a> {
    /// A key and all that start with it. The empty prefix is the whole namespace.
    Prefix(&'a [u8]),
    /// From the first key up to, but not including, the second. An empty end is unbounded.
    Range(&'a [u8], &'a [u8]),
}

/// One permission, written `root`, `monitor` or `read|write|admin:NAMESPACE[/PREFIX]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grant {
    /// Everything.
    Root,
    /// Status and metrics, but no keys.
    Monitor,
    /// Access to the keys that start with a prefix.
    Namespace {
        /// The level of access.
        level: Level,
        /// A name, or `*` for all.
        namespace: String,
        /// Empty for all keys.
        prefix: String,
    },
}

impl Grant {
    /// The prefix within which this grant gives `wanted` access to a namespace.
    pub fn prefix_for(&self, wanted: Level, name: &str) -> Option<&[u8]> {
        match self {
            Grant::Root => Some(&[]),
            Grant::Monitor => None,
            Grant::Namespace { level, namespace, prefix } => (*level >= wanted
                && (namespace == name || namespace == "*"))
                .then_some(prefix.as_bytes()),
        }
    }

    /// Whether this grant gives `wanted` access to all of `keys`.
    pub fn allows(&self, wanted: Level, name: &str, keys: Keys<'_>) -> bool {
        self.prefix_for(wanted, name).is_some_and(|prefix| match keys {
            Keys::Prefix(asked) => asked.starts_with(prefix),
            Keys::Range(start, end) => {
                start >= prefix
                    && prefix_end(prefix).is_none_or(|limit| !end.is_empty() && *end <= *limit)
            }
        })
    }
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Grant, String> {
        let invalid = |why: &str| {
            format!("{:?} is not a grant: {why}", text.chars().take(100).collect::<String>())
        };
        let syntax = || {
            invalid(
                "write root, monitor, or read, write or admin followed by :NAMESPACE or :NAMESPACE/PREFIX",
            )
        };
        let Some((level, scope)) = text.split_once(':') else {
            let words = [Grant::Root, Grant::Monitor].into_iter();
            return words
                .into_iter()
                .find(|grant| grant.to_string().eq_ignore_ascii_case(text))
                .ok_or_else(syntax);
        };
        let level = Level::ALL
            .into_iter()
            .find(|it| it.as_str().eq_ignore_ascii_case(level))
            .ok_or_else(syntax)?;
        let (namespace, prefix) = match scope.split_once('/') {
            Some((_, "")) => {
                return Err(invalid(
                    "the prefix is empty; for the whole namespace, omit the slash",
                ));
            }
            parts => parts.unwrap_or((scope, "")),
        };
        if namespace != "*" {
            NamespaceName::parse(namespace).map_err(|error| invalid(&error.to_string()))?;
        }
        let is_grant = |part: &str| {
            part.split_once(':')
                .is_some_and(|(word, _)| Level::ALL.iter().any(|it| it.as_str() == word))
        };
        if prefix.split([',', ' ']).skip(1).any(is_grant) {
            return Err(invalid("it looks like several; give each as an argument of its own"));
        }
        if prefix.ends_with('*') {
            return Err(invalid("a prefix has no wildcards; omit the *"));
        }
        if prefix.len() > MAX_PREFIX_BYTES || prefix.contains(char::is_control) {
            return Err(invalid("a prefix has at most 1,024 bytes and no control characters"));
        }
        Ok(Grant::Namespace { level, namespace: namespace.to_owned(), prefix: prefix.to_owned() })
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grant::Root => f.write_str("root"),
            Grant::Monitor => f.write_str("monitor"),
            Grant::Namespace { level, namespace, prefix } => {
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "{}:{namespace}{slash}{prefix}", level.as_str())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_allowed_exactly_if_all_its_keys_have_the_prefix() {
        let grant: Grant = "read:shop/b".parse().unwrap();
        let keys = ["", "a", "az", "b", "b\0", "bz", "c", "c\0", "d", "e"].map(str::as_bytes);
        for (at, start) in keys.iter().enumerate() {
            for end in keys[at + 1..].iter().chain([&&b""[..]]) {
                let inside = keys[at..].iter().take_while(|key| end.is_empty() || **key < *end);
                let expected = inside.into_iter().all(|key| key.starts_with(b"b"));
                assert_eq!(
                    grant.allows(Level::Read, "shop", Keys::Range(start, end)),
                    expected,
                    "{start:?} {end:?}"
                );
            }
        }
    }

    #[test]
    fn likely_mistakes_are_rejected() {
        for text in [
            "",
            "read",
            "read:",
            "read:shop/",
            "read:shop/a*",
            "read:sh*",
            "read:Shop",
            "own:shop",
            "root:shop",
            "read:a,write:b",
            "read:a/k,write:b",
        ] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
        assert_eq!("WRITE:*/a/b:c".parse::<Grant>().unwrap().to_string(), "write:*/a/b:c");
    }
}
