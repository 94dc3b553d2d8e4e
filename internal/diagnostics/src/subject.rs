//! Describes a request for the slow log, without allocating.

use bytes::Bytes;
use rdb_proto::slowlog::SlowRequest;
use rdb_types::NamespaceName;

const MAX_KEY_BYTES: usize = 128;

/// The start of a byte string, copied so that it needs no allocation and keeps no request in memory.
struct Excerpt<const BYTES: usize> {
    bytes: [u8; BYTES],
    full_length: usize,
}

impl<const BYTES: usize> Excerpt<BYTES> {
    fn of(full: &[u8]) -> Self {
        let (mut bytes, length) = ([0; BYTES], full.len().min(BYTES));
        bytes[..length].copy_from_slice(&full[..length]);
        Excerpt { bytes, full_length: full.len() }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.full_length.min(BYTES)]
    }

    fn is_truncated(&self) -> bool {
        self.full_length > BYTES
    }
}

/// The description of a request. It is taken at the start, because running a request consumes it.
pub struct Subject {
    operation: &'static str,
    /// Empty unless the operation is a Redis command with subcommands.
    pub subcommand: &'static str,
    /// The number of operations in a batch or pipeline.
    pub operations: usize,
    namespace: Excerpt<{ NamespaceName::MAX_BYTES }>,
    key: Excerpt<MAX_KEY_BYTES>,
}

impl Subject {
    /// An empty `key` means none.
    pub fn new(operation: &'static str, namespace: &str, key: &[u8]) -> Subject {
        let (namespace, key) = (Excerpt::of(namespace.as_bytes()), Excerpt::of(key));
        Subject { operation, subcommand: "", operations: 1, namespace, key }
    }

    /// A slow request with the fields that this describes.
    pub fn to_request(&self) -> SlowRequest {
        let namespace = self.namespace();
        // Without its namespace, the grant for a key cannot be checked.
        let key = namespace.map(|_| &self.key);
        SlowRequest {
            operation: match self.subcommand {
                "" => self.operation.to_owned(),
                subcommand => format!("{}|{subcommand}", self.operation),
            },
            namespace: namespace.unwrap_or_default().to_owned(),
            key: key.map(|key| Bytes::copy_from_slice(key.bytes())).unwrap_or_default(),
            is_key_truncated: key.is_some_and(Excerpt::is_truncated),
            operations: u32::try_from(self.operations).unwrap_or(u32::MAX),
            ..SlowRequest::default()
        }
    }

    /// The namespace, if its name is valid.
    fn namespace(&self) -> Option<&str> {
        let name = std::str::from_utf8(self.namespace.bytes()).ok()?;
        (!self.namespace.is_truncated() && NamespaceName::parse(name).is_ok()).then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_keeps_the_start_of_a_key_and_only_a_valid_namespace() {
        let subject = Subject::new("Put", "shop", &[7; MAX_KEY_BYTES + 1]);
        assert_eq!(subject.namespace(), Some("shop"));
        assert!(subject.key.is_truncated() && subject.key.bytes() == [7; MAX_KEY_BYTES]);
        for invalid in ["a\nb", &"n".repeat(NamespaceName::MAX_BYTES + 1)] {
            assert_eq!(Subject::new("Put", invalid, b"k").namespace(), None);
        }
    }
}
