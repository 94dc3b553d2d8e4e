//! The stored form of the expiry of a hash's fields.
//!
//! A field's row has its deadline as its expiry time. It also has an index row, and the header summarizes those:
//!
//! ```text
//! index subkey    'd', deadline u64, field
//! header fields   count u64, first u64, last u64; or nothing if no field has a deadline
//! ```
//!
//! # Invariants
//!
//! - A field that is due stays stored and counted until a write removes it. Readers hide it.
//! - A hash whose fields are all due has [expired](crate::Record::is_expired).

use crate::Shift;
use crate::collection::{HASH_FIELD, member_subkey};
use bytes::Bytes;
use std::ops::Range;

/// The tag of the index.
pub const BY_DEADLINE: u8 = b'd';
/// In a backup, the kind of a field with a deadline. It has the subkey of its index row.
pub const BACKUP_KIND: u32 = 7;

/// The summary of a hash's index. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deadlines {
    /// The number of fields that have one.
    pub count: u64,
    /// None is earlier.
    pub first_ms: u64,
    /// None is later.
    pub last_ms: u64,
}

impl Deadlines {
    /// Reads the fields of a hash's header.
    pub fn decode(fields: &[u8]) -> Deadlines {
        let &[count, first, last] = fields.as_chunks().0 else { return Deadlines::default() };
        let [count, first_ms, last_ms] = [count, first, last].map(u64::from_be_bytes);
        Deadlines { count, first_ms, last_ms }
    }

    /// The stored form.
    pub fn encode(self) -> Bytes {
        match self.count {
            0 => Bytes::new(),
            count => [count, self.first_ms, self.last_ms].map(u64::to_be_bytes).concat().into(),
        }
    }

    /// Changes one field's deadline, where 0 is none. The bounds only widen.
    pub fn replace(&mut self, old_ms: u64, new_ms: u64) {
        self.count = self.count.saturating_sub((old_ms != 0).into());
        if self.count == 0 {
            (self.first_ms, self.last_ms) = (new_ms, new_ms);
        } else if new_ms != 0 {
            (self.first_ms, self.last_ms) = (self.first_ms.min(new_ms), self.last_ms.max(new_ms));
        }
        self.count += u64::from(new_ms != 0);
    }

    /// The summary after all deadlines have moved.
    #[must_use]
    pub fn shifted(self, by: Shift) -> Deadlines {
        let [first_ms, last_ms] = [self.first_ms, self.last_ms].map(|ms| by.unsigned(ms));
        Deadlines { first_ms, last_ms, ..self }
    }

    /// Makes the bounds exact. `seek` returns the first visible subkey of a range, or the last if it is given `true`.
    pub fn tighten<E>(
        &mut self,
        seek: impl Fn(Range<Bytes>, bool) -> Result<Option<Bytes>, E>,
    ) -> Result<(), E> {
        if self.count > 0 {
            let bound = |is_last| {
                Ok(seek(self.subkeys_through(u64::MAX), is_last)?
                    .and_then(|it| parse_subkey(&it))
                    .map(|it| it.0))
            };
            (self.first_ms, self.last_ms) =
                (bound(false)?.unwrap_or(self.first_ms), bound(true)?.unwrap_or(self.last_ms));
        }
        Ok(())
    }

    /// Whether a field may be due at this time.
    pub fn are_due(self, now_ms: u64) -> bool {
        is_due(self.first_ms, now_ms)
    }

    /// The index subkeys of the fields that are due by this time. The range may be empty.
    pub fn subkeys_through(self, ms: u64) -> Range<Bytes> {
        subkey(self.first_ms, &[])..subkey(ms.min(self.last_ms).saturating_add(1), &[])
    }

    /// Whether all of a hash's fields are due at this time.
    pub fn cover(self, fields: u64, now_ms: u64) -> bool {
        self.count >= fields && is_due(self.last_ms, now_ms)
    }
}

/// Whether a deadline has passed. 0 is none.
pub fn is_due(deadline_ms: u64, now_ms: u64) -> bool {
    (1..=now_ms).contains(&deadline_ms)
}

/// The subkey of an index row.
pub fn subkey(deadline_ms: u64, field: &[u8]) -> Bytes {
    [&[BY_DEADLINE], &deadline_ms.to_be_bytes()[..], field].concat().into()
}

/// Moves the deadline in an index subkey. Any other subkey stays as it is.
pub fn shift_subkey(index: &Bytes, by: Shift) -> Bytes {
    match index.strip_prefix(&[BY_DEADLINE]).and_then(<[u8]>::split_first_chunk) {
        Some((deadline, field)) => subkey(by.unsigned(u64::from_be_bytes(*deadline)), field),
        None => index.clone(),
    }
}

/// The deadline in an index subkey, and the subkey of its field. `None` for any other subkey.
pub fn parse_subkey(subkey: &[u8]) -> Option<(u64, Bytes)> {
    let (deadline, field) = subkey.strip_prefix(&[BY_DEADLINE])?.split_first_chunk()?;
    Some((u64::from_be_bytes(*deadline), member_subkey(HASH_FIELD, field)))
}
