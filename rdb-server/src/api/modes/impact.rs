//! Sums the stores' counts of recent operations, and describes what a switch, or sharding, would do to each kind. Does no I/O.
//!
//! Invariant: the report names only the tokens that its caller may see.

use super::dry_run::TimedStatuses;
use rdb_diagnostics::usage::Kind;
use rdb_proto::raft::{Impact, StoreStatus, Usage};
use rdb_request::access::Principal;
use rdb_request::operation::Operation;
use rdb_types::{Atomics, Mode};
use std::collections::BTreeMap;

/// The effects, the most severe first.
const EFFECTS: [&str; 3] = [REJECTED, WEAKENED, NEEDS_QUORUM];
const REJECTED: &str = "rejected";
const WEAKENED: &str = "weakened";
const NEEDS_QUORUM: &str = "needs_quorum";

/// Reports the operations that a switch to `target` would affect. `None` stands for a switch that changes nothing.
pub(super) fn report(
    target: Option<Mode>,
    atomics: Atomics,
    caller: &Principal,
    statuses: &TimedStatuses,
) -> Usage {
    // These operations are also counted under their own kinds.
    let is_extra = |kind| matches!(kind, Kind::CrossGroup | Kind::CrossGroupWatch);
    sum(caller, statuses, |kind| match target.filter(|_| !is_extra(kind))? {
        Mode::Strong => Some((NEEDS_QUORUM, "fail on a store that cannot reach a quorum")),
        Mode::Eventual => Some(in_eventual(kind, atomics)),
    })
}

/// Reports the operations that a sharded namespace would reject.
pub(crate) fn of_sharding(caller: &Principal, statuses: &TimedStatuses) -> Usage {
    sum(caller, statuses, |kind| match kind {
        Kind::CrossGroup => {
            Some((REJECTED, "rejected; give their keys the same prefix through the first }"))
        }
        Kind::CrossGroupWatch => Some((REJECTED, "rejected; resume them by session token")),
        _ => None,
    })
}

/// Sums the kinds for which `effect_on` gives an effect and its description.
fn sum(
    caller: &Principal,
    statuses: &TimedStatuses,
    effect_on: impl Fn(Kind) -> Option<(&'static str, &'static str)>,
) -> Usage {
    // As in the list of Redis connections, other tokens are visible only with the grant monitor.
    let only_token = caller.token().filter(|_| !caller.may(&Operation::ClusterStatus.into()));
    let mut usage = Usage { tokens_hidden: only_token.is_some(), ..Usage::default() };
    let mut impacts: BTreeMap<Kind, Impact> = BTreeMap::new();
    let (mut windows, mut unreachable) = (Vec::new(), Vec::new());
    for (store, (status, _)) in statuses {
        let store = u32::from(store.get());
        let Ok(StoreStatus { usage: Some(counted), .. }) = status else {
            unreachable.push(store);
            continue;
        };
        windows.push(counted.window_ms);
        usage.incomplete_stores.extend(counted.is_incomplete.then_some(store));
        for row in &counted.counts {
            let kind = row.kind();
            let Some(effect) = effect_on(kind) else { continue };
            let impact = impacts.entry(kind).or_insert_with(|| impact_on(kind, effect));
            impact.count = impact.count.saturating_add(row.count);
            if !row.token.is_empty() && only_token.is_none_or(|own| own.row.name == row.token) {
                let sum = impact.tokens.entry(row.token.clone()).or_default();
                *sum = sum.saturating_add(row.count);
            }
        }
    }
    usage.impacts = impacts.into_values().collect();
    usage.impacts.sort_by_key(|impact| EFFECTS.iter().position(|it| *it == impact.effect));
    usage.shortest_window_ms = windows.iter().copied().min().unwrap_or(0);
    usage.longest_window_ms = windows.iter().copied().max().unwrap_or(0);
    usage.coverage = coverage(&usage, &unreachable);
    usage
}

fn impact_on(kind: Kind, (effect, consequence): (&str, &str)) -> Impact {
    Impact {
        kind: kind.as_str_name().to_ascii_lowercase(),
        operations: describe(kind).to_owned(),
        effect: effect.to_owned(),
        consequence: consequence.to_owned(),
        ..Impact::default()
    }
}

fn describe(kind: Kind) -> &'static str {
    match kind {
        Kind::Queue => "list and stream writes, pops and blocking commands, also in scripts",
        Kind::LinearizableRead => "explicitly linearizable reads",
        Kind::RevisionWatch => "watches from a revision",
        Kind::CompareAndSwap => "compare-and-swap and HTTP preconditions",
        Kind::Transaction => "transactions, locks, and MULTI with WATCH, conditions or increments",
        Kind::ReadModifyWrite => "conditions such as NX, and other read-modify-write commands",
        Kind::Script => "scripts that may write",
        Kind::Multi => "MULTI with plain writes",
        Kind::Increment => "increments",
        Kind::Write => "plain writes",
        Kind::ElementWrite => "writes to hashes, sets, sorted sets and HyperLogLogs",
        Kind::Read => "plain reads",
        Kind::Watch => "watches",
        Kind::CrossGroup => {
            "transactions, MULTI, scripts and atomic commands on several key groups"
        }
        Kind::CrossGroupWatch => "watches of several key groups from a revision",
        Kind::Unspecified => "other operations",
    }
}

fn in_eventual(kind: Kind, atomics: Atomics) -> (&'static str, &'static str) {
    match (kind, atomics) {
        (Kind::Queue | Kind::LinearizableRead | Kind::RevisionWatch, _) => {
            (REJECTED, "rejected under either atomics policy")
        }
        (Kind::Read, _) => (WEAKENED, "may be stale"),
        (Kind::Watch, _) => (WEAKENED, "lose exactly-once delivery"),
        (Kind::Write, _) => (WEAKENED, "the last write wins"),
        (Kind::ElementWrite, _) => (WEAKENED, "the last write of each element wins"),
        (Kind::Increment, Atomics::Reject) => {
            (REJECTED, "rejected; with `--atomics local`, merged by addition")
        }
        (Kind::Increment, Atomics::Local) => {
            (WEAKENED, "merged by addition, so two stores may return the same number")
        }
        (Kind::Transaction, Atomics::Reject) => (
            REJECTED,
            "rejected; with `--atomics local`, atomic only on the receiving store, but locks are still rejected",
        ),
        (Kind::Transaction, Atomics::Local) => {
            (WEAKENED, "atomic only on the receiving store, but locks are rejected")
        }
        (Kind::Multi, _) | (_, Atomics::Local) => (WEAKENED, "atomic only on the receiving store"),
        (_, Atomics::Reject) => {
            (REJECTED, "rejected; with `--atomics local`, atomic only on the receiving store")
        }
    }
}

fn coverage(usage: &Usage, unreachable: &[u32]) -> String {
    let span = |ms: u64| match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    };
    let (shortest, longest) = (span(usage.shortest_window_ms), span(usage.longest_window_ms));
    let mut parts = vec![match shortest == longest {
        true => format!("the last {longest}"),
        false => format!("the last {shortest} to {longest}, depending on the store"),
    }];
    for (stores, why) in [
        (unreachable, "did not answer"),
        (&usage.incomplete_stores[..], "served too many namespaces to count everything"),
    ] {
        parts.extend(stores.iter().map(|store| format!("store {store} {why}")));
    }
    if usage.tokens_hidden {
        parts.push("the names of other tokens need the grant monitor".to_owned());
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{StoreUsage, TokenRow, store_usage::Count};
    use rdb_types::StoreId;
    use std::time::Duration;

    /// Stores 1 and 2 count, and store 3 is down.
    fn statuses() -> TimedStatuses {
        let counted = |window_ms, is_incomplete, rows: &[(Kind, &str, u64)]| {
            let rows = rows.iter().map(|&(kind, token, count)| Count {
                kind: kind.into(),
                token: token.to_owned(),
                count,
            });
            let usage = Some(StoreUsage { window_ms, counts: rows.collect(), is_incomplete });
            Ok(StoreStatus { usage, ..StoreStatus::default() })
        };
        let first = [(Kind::Read, "web", 5), (Kind::Script, "web", 2), (Kind::Queue, "jobs", 1)];
        let second = [(Kind::Read, "web", 4), (Kind::Read, "", 1), (Kind::Increment, "jobs", 3)];
        let answers = [
            counted(3_900_000, false, &first),
            counted(45_000, true, &second),
            Err("down".to_owned()),
        ];
        (1..).filter_map(StoreId::new).zip(answers.map(|it| (it, Duration::ZERO))).collect()
    }

    fn effects(target: Option<Mode>, atomics: Atomics) -> String {
        let impacts = report(target, atomics, &Principal::Unrestricted, &statuses()).impacts;
        let lines = impacts.iter().map(|it| format!("{} {} {}", it.count, it.kind, it.effect));
        lines.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn effects_depend_on_the_target_and_the_policy() {
        assert_eq!(
            effects(Some(Mode::Eventual), Atomics::Reject),
            "1 queue rejected, 3 increment rejected, 2 script rejected, 10 read weakened"
        );
        assert_eq!(
            effects(Some(Mode::Eventual), Atomics::Local),
            "1 queue rejected, 3 increment weakened, 10 read weakened, 2 script weakened"
        );
        assert_eq!(effects(Some(Mode::Strong), Atomics::Local).matches(NEEDS_QUORUM).count(), 4);
        assert_eq!(effects(None, Atomics::Reject), "");
        for atomics in [Atomics::Reject, Atomics::Local] {
            assert_eq!(in_eventual(Kind::Multi, atomics).1, "atomic only on the receiving store");
            let (_, consequence) = in_eventual(Kind::Transaction, atomics);
            assert!(consequence.contains("locks are") && consequence.ends_with("rejected"));
        }
    }

    #[test]
    fn coverage_names_the_window_and_the_missing_stores() {
        let usage = report(None, Atomics::Reject, &Principal::Unrestricted, &statuses());
        assert_eq!((usage.shortest_window_ms, usage.longest_window_ms), (45_000, 3_900_000));
        assert_eq!(usage.incomplete_stores, [2]);
        for part in ["45 s to 65 min", "store 3 did not", "store 2 served"] {
            assert!(usage.coverage.contains(part), "{}", usage.coverage);
        }
    }

    #[test]
    fn other_tokens_are_named_only_to_a_monitor() {
        let seen_with = |grant: &str| {
            let row =
                TokenRow { name: "web".into(), grants: vec![grant.into()], ..Default::default() };
            let usage =
                report(Some(Mode::Eventual), Atomics::Reject, &Principal::of(row), &statuses());
            let tokens = usage.impacts.into_iter().flat_map(|impact| impact.tokens);
            let tokens: Vec<_> = tokens.map(|(name, count)| format!("{name}={count}")).collect();
            (tokens.join(" "), usage.tokens_hidden)
        };
        assert_eq!(seen_with("monitor"), ("jobs=1 jobs=3 web=2 web=9".to_owned(), false));
        assert_eq!(seen_with("admin:*"), ("web=2 web=9".to_owned(), true));
    }
}
