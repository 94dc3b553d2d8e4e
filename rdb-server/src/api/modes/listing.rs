//! Builds the mode report of a namespace, including the stores that declare or apply another mode.
//! Does no I/O.
//!
//! Invariant: an unreachable store is still reported. Its declared mode comes from the cluster
//! metadata, and its applied mode from the last report that a monitoring store received.

use crate::api::namespaces::holders;
use crate::api::replication::Statuses;
use crate::store::{declared_mode, staying_reports};
use crate::stores::reports_of;
use rdb_proto::raft::{NamespaceMode, NamespaceRow, StoreMode};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::MetaState;
use rdb_region::meta::modes::is_switching;
use rdb_region::modes::mismatch::ObservedMode;
use rdb_region::modes::{mode_name, regions, state};
use rdb_types::NamespaceId;

/// Builds the mode report of a namespace. It lists the stores that hold the namespace or declare its mode.
pub(super) fn mode_report(
    row: &NamespaceRow,
    tables: &MetaState,
    statuses: &Statuses,
    now_unix_ms: u64,
) -> NamespaceMode {
    let expected = tables.regions_of(row);
    let answered = || statuses.values().flatten();
    let reports = answered().flat_map(|status| reports_of(status, &expected));
    let views = regions(NamespaceId(row.id), &expected, reports);
    // Each store tracks its own mismatches, and the meta region's leader tracks those of all stores.
    let mismatch = |store: u32| {
        let mismatch = answered().flat_map(|status| &status.mismatches);
        let of_store = mismatch
            .filter(|mismatch| mismatch.namespace_id == row.id && mismatch.store_id == store);
        of_store.min_by_key(|mismatch| mismatch.since_ms)
    };
    let now_ms = i64::try_from(now_unix_ms).unwrap_or(i64::MAX);
    let (mut stores, mut disagree, mut declared_otherwise) = (Vec::new(), Vec::new(), false);
    for (store, status) in statuses {
        let id = u32::from(store.get());
        let last_declared = tables.stores.get(store).map(|row| &row.declared[..]);
        let mismatch = mismatch(id);
        let since = mismatch.map(|mismatch| mismatch.since_ms);
        let (observed, applies) = match status {
            Ok(status) => {
                let declared = declared_mode(&status.declared, &row.name);
                let reports = staying_reports(tables, &expected, (*store, status));
                let observed = ObservedMode::of(row, declared, reports, &views);
                let applies = observed.applies_another(row).then(|| observed.applies());
                (observed, applies)
            }
            Err(_) => {
                let observed = ObservedMode {
                    declared: declared_mode(last_declared.unwrap_or_default(), &row.name),
                    applied: mismatch.map_or(0, |mismatch| mismatch.applied),
                    epoch: mismatch.map_or(0, |mismatch| mismatch.epoch),
                    ..ObservedMode::default()
                };
                let applies = mismatch.filter(|mismatch| !mismatch.applies.is_empty());
                let applies = applies.map(|mismatch| {
                    format!("is unreachable, and in its last report {}", mismatch.applies)
                });
                (observed, applies)
            }
        };
        let mut mismatched_since_ms = 0;
        if observed.declares_another(row) {
            declared_otherwise = true;
            // Without a recorded start, no monitor has seen the mismatch yet.
            mismatched_since_ms = since.unwrap_or(now_ms);
            let text = format!("store {store} declares {}", mode_name(observed.declared));
            disagree.push(with_age(text, mismatched_since_ms, now_ms));
        }
        // Lag counts as a mismatch only after a monitoring store has observed it for some time.
        if let (Some(since), Some(applies)) = (since, applies) {
            disagree.push(with_age(format!("store {store} {applies}"), since, now_ms));
            mismatched_since_ms = since;
        }
        stores.push(StoreMode {
            store_id: id,
            declared: observed.declared,
            applied: observed.applied,
            epoch: observed.epoch,
            reachable: status.is_ok(),
            mismatched_since_ms,
        });
    }
    let description = describe_mismatch(row, &stores, &disagree, declared_otherwise);
    let holders = stores_to_wire(&holders(tables, row));
    stores.retain(|store| store.declared != 0 || holders.contains(&store.store_id));
    NamespaceMode {
        namespace: row.name.clone(),
        mode: row.mode,
        target: row.target,
        epoch: views.values().map(|view| view.epoch).max().unwrap_or(0),
        state: state(is_switching(row), &views) as i32,
        from_default: row.from_default,
        mismatched: !disagree.is_empty(),
        mismatch: description,
        stores,
        given_up: describe_abort(row),
    }
}

/// Describes the last switch if it was aborted, for callers that did not wait for it.
fn describe_abort(row: &NamespaceRow) -> String {
    let end = row.last_switch.as_ref().filter(|end| !end.done);
    end.map_or_else(String::new, |end| {
        format!("the last switch, to {}, was aborted: {}", mode_name(end.to), end.why)
    })
}

/// Appends the age if it is at least a second.
fn with_age(text: String, since_ms: i64, now_ms: i64) -> String {
    match now_ms.saturating_sub(since_ms) / 1000 {
        ..1 => text,
        seconds => format!("{text} (for {seconds} s)"),
    }
}

fn describe_mismatch(
    row: &NamespaceRow,
    stores: &[StoreMode],
    disagree: &[String],
    declared_otherwise: bool,
) -> String {
    if disagree.is_empty() {
        return String::new();
    }
    let mut text = disagree.join(", ");
    let name = &row.name;
    text.push_str(&format!("; the cluster serves {}", mode_name(row.mode)));
    if row.target != row.mode {
        text.push_str(&format!(" and is switching to {}", mode_name(row.target)));
    }
    let end = row.last_switch.as_ref();
    let aborted_switch = end.filter(|end| !end.done && row.votes.is_empty());
    match aborted_switch {
        _ if !declared_otherwise => {}
        // The abort cleared all votes, so matching config files do not start another switch.
        Some(end) => {
            let (requested_mode, why) = (mode_name(end.to), &end.why);
            text.push_str(&format!(
                "; the last switch, to {requested_mode}, was aborted ({why}) and its votes were cleared: `flaredb ns set-mode {name} {requested_mode}` retries it"
            ));
        }
        None => match stores.iter().all(|it| it.declared == stores[0].declared) {
            false => text.push_str(", which applies until the files agree"),
            // Only a changed declaration counts as a vote, and this one has not changed.
            true => text.push_str(&format!(
                ", as requested: switch to {0} (`flaredb ns set-mode {name} {0}`), or declare {1} in the configuration files",
                mode_name(stores[0].declared),
                mode_name(row.mode)
            )),
        },
    }
    if let Some(vote) = row.votes.first() {
        let (requested_mode, votes) = (mode_name(vote.mode), row.votes.len());
        let members: Vec<u32> = stores.iter().map(|store| store.store_id).collect();
        let voted = |store: &u32| row.votes.iter().any(|vote| vote.store_id == *store);
        let missing = members.iter().filter(|store| !voted(store));
        let missing: Vec<String> = missing.map(u32::to_string).collect();
        text.push_str(&format!(
            "; {votes} of {} stores vote for {requested_mode} by a changed declaration, and not yet store {}: the last vote, or `flaredb ns set-mode {name} {requested_mode}`, starts the switch",
            members.len(),
            missing.join(" and ")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{
        BootstrapConfig, DeclaredNamespace, Member, ModeMismatch, NamespaceReport,
        RegionDescriptor, RegionReport, RegisterStore, SettleTarget, State, StoreStatus,
    };

    const STRONG: i32 = 1;
    const EVENTUAL: i32 = 2;

    fn declares(mode: i32) -> Vec<DeclaredNamespace> {
        vec![DeclaredNamespace { name: "logs".into(), keyspace_events: 0, mode, policies: None }]
    }

    fn tables() -> MetaState {
        let mut tables = MetaState::default();
        let region = |id| RegionDescriptor { id, ..Default::default() };
        tables.init_cluster(&BootstrapConfig {
            members: (1..=3).map(member).collect(),
            regions: vec![region(1), region(2)],
            namespaces: declares(STRONG),
            default_mode: STRONG,
            ..Default::default()
        });
        for store in 1..=3 {
            register(&mut tables, store, STRONG);
        }
        tables
    }

    fn member(store_id: u32) -> Member {
        Member { store_id, ..Default::default() }
    }

    fn register(tables: &mut MetaState, store: u32, mode: i32) {
        let command = RegisterStore {
            member: Some(member(store)),
            declared: declares(mode),
            ..Default::default()
        };
        tables.register_store(&command).unwrap();
    }

    fn status(declared: i32, epoch: u64, since_ms: Option<i64>) -> Result<StoreStatus, String> {
        let mismatch = |since_ms| ModeMismatch {
            namespace_id: 2,
            store_id: 3,
            since_ms,
            applied: STRONG,
            epoch: 3,
            applies: "applies strong (epoch 3 of region 2, where the cluster is at 5)".into(),
        };
        Ok(StoreStatus {
            declared: declares(declared),
            regions: vec![RegionReport {
                region_id: 2,
                namespaces: vec![NamespaceReport {
                    namespace_id: 2,
                    mode: STRONG,
                    epoch,
                    ..Default::default()
                }],
                ..Default::default()
            }],
            mismatches: since_ms.map(mismatch).into_iter().collect(),
            ..Default::default()
        })
    }

    fn listed(tables: &MetaState, responses: [Result<StoreStatus, String>; 3]) -> NamespaceMode {
        let stores = (1..).filter_map(rdb_types::StoreId::new);
        let row = tables.namespace("logs").unwrap();
        mode_report(row, tables, &stores.zip(responses).collect(), 9000)
    }

    fn agreeing_status() -> Result<StoreStatus, String> {
        status(STRONG, 5, None)
    }

    #[test]
    fn stores_that_agree_are_no_mismatch() {
        let mode = listed(&tables(), [agreeing_status(), agreeing_status(), agreeing_status()]);
        assert!(!mode.mismatched && mode.mismatch.is_empty());
        assert_eq!((mode.epoch, mode.state), (5, State::Stable as i32));
        assert!(mode.stores.iter().all(|store| store.mismatched_since_ms == 0));
    }

    #[test]
    fn votes_are_named_with_what_starts_the_switch() {
        let mut tables = tables();
        register(&mut tables, 1, EVENTUAL);
        register(&mut tables, 3, EVENTUAL);
        let eventual = || status(EVENTUAL, 5, None);
        let mode = listed(&tables, [eventual(), agreeing_status(), Err("gone".into())]);
        assert!(mode.mismatched);
        assert_eq!(
            mode.mismatch,
            "store 1 declares eventual, store 3 declares eventual; the cluster serves strong, which applies until \
             the files agree; 2 of 3 stores vote for eventual by a changed declaration, and not yet store 2: the last vote, or \
             `flaredb ns set-mode logs eventual`, starts the switch"
        );
        let since: Vec<i64> = mode.stores.iter().map(|store| store.mismatched_since_ms).collect();
        assert_eq!(since, [9000, 0, 9000]);
        assert!(!mode.stores[2].reachable);
        assert_eq!(mode.stores[2].declared, EVENTUAL);
    }

    /// Matching config files do not restart an aborted switch.
    #[test]
    fn aborted_switch_reports_how_to_retry() {
        let mut tables = tables();
        for store in 1..=3 {
            register(&mut tables, store, EVENTUAL);
        }
        let attempt = tables.namespace("logs").unwrap().attempt;
        assert_eq!(attempt, 1, "the votes have begun it");
        for (attempt, why) in [(attempt, "store 1 did not answer"), (attempt + 1, "")] {
            let command =
                SettleTarget { namespace_id: 2, attempt, why: why.into(), waiting_for: vec![1] };
            tables.settle_target(&command).unwrap();
        }
        let status = || status(EVENTUAL, 5, None);
        let mode = listed(&tables, [status(), status(), status()]);
        assert_eq!(
            mode.given_up,
            "the last switch, to eventual, was aborted: store 1 did not answer"
        );
        assert_eq!(
            mode.mismatch,
            "store 1 declares eventual, store 2 declares eventual, store 3 declares eventual; the cluster serves \
             strong; the last switch, to eventual, was aborted (store 1 did not answer) and its votes were cleared: \
             `flaredb ns set-mode logs eventual` retries it"
        );
    }

    #[test]
    fn a_store_that_lags_is_named_once_it_was_seen_for_long_enough() {
        let tables = tables();
        let behind = || status(STRONG, 3, None);
        let mode = listed(&tables, [agreeing_status(), agreeing_status(), behind()]);
        assert!(!mode.mismatched, "{}", mode.mismatch);
        // The meta region's leader has observed the lag since 700 ms.
        let mode = listed(&tables, [agreeing_status(), status(STRONG, 5, Some(700)), behind()]);
        assert_eq!(
            mode.mismatch,
            "store 3 applies strong (epoch 3 of region 2, where the cluster is at 5) (for 8 s); the cluster serves strong"
        );
        assert_eq!(mode.stores[2].mismatched_since_ms, 700);
        // The store no longer responds, so its last report is used.
        let mode =
            listed(&tables, [agreeing_status(), status(STRONG, 5, Some(700)), Err("gone".into())]);
        assert_eq!(
            mode.mismatch,
            "store 3 is unreachable, and in its last report applies strong (epoch 3 of region 2, where the cluster is at \
             5) (for 8 s); the cluster serves strong"
        );
        let store_3 = &mode.stores[2];
        assert_eq!((store_3.applied, store_3.epoch, store_3.mismatched_since_ms), (STRONG, 3, 700));
        assert!(!store_3.reachable);
        // The store has caught up, but the monitoring store has not noticed yet.
        let mode =
            listed(&tables, [agreeing_status(), status(STRONG, 5, Some(700)), agreeing_status()]);
        assert!(!mode.mismatched);
    }
}
