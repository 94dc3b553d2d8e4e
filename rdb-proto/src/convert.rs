//! Conversions between protobuf and domain types.
//!
//! Invalid input yields `None` or an error, never a panic.

use crate::policies::Bounds;
use crate::{kv, raft};
use prost::bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::{Atomics, Mode, Policies, Reads, Record, Skipped, StoreId, VersionVector};

impl crate::backup::Record {
    /// The number of its [`Kind`]. A field with a deadline is a row.
    pub fn stored_kind(&self) -> u32 {
        if self.kind == rdb_types::deadlines::BACKUP_KIND { Kind::Row as u32 } else { self.kind }
    }
}

/// Decodes a mode. Returns `None` if it is unspecified or unknown.
pub fn mode(wire: i32) -> Option<Mode> {
    match kv::Mode::try_from(wire) {
        Ok(kv::Mode::Strong) => Some(Mode::Strong),
        Ok(kv::Mode::Eventual) => Some(Mode::Eventual),
        Ok(kv::Mode::Unspecified) | Err(_) => None,
    }
}

/// Encodes a mode.
pub fn mode_to_wire(mode: Mode) -> i32 {
    match mode {
        Mode::Strong => kv::Mode::Strong as i32,
        Mode::Eventual => kv::Mode::Eventual as i32,
    }
}

/// Decodes the type of a value. Returns `None` if it is unknown.
pub fn value_type(wire: i32) -> Option<Kind> {
    Kind::from_number(u32::try_from(wire).ok()?).filter(|kind| *kind != Kind::Row)
}

/// A live record as clients see it. A collection has a number of elements in place of a value.
pub fn key_value(key: Bytes, record: Record) -> kv::KeyValue {
    kv::KeyValue {
        key,
        version: record.timestamp.0,
        revision: record.revision,
        create_revision: record.create_revision,
        expires_at_ms: i64::try_from(record.expires_at_ms).unwrap_or(i64::MAX),
        r#type: record.kind as i32,
        elements: record.header().map_or(0, |header| header.count),
        value: if record.kind.is_collection() { Bytes::new() } else { record.value },
    }
}

/// Decodes policies. An empty durability selects the default. A negative number or an unknown word is an error
/// that names the field.
pub fn policies(wire: Option<&raft::Policies>) -> Result<Policies, (&'static str, String)> {
    let Some(wire) = wire else {
        return Ok(Policies::default());
    };
    let durability = match wire.durability.as_str() {
        "" => Default::default(),
        text => text.parse().map_err(|why| ("policies.durability", why))?,
    };
    if !wire.atomics.is_empty() {
        wire.atomics.parse::<Atomics>().map_err(|why| ("policies.atomics", why))?;
    }
    if !wire.reads.is_empty() {
        wire.reads.parse::<Reads>().map_err(|why| ("policies.reads", why))?;
    }
    let natural = |field, number: i64| {
        u64::try_from(number).map_err(|_| (field, format!("{number} is negative")))
    };
    Ok(Policies {
        durability,
        max_lag_ms: natural("policies.max_lag_ms", wire.max_lag_ms)?,
        ttl_ms: natural("policies.ttl_ms", wire.ttl_ms)?,
        conflict_log_bytes: wire.conflict_log_bytes,
    })
}

/// Decodes the atomics policy. An empty or unknown one is `Reject`.
pub fn atomics(wire: Option<&raft::Policies>) -> Atomics {
    wire.and_then(|wire| wire.atomics.parse().ok()).unwrap_or_default()
}

/// Encodes the atomics policy for a stored row. `Reject` is empty, so stores that lack the field write the same bytes.
pub fn atomics_to_row(atomics: Atomics) -> String {
    match atomics {
        Atomics::Reject => String::new(),
        Atomics::Local => atomics.to_string(),
    }
}

/// Decodes the reads policy. An empty or unknown one is `Quorum`.
pub fn reads(wire: Option<&raft::Policies>) -> Reads {
    let named = wire.filter(|wire| !wire.reads.is_empty());
    named.and_then(|wire| wire.reads.parse().ok()).unwrap_or_default()
}

/// Like [`atomics_to_row`], for the reads policy.
pub fn reads_to_row(reads: Reads) -> String {
    match reads {
        Reads::Quorum => String::new(),
        Reads::Lease => reads.to_string(),
    }
}

/// Like [`atomics_to_row`], for a bound in milliseconds. One that is off is absent.
pub fn bound_to_row(ms: Option<i64>) -> Option<i64> {
    ms.filter(|ms| *ms > 0)
}

/// Lists the messages that have a deadline as two fields.
macro_rules! with_deadline {
    ($($message:ty),+) => {$(
        impl $message {
            /// When the value expires.
            pub fn deadline(&self) -> rdb_types::Deadline {
                rdb_types::Deadline::new(self.expires_at_ms, self.date_lead_ms)
            }
        }
    )+};
}

with_deadline!(
    raft::WriteOp,
    raft::OriginEntry,
    raft::origin_entry::Element,
    raft::collection_write::Row
);

impl raft::NamespaceRow {
    /// Whether it has the policy `protect`.
    pub fn is_protected(&self) -> bool {
        self.policies.as_ref().is_some_and(raft::Policies::protect)
    }

    /// The bounds on staleness and on unreplicated writes.
    pub fn bounds(&self) -> Bounds {
        Bounds::of(self.policies.as_ref())
    }

    /// The reads policy.
    pub fn reads(&self) -> Reads {
        reads(self.policies.as_ref())
    }

    /// The atomics policy.
    pub fn atomics(&self) -> Atomics {
        atomics(self.policies.as_ref())
    }
}

/// Returns `old` with the fields named in `only` taken from `new`. Empty `only` selects all fields, but `atomics`,
/// `reads`, `protect` and the bounds only if `new` has them, so that a caller who names no field cannot weaken them by omission.
///
/// # Errors
/// Returns the first name that is not a policy.
pub fn merge_policies<'n>(
    mut old: raft::Policies,
    new: &raft::Policies,
    only: &'n [String],
) -> Result<raft::Policies, &'n str> {
    if only.is_empty() {
        let named = |is_omitted| Some(if is_omitted { &old } else { new });
        return Ok(raft::Policies {
            atomics: atomics_to_row(atomics(named(new.atomics.is_empty()))),
            reads: reads_to_row(reads(named(new.reads.is_empty()))),
            max_staleness_ms: bound_to_row(new.max_staleness_ms.or(old.max_staleness_ms)),
            max_unreplicated_ms: bound_to_row(new.max_unreplicated_ms.or(old.max_unreplicated_ms)),
            protect: new.protect.or(old.protect).filter(|on| *on),
            ..new.clone()
        });
    }
    for name in only {
        crate::policies::copy(name, &mut old, new).ok_or(name.as_str())?;
    }
    Ok(old)
}

/// Encodes policies, without naming `atomics`, `reads`, `protect` or the bounds.
pub fn policies_to_wire(policies: &Policies) -> raft::Policies {
    raft::Policies {
        durability: policies.durability.as_str().to_owned(),
        max_lag_ms: i64::try_from(policies.max_lag_ms).unwrap_or(i64::MAX),
        ttl_ms: i64::try_from(policies.ttl_ms).unwrap_or(i64::MAX),
        conflict_log_bytes: policies.conflict_log_bytes,
        ..Default::default()
    }
}

/// Decodes a version vector. Returns `None` if an origin is not a valid store id.
pub fn vector(wire: &[raft::VectorPart]) -> Option<VersionVector> {
    wire.iter().map(|part| Some((StoreId::new(u64::from(part.origin))?, part.sequence))).collect()
}

/// Encodes a version vector.
pub fn vector_to_wire(vector: &VersionVector) -> Vec<raft::VectorPart> {
    vector
        .iter()
        .map(|(origin, sequence)| raft::VectorPart { origin: u32::from(origin.get()), sequence })
        .collect()
}

/// Decodes ranges of skipped sequence numbers. Returns `None` if an origin or a range is invalid.
pub fn skipped(wire: &[raft::Skipped]) -> Option<Skipped> {
    let mut skipped = Skipped::default();
    for piece in wire {
        let origin = StoreId::new(u64::from(piece.origin))?;
        if piece.first == 0 || piece.last < piece.first {
            return None;
        }
        skipped.add(origin, piece.first, piece.last);
    }
    Some(skipped)
}

/// Encodes ranges of skipped sequence numbers.
pub fn skipped_to_wire(skipped: &Skipped) -> Vec<raft::Skipped> {
    skipped
        .iter()
        .map(|(origin, first, last)| raft::Skipped { origin: u32::from(origin.get()), first, last })
        .collect()
}

/// Joins the version vectors of these replicas, and their skipped sequence numbers, which are not writes.
pub fn known<'r>(
    reports: impl IntoIterator<Item = &'r raft::NamespaceReport>,
) -> (VersionVector, Skipped) {
    let mut known = (VersionVector::new(), Skipped::default());
    for report in reports {
        known.0.join(&vector(&report.vector).unwrap_or_default());
        known.1.join(&skipped(&report.skipped).unwrap_or_default());
    }
    known
}

/// The name of a member's state in JSON and in text output.
pub fn member_state_name(state: raft::MemberState) -> &'static str {
    match state {
        raft::MemberState::Up => "up",
        raft::MemberState::Joining => "joining",
        raft::MemberState::Leaving => "leaving",
        raft::MemberState::Removed => "removed",
    }
}
