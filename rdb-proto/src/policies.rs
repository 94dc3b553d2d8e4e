//! The policies of a namespace, one row each. This module is internal.
//!
//! Partial updates, the audit log, the event log and `flaredb ns describe` read the table.
//! A new policy also needs its field in the protos, and its typed form in the flags and the JSON.

use crate::convert::{atomics, atomics_to_row, bound_to_row, reads, reads_to_row};
use crate::raft::{NamespaceRow, Policies, Quota};
use Field::{InPolicies, InQuota, Separate};
use Value::{Count, Millis, Word};
use rdb_types::Mode::{self, Eventual, Strong};
use rdb_types::keyspace::Classes;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Every policy.
#[rustfmt::skip]
pub static POLICIES: &[Policy] = &[
    //  name                  default   only in         type, field and grant
    row("durability",         "sync",   Some(Eventual), InPolicies(|it| Word(it.durability.clone()), |to, it| to.durability.clone_from(&it.durability))),
    row("max_lag_ms",         "none",   Some(Eventual), InPolicies(|it| Millis(it.max_lag_ms), |to, it| to.max_lag_ms = it.max_lag_ms)),
    row("ttl_ms",             "none",   None,           InPolicies(|it| Millis(it.ttl_ms), |to, it| to.ttl_ms = it.ttl_ms)),
    row("conflict_log_bytes", "auto",   None,           InPolicies(|it| Count(it.conflict_log_bytes), |to, it| to.conflict_log_bytes = it.conflict_log_bytes)),
    row("atomics",            "reject", Some(Eventual), InPolicies(|it| Word(it.atomics.clone()), |to, it| to.atomics = atomics_to_row(atomics(Some(it))))),
    row("reads",              "quorum", Some(Strong),   InPolicies(|it| Word(it.reads.clone()), |to, it| to.reads = reads_to_row(reads(Some(it))))),
    row("max_staleness_ms",   "off",    Some(Strong),   InPolicies(|it| named(it.max_staleness_ms), |to, it| to.max_staleness_ms = bound_to_row(it.max_staleness_ms))),
    row("max_unreplicated_ms", "off",   Some(Eventual), InPolicies(|it| named(it.max_unreplicated_ms), |to, it| to.max_unreplicated_ms = bound_to_row(it.max_unreplicated_ms))),
    row("protect",            "off",    None,           InPolicies(|it| on_or_off(it.protect), |to, it| to.protect = it.protect.filter(|on| *on))),
    row("max_keys",           "none",   None,           InQuota(|it| Count(it.max_keys))),
    row("max_bytes",          "none",   None,           InQuota(|it| Count(it.max_bytes))),
    row("max_rate",           "none",   None,           InQuota(|it| Count(it.max_rate))),
    row("evict",              "none",   None,           InQuota(|it| Word(it.policy().to_owned()))),
    row("keyspace_events",    "none",   None,           Separate(|it| Word(Classes(it.keyspace_events).to_string()))),
];

/// A directive of `redis.conf` that is a policy of each database, and its value in a namespace as `CONFIG GET` shows it.
pub type Directive = (&'static str, fn(&NamespaceRow) -> String);

/// Every such directive.
pub const DIRECTIVES: [Directive; 3] = [
    ("maxmemory", |row| row.quota.unwrap_or_default().max_bytes.to_string()),
    ("maxmemory-policy", |row| redis_policy(row.quota.unwrap_or_default().policy()).to_owned()),
    ("notify-keyspace-events", |row| Classes(row.keyspace_events).to_string()),
];

/// The name that Redis has for an eviction policy.
pub fn redis_policy(name: &str) -> &str {
    if name == "none" { "noeviction" } else { name }
}

const LONGEST_BOUND: Duration = Duration::from_millis(rdb_types::namespace::MAX_LAG_MS);
/// The values of `max_staleness`. Few replicas could confirm a lower one.
pub const MAX_STALENESS: RangeInclusive<Duration> = Duration::from_millis(100)..=LONGEST_BOUND;
/// The values of `max_unreplicated`. With a lower one, a slow sync or a lost message would reject writes.
pub const MAX_UNREPLICATED: RangeInclusive<Duration> = Duration::from_secs(1)..=LONGEST_BOUND;

/// The policies that bound how far replicas may be apart. `None` means off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The age of the data that a local read of a strong namespace may return.
    pub max_staleness: Option<Duration>,
    /// The age of an eventual write that no other zone has synced, at which its origin rejects further writes.
    pub max_unreplicated: Option<Duration>,
}

impl Bounds {
    /// Decodes the bounds.
    pub fn of(wire: Option<&Policies>) -> Bounds {
        let bound = |ms| bound_to_row(ms).map(|ms| Duration::from_millis(ms.unsigned_abs()));
        Bounds {
            max_staleness: bound(wire.and_then(|it| it.max_staleness_ms)),
            max_unreplicated: bound(wire.and_then(|it| it.max_unreplicated_ms)),
        }
    }

    /// Checks the bounds of a request. An error has the field and the reason.
    pub fn check(wire: &Policies) -> Result<(), (&'static str, String)> {
        for (field, ms, range) in [
            ("policies.max_staleness_ms", wire.max_staleness_ms(), MAX_STALENESS),
            ("policies.max_unreplicated_ms", wire.max_unreplicated_ms(), MAX_UNREPLICATED),
        ] {
            if ms != 0
                && !u64::try_from(ms).is_ok_and(|ms| range.contains(&Duration::from_millis(ms)))
            {
                let least = range.start().as_millis();
                return Err((field, format!("{ms} ms is not between {least} ms and 30 days")));
            }
        }
        Ok(())
    }
}

/// A setting of a namespace.
pub struct Policy {
    /// Its name in the protos, in JSON and in an update's `only`.
    pub name: &'static str,
    /// What zero or the empty word stands for.
    pub default: &'static str,
    /// The mode in which it has an effect, unless it has one in both. It can be set in either, ahead of a switch.
    pub only_in: Option<Mode>,
    field: Field,
}

/// Where a policy is stored. That decides which operation changes it, and so the grant.
enum Field {
    /// Reads and copies a field that `UpdateNamespace` changes, with `admin` on the namespace.
    InPolicies(fn(&Policies) -> Value, fn(&mut Policies, &Policies)),
    /// Reads a field that `SetQuota` changes, with `admin` on all namespaces.
    InQuota(fn(&Quota) -> Value),
    /// Reads a field that has a log entry of its own, and the grant of `UpdateNamespace`.
    Separate(fn(&NamespaceRow) -> Value),
}

enum Value {
    Word(String),
    Count(u64),
    Millis(i64),
}

/// A duration that a request may leave unnamed.
fn named(ms: Option<i64>) -> Value {
    ms.map_or(Word(String::new()), Millis)
}

/// A flag that a request may leave unnamed.
fn on_or_off(flag: Option<bool>) -> Value {
    Word(flag.map_or("", |is_on| if is_on { "on" } else { "off" }).to_owned())
}

const fn row(
    name: &'static str,
    default: &'static str,
    only_in: Option<Mode>,
    field: Field,
) -> Policy {
    Policy { name, default, only_in, field }
}

impl Policy {
    /// The value in a namespace, or `None` for the default.
    fn value(&self, row: &NamespaceRow) -> Option<Value> {
        let value = match self.field {
            InPolicies(read, _) => read(row.policies.as_ref()?),
            InQuota(read) => read(row.quota.as_ref()?),
            Separate(read) => read(row),
        };
        match value {
            Count(0) | Millis(0) => None,
            Word(word) if word.is_empty() || word == self.default => None,
            value => Some(value),
        }
    }

    /// Whether a namespace departs from the default.
    pub fn is_set(&self, row: &NamespaceRow) -> bool {
        self.value(row).is_some()
    }

    /// The name and the value in a namespace, for people.
    pub fn show(
        &self,
        row: &NamespaceRow,
        duration: fn(Duration) -> String,
    ) -> (&'static str, String) {
        let text = match self.value(row) {
            None => self.default.to_owned(),
            Some(Word(word)) => word,
            Some(Count(count)) => count.to_string(),
            Some(Millis(ms)) => duration(Duration::from_millis(ms.unsigned_abs())),
        };
        (self.name.trim_end_matches("_ms"), text)
    }
}

/// The names that an update of [`Policies`] can select.
pub fn selectable() -> Vec<&'static str> {
    POLICIES.iter().filter(|it| matches!(it.field, InPolicies(..))).map(|it| it.name).collect()
}

/// Copies one policy. Returns `None` if the name is not [`selectable`].
pub(crate) fn copy(name: &str, to: &mut Policies, from: &Policies) -> Option<()> {
    let InPolicies(_, copy) = POLICIES.iter().find(|it| it.name == name)?.field else {
        return None;
    };
    copy(to, from);
    Some(())
}

/// Formats a request's policies for the audit log, as in `durability=sync ttl_ms=0`.
pub fn audit_text(policies: Option<&Policies>) -> String {
    let pairs = POLICIES.iter().filter_map(|Policy { name, field, .. }| {
        let InPolicies(read, _) = field else { return None };
        match read(policies.unwrap_or(&Policies::default())) {
            Word(word) => (!word.is_empty()).then(|| format!("{name}={word}")),
            Count(count) => Some(format!("{name}={count}")),
            Millis(ms) => Some(format!("{name}={ms}")),
        }
    });
    Vec::from_iter(pairs).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_has_a_row_that_reads_and_copies_only_it() {
        // A new field fails to compile here.
        let all = Policies {
            durability: "relaxed".into(),
            max_lag_ms: 1,
            ttl_ms: 2,
            conflict_log_bytes: 3,
            atomics: "local".into(),
            reads: "lease".into(),
            max_staleness_ms: Some(4),
            max_unreplicated_ms: Some(5),
            protect: Some(true),
        };
        let mut copied = Policies::default();
        for name in selectable() {
            let mut row = NamespaceRow::default();
            copy(name, row.policies.get_or_insert_default(), &all).unwrap();
            assert!(POLICIES.iter().all(|it| it.is_set(&row) == (it.name == name)), "{name}");
            copy(name, &mut copied, &all).unwrap();
        }
        assert_eq!(copied, all);
        assert_eq!(copy("max_keys", &mut copied, &all), None);
        assert_eq!(
            audit_text(Some(&all)),
            "durability=relaxed max_lag_ms=1 ttl_ms=2 conflict_log_bytes=3 atomics=local reads=lease max_staleness_ms=4 max_unreplicated_ms=5 protect=on"
        );
    }

    #[test]
    fn a_full_update_keeps_a_bound_unless_it_names_it() {
        let with = |max_staleness_ms, max_unreplicated_ms| Policies {
            max_staleness_ms,
            max_unreplicated_ms,
            ..Default::default()
        };
        let update =
            |new| crate::convert::merge_policies(with(Some(100), Some(1000)), &new, &[]).unwrap();
        assert_eq!(update(with(None, None)), with(Some(100), Some(1000)));
        assert_eq!(update(with(Some(0), Some(2000))), with(None, Some(2000)));
        assert_eq!(update(with(Some(200), Some(0))), with(Some(200), None));
    }

    #[test]
    fn a_bound_is_off_or_in_its_range() {
        for (ms, is_valid) in
            [(0, true), (99, false), (100, true), (-100, false), (i64::MAX, false)]
        {
            let wire = Policies { max_staleness_ms: Some(ms), ..Default::default() };
            assert_eq!(Bounds::check(&wire).is_ok(), is_valid, "{ms}");
        }
    }
}
