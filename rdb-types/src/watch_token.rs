//! Watch resume tokens, with one cursor for each region that the watch spans.
//!
//! ```text
//! byte 0       format (87)
//! bytes 1..3   number of cursors u16; for each:
//!              length u16, a session token of that length, index u64, nth u32, expired_through_ms u64
//! ```
//!
//! A cursor holds a [`crate::session`] token for the delivered changes, the log position at which
//! to resume, and the time up to which expirations were delivered. Integers are big endian. Tokens
//! are opaque to clients.

use crate::{RegionId, SessionToken};
use bytes::{Buf, BufMut, Bytes, BytesMut};

const FORMAT: u8 = 87;
const CURSOR_BYTES: usize = 22;

/// A watch's cursor in one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchCursor {
    /// The session token of the delivered changes.
    pub seen: SessionToken,
    /// In strong mode: the first log entry that has not been fully delivered.
    pub index: u64,
    /// The number of that entry's changes that were delivered.
    pub nth: u32,
    /// In eventual mode: the Unix time up to which expirations were delivered.
    pub expired_through_ms: u64,
}

impl From<SessionToken> for WatchCursor {
    /// A cursor without a log position, which continues after what the session has seen.
    fn from(seen: SessionToken) -> WatchCursor {
        WatchCursor { seen, index: 0, nth: 0, expired_through_ms: 0 }
    }
}

/// A watch's cursors in all of its regions. It also carries a session's tokens of several shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchToken(pub Vec<WatchCursor>);

impl WatchToken {
    /// The cursor in a region.
    pub fn cursor(&self, region: RegionId) -> Option<&WatchCursor> {
        self.0.iter().find(|cursor| cursor.seen.region() == region)
    }

    /// Encodes the token for a client.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        // Neither the number of regions nor the size of a session token can exceed `u16` in practice.
        out.put_u16(u16::try_from(self.0.len()).unwrap_or(u16::MAX));
        for cursor in self.0.iter().take(usize::from(u16::MAX)) {
            let seen = cursor.seen.encode();
            out.put_u16(u16::try_from(seen.len()).unwrap_or(u16::MAX));
            out.put_slice(&seen);
            out.put_u64(cursor.index);
            out.put_u32(cursor.nth);
            out.put_u64(cursor.expired_through_ms);
        }
        out.freeze()
    }

    /// Decodes a token from a client. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<WatchToken> {
        let mut rest = bytes;
        if rest.len() < 3 || rest.get_u8() != FORMAT {
            return None;
        }
        let count = rest.get_u16();
        let mut cursors = Vec::new();
        for _ in 0..count {
            if rest.len() < 2 {
                return None;
            }
            let length = usize::from(rest.get_u16());
            let seen = SessionToken::decode(rest.get(..length)?)?;
            rest.advance(length);
            if rest.len() < CURSOR_BYTES - 2 {
                return None;
            }
            cursors.push(WatchCursor {
                seen,
                index: rest.get_u64(),
                nth: rest.get_u32(),
                expired_through_ms: rest.get_u64(),
            });
        }
        rest.is_empty().then_some(WatchToken(cursors))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, NamespaceId, StoreId};
    use proptest::prelude::*;

    fn cursor(region: u64, revision: u64) -> WatchCursor {
        let store = StoreId::new(3).unwrap();
        let seen = SessionToken::new(RegionId(region), NamespaceId(5), Epoch(2));
        WatchCursor {
            seen: seen
                .at_revision(revision)
                .with_writes(Epoch(0), &[(store, 9)].into_iter().collect()),
            index: 77,
            nth: 3,
            expired_through_ms: 1_000,
        }
    }

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        for token in [
            WatchToken::default(),
            WatchToken(vec![cursor(2, 4)]),
            WatchToken(vec![cursor(2, 4), cursor(3, 0)]),
        ] {
            let bytes = token.encode();
            assert_eq!(WatchToken::decode(&bytes), Some(token.clone()));
            assert_eq!(SessionToken::decode(&bytes), None);
            for cut in 0..bytes.len() {
                assert_eq!(WatchToken::decode(&bytes[..cut]), None, "{cut} of {token:?}");
            }
            assert_eq!(WatchToken::decode(&[&bytes[..], &[0]].concat()), None);
        }
        let session = cursor(2, 1).seen.encode();
        assert_eq!(WatchToken::decode(&session), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let bytes = [&[FORMAT][..], &bytes].concat();
            if let Some(token) = WatchToken::decode(&bytes) {
                prop_assert_eq!(WatchToken::decode(&token.encode()), Some(token));
            }
        }
    }
}
