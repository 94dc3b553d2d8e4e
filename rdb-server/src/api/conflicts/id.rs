//! The textual id of a conflict: the region, timestamp and key of the losing write.

use super::merge::MergedRow;
use bytes::Bytes;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::element::Element;
use rdb_types::{RegionId, Timestamp};
use std::fmt;

/// A cursor travels in a header, so it holds only this much of a key.
const CURSOR_KEY_BYTES: usize = 512;

/// `REGION-TIMESTAMP-KEY`: the region id, the timestamp as 16 hex digits, and the key in hex. The id of an element has
/// its collection's key, and ends with `-` and 16 hex digits of a hash of the element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConflictId {
    pub(super) region: RegionId,
    pub(super) timestamp: Timestamp,
    pub(super) key: Bytes,
    element: Option<u64>,
}

impl ConflictId {
    pub(super) fn from_row(row: &MergedRow) -> ConflictId {
        let element = Element::of_key(&row.row.key);
        ConflictId {
            region: row.region,
            timestamp: Timestamp(row.row.timestamp),
            element: element.as_ref().map(Element::fingerprint),
            key: element.map_or_else(|| row.row.key.clone(), |it| it.owner),
        }
    }

    /// The row's position in the logs, or a position shortly before it if its key is long.
    pub(super) fn cursor_at(row: &MergedRow) -> ConflictId {
        let key = row.row.key.slice(..row.row.key.len().min(CURSOR_KEY_BYTES));
        ConflictId {
            region: row.region,
            timestamp: Timestamp(row.row.timestamp),
            key,
            element: None,
        }
    }

    /// Whether this is the row's id, or was before a split moved it to another region.
    pub(super) fn identifies(&self, row: &MergedRow) -> bool {
        *self == ConflictId { region: self.region, ..ConflictId::from_row(row) }
    }

    /// # Errors
    /// The text is not a conflict id.
    pub(super) fn parse(text: &str) -> Result<ConflictId, Error> {
        let read = || {
            let mut parts = text.splitn(4, '-');
            let region = RegionId(parts.next()?.parse().ok()?);
            let timestamp = Timestamp(decode_number(parts.next()?)?);
            let key = hex::decode(parts.next()?).ok()?.into();
            let element = match parts.next() {
                Some(element) => Some(decode_number(element)?),
                None => None,
            };
            Some(ConflictId { region, timestamp, key, element })
        };
        read().ok_or_else(|| {
            Error::invalid(
                "id",
                "invalid conflict id; ListConflicts (`flaredb conflicts`) shows the ids",
            )
            .outcome(Outcome::NotApplied)
        })
    }
}

fn decode_number(hexadecimal: &str) -> Option<u64> {
    u64::from_str_radix(hexadecimal, 16).ok().filter(|_| hexadecimal.len() == 16)
}

impl fmt::Display for ConflictId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}-{}", self.region.0, self.timestamp.0, hex::encode(&self.key))?;
        self.element.map_or(Ok(()), |element| write!(f, "-{element:016x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_and_malformed_ones_are_rejected() {
        for (key, element) in [(&b""[..], None), (&b"k"[..], Some(7)), (&b"a-b\0\xff"[..], None)] {
            let id = ConflictId {
                region: RegionId(2),
                timestamp: Timestamp(0x0012_3456_789a_bcde),
                key: Bytes::copy_from_slice(key),
                element,
            };
            assert_eq!(ConflictId::parse(&id.to_string()).unwrap(), id);
        }
        for bad in [
            "",
            "2",
            "2-5-6b",
            "2-0000000000000005",
            "2-0000000000000005-6",
            "2-0000000000000005-zz",
            "2-0000000000000005-é",
            "2-0000000000000005-6b-",
            "2-0000000000000005-6b-7",
            "-1-0000000000000005-6b",
            "x-0000000000000005-6b",
        ] {
            assert!(ConflictId::parse(bad).is_err(), "{bad:?}");
        }
    }
}
