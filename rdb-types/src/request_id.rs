//! Request ids, which make writes safe to retry.
//!
//! An id is up to 64 arbitrary bytes. A UUIDv7 also carries its creation time, so a store can
//! reject an id older than its deduplication window instead of treating it as new.

use bytes::Bytes;

/// The longest id that is accepted.
pub const MAX_BYTES: usize = 64;

/// The metadata key of an error that rejects an id for its time, and has the store's Unix time. The store has sent the write
/// nowhere else, so a client that has not either may send it again with an id of that time.
pub const STORE_TIME_MS: &str = "store_time_ms";

/// The start of 2022, in Unix milliseconds. No UUIDv7 is older.
const FIRST_UUID_V7_MS: u64 = 1_640_995_200_000;

/// Converts a client's id to the id used in the cluster, which is usually the same. Some arbitrary 16-byte ids look
/// like a UUIDv7 from before 2022 and would be rejected as too old. Those get an extra byte.
pub fn of_client(given: Bytes) -> Bytes {
    let is_false_uuid = given.len() == 16
        && RequestId(given.clone()).made_at_ms().is_some_and(|made_ms| made_ms < FIRST_UUID_V7_MS);
    if is_false_uuid { [&given[..], b"\0"].concat().into() } else { given }
}

/// A caller's id of one write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(Bytes);

impl RequestId {
    /// Returns `None` if `bytes` is empty (the write has no id) or too long (the front end rejects that earlier).
    pub fn new(bytes: Bytes) -> Option<RequestId> {
        (1..=MAX_BYTES).contains(&bytes.len()).then_some(RequestId(bytes))
    }

    /// The bytes as given.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// The creation time in Unix milliseconds, if the id is a UUIDv7 (RFC 9562, 5.7), as 16 raw bytes or as text.
    pub fn made_at_ms(&self) -> Option<u64> {
        let raw: [u8; 16] = match self.0.len() {
            16 => self.0[..].try_into().ok()?,
            36 => parse_text(&self.0)?,
            _ => return None,
        };
        let is_version_7 = raw[6] >> 4 == 7 && raw[8] >> 6 == 0b10;
        is_version_7.then(|| raw[..6].iter().fold(0, |ms, byte| (ms << 8) | u64::from(*byte)))
    }

    /// The same in cluster time, given the clock lead.
    pub fn cluster_ms(&self, lead: crate::Shift) -> Option<u64> {
        self.made_at_ms().map(|ms| lead.unsigned(ms))
    }
}

fn parse_text(text: &[u8]) -> Option<[u8; 16]> {
    let mut digits = Vec::with_capacity(32);
    for (at, byte) in text.iter().enumerate() {
        match (at, byte) {
            (8 | 13 | 18 | 23, b'-') => {}
            (8 | 13 | 18 | 23, _) => return None,
            _ => digits.push((*byte as char).to_digit(16)? as u8),
        }
    }
    let mut raw = [0; 16];
    for (byte, [high, low]) in raw.iter_mut().zip(digits.as_chunks().0) {
        *byte = high << 4 | low;
    }
    Some(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_uuid_v7_has_a_creation_time() {
        // RFC 9562, appendix A.6: made on Tuesday, February 22, 2022 2:22:22.00 PM GMT-05:00.
        let text =
            RequestId::new(Bytes::from_static(b"017F22E2-79B0-7CC3-98C4-DC0C0C07398F")).unwrap();
        assert_eq!(text.made_at_ms(), Some(0x017F_22E2_79B0));
        let raw = [
            0x01, 0x7F, 0x22, 0xE2, 0x79, 0xB0, 0x7C, 0xC3, 0x98, 0xC4, 0xDC, 0x0C, 0x0C, 0x07,
            0x39, 0x8F,
        ];
        assert_eq!(
            RequestId::new(raw.to_vec().into()).unwrap().made_at_ms(),
            Some(0x017F_22E2_79B0)
        );
        let mut version_4 = raw;
        version_4[6] = 0x4C;
        assert_eq!(RequestId::new(version_4.to_vec().into()).unwrap().made_at_ms(), None);
        assert_eq!(RequestId::new(Bytes::from_static(b"order-4711")).unwrap().made_at_ms(), None);
        assert_eq!(
            RequestId::new(Bytes::from_static(b"017F22E2x79B0-7CC3-98C4-DC0C0C07398F"))
                .unwrap()
                .made_at_ms(),
            None
        );
    }

    #[test]
    fn bytes_that_look_like_an_ancient_uuid_are_no_uuid() {
        let mut ancient = [9; 16];
        (ancient[0], ancient[6], ancient[8]) = (0, 0x79, 0x89);
        let given = Bytes::copy_from_slice(&ancient);
        assert!(RequestId::new(given.clone()).unwrap().made_at_ms().is_some());
        let known_as = of_client(given.clone());
        assert!(known_as.starts_with(&given));
        assert_eq!(RequestId::new(known_as).unwrap().made_at_ms(), None);

        ancient[..6].copy_from_slice(&[0x01, 0x7F, 0x22, 0xE2, 0x79, 0xB0]);
        for kept in [&ancient[..], b"order-4711", b"", &[7; 16]] {
            let kept = Bytes::copy_from_slice(kept);
            assert_eq!(of_client(kept.clone()), kept);
        }
    }

    #[test]
    fn empty_and_long_ids_are_none() {
        assert_eq!(RequestId::new(Bytes::new()), None);
        assert!(RequestId::new(vec![0; 64].into()).is_some());
        assert_eq!(RequestId::new(vec![0; 65].into()), None);
    }
}
