//! Derives events from a change of the meta region's tables. Pure, so every replica derives the same ones.

use super::kind::{self, Kind};
use rdb_proto::events::Event;
use rdb_proto::policies::POLICIES;
use rdb_proto::raft::{MemberState, NamespaceRow, StoreRow, TokenRow};
use rdb_region::meta::MetaState;
use rdb_region::meta::auth::AuthState;
use rdb_region::meta::members::{is_abandoned, shown_state};
use rdb_region::meta::modes::{is_rolling_back, is_switching};
use rdb_region::modes::mode_name;
use rdb_runtime::units::show_duration;
use rdb_status::text::{self, utc};
use rdb_types::StoreId;
use std::sync::Arc;

type Changes = Vec<(Kind, String)>;

/// The events of one log entry, without ids and times.
pub(super) fn changes(before: &MetaState, after: &MetaState) -> Vec<Event> {
    let event = |(kind, message): (Kind, String)| kind.event(message);
    let mut events = Vec::from_iter(cluster_change(before, after).map(event));
    if before.cluster.is_some() {
        for (id, row) in after.stores.iter().chain(&after.removed) {
            let old = before.stores.get(id).or_else(|| before.removed.get(id));
            let changes = member_changes(*id, old, row).into_iter().map(event);
            events.extend(changes.map(|event| Event { store_id: id.get().into(), ..event }));
        }
    }
    for (id, row) in &after.namespaces {
        let old = before.namespaces.get(id);
        if old != Some(row) {
            let changes = namespace_changes(old, row).into_iter().map(event);
            events.extend(changes.map(|event| Event { namespace: row.name.clone(), ..event }));
        }
    }
    events.extend(super::placement::changes(before, after));
    if !Arc::ptr_eq(&before.auth, &after.auth) {
        events.extend(auth_changes(&before.auth, &after.auth).into_iter().map(event));
    }
    events
}

fn cluster_change(before: &MetaState, after: &MetaState) -> Option<(Kind, String)> {
    let cluster = after.cluster.as_ref()?;
    let Some(old) = &before.cluster else {
        let stores = store_list(after.stores.keys());
        let message = format!("cluster {} was created with {stores}", cluster.cluster_id);
        return Some((kind::CLUSTER_CREATED, message));
    };
    if let Some(primary) = cluster.redis_primary.filter(|it| Some(*it) != old.redis_primary) {
        let message = format!("store {} is the primary for Redis clients", primary.store_id);
        return Some((kind::PRIMARY_ANNOUNCED, message));
    }
    if cluster.preferred_zones != old.preferred_zones {
        let message = match &cluster.preferred_zones[..] {
            [] => "no zone is preferred".to_owned(),
            zones => format!("leaders prefer zone {}", zones.join(", then ")),
        };
        return Some((kind::ZONES_PREFERRED, message));
    }
    (cluster.last_backup_ms > old.last_backup_ms).then(|| {
        let time = utc(cluster.last_backup_ms);
        (kind::BACKUP_STORED, format!("the backup of all namespaces from {time} was stored"))
    })
}

fn member_changes(id: StoreId, old: Option<&StoreRow>, row: &StoreRow) -> Changes {
    let address = |row: &StoreRow| row.member.clone().unwrap_or_default().address;
    let Some(old) = old else {
        let role = if row.non_voting { "a non-voting store" } else { "a voter" };
        let mut message = format!("store {id} at {} is joining as {role}", address(row));
        if row.replaces != 0 {
            message += &format!(", and replaces store {}", row.replaces);
        }
        return vec![(kind::MEMBER_JOINING, message)];
    };
    let mut changes = Changes::new();
    if (shown_state(old), &old.accept_missing) != (shown_state(row), &row.accept_missing) {
        changes.extend(match shown_state(row) {
            MemberState::Up if old.is_draining => {
                Some((kind::MEMBER_CHANGED, format!("the removal of store {id} was cancelled")))
            }
            MemberState::Joining => None,
            MemberState::Up => Some((kind::MEMBER_JOINED, format!("store {id} has joined"))),
            MemberState::Leaving => Some((
                kind::MEMBER_LEAVING,
                format!("store {id} is being removed{}", without(&row.accept_missing)),
            )),
            MemberState::Removed if is_abandoned(id, row) && !row.never_served => Some((
                kind::MEMBER_ABANDONED,
                format!("store {id} was removed without being drained: eventual writes that only it held are lost, unless its rebuild handed them over"),
            )),
            MemberState::Removed => Some((kind::MEMBER_REMOVED, format!("store {id} was removed"))),
        });
    }
    match (old.non_voting, row.non_voting) {
        (true, false) => {
            changes.push((kind::MEMBER_PROMOTED, format!("store {id} becomes a voter")))
        }
        (false, true) => changes.push((kind::MEMBER_DEMOTED, format!("store {id} stops voting"))),
        _ => {}
    }
    let has_zone = !old.zone.is_empty();
    let settings = |row: &StoreRow| {
        // A store records its first zone some time after it has registered.
        let zone = if has_zone { format!("{:?}", row.zone) } else { String::new() };
        vec![("address", address(row)), ("version", row.version.clone()), ("zone", zone)]
    };
    if let Some(text) = differences(settings(old), settings(row)).filter(|_| old.registered) {
        changes.push((kind::MEMBER_CHANGED, format!("store {id} changed its {text}")));
    }
    changes
}

fn namespace_changes(old: Option<&NamespaceRow>, row: &NamespaceRow) -> Changes {
    let (name, mode, target) = (&row.name, mode_name(row.mode), mode_name(row.target));
    let Some(old) = old else {
        return vec![(kind::NAMESPACE_CREATED, format!("namespace {name} was created as {mode}"))];
    };
    let mut changes = Changes::new();
    if row.deleted && !old.deleted {
        changes.push((kind::NAMESPACE_DELETED, format!("namespace {name} was deleted")));
    }
    if let Some(text) = differences(policies(old), policies(row)) {
        changes.push((kind::NAMESPACE_CHANGED, format!("namespace {name} changed its {text}")));
    }
    if row.attempt > old.attempt && !is_rolling_back(row) {
        let without = without(&row.accept_missing);
        let message = format!("namespace {name} is switching from {mode} to {target}{without}");
        changes.push((kind::SWITCH_STARTED, message));
    } else if is_rolling_back(row) && !is_rolling_back(old) {
        let why = row.last_switch.as_ref().map_or("", |end| &end.why);
        let message = format!("the switch of {name} to {} ended: {why}", mode_name(old.target));
        changes.push((kind::SWITCH_ABORTED, message));
    } else if is_switching(old) && !is_switching(row) {
        changes.push(match old.mode == row.mode {
            true => (kind::SWITCH_ROLLED_BACK, format!("namespace {name} is {mode} again")),
            false => (kind::SWITCH_FINISHED, format!("namespace {name} is now {mode}")),
        });
    }
    changes
}

/// The policies and quotas of a namespace, by name.
fn policies(row: &NamespaceRow) -> Vec<(&'static str, String)> {
    let policies = POLICIES.iter().map(|it| it.show(row, show_duration));
    policies.chain([("replicas", text::replicas(row.replicas))]).collect()
}

fn auth_changes(before: &AuthState, after: &AuthState) -> Changes {
    let mut changes = Changes::new();
    if after.row.enabled && !before.row.enabled {
        changes.push((kind::AUTH_ENABLED, "authentication was enabled".to_owned()));
    }
    for token in after.tokens() {
        let TokenRow { name, grants, hash, .. } = &token.row;
        changes.extend(match before.named(name) {
            None => Some((
                kind::AUTH_TOKEN_CREATED,
                format!("token {name} was created with {}", grants.join(" ")),
            )),
            Some(old) => (old.row.hash != hash)
                .then(|| (kind::AUTH_TOKEN_ROTATED, format!("token {name} was rotated"))),
        });
    }
    for token in before.tokens().filter(|token| after.named(&token.row.name).is_none()) {
        changes.push((kind::AUTH_TOKEN_REVOKED, format!("token {} was revoked", token.row.name)));
    }
    changes
}

/// Describes the settings that differ, as in `ttl from none to 1h`.
fn differences(old: Vec<(&str, String)>, new: Vec<(&str, String)>) -> Option<String> {
    let changed = old.iter().zip(&new).filter(|(old, new)| old != new);
    let texts = changed.map(|((name, old), (_, new))| format!("{name} from {old} to {new}"));
    Some(Vec::from_iter(texts).join(", ")).filter(|text| !text.is_empty())
}

fn without(stores: &[u32]) -> String {
    match stores {
        [] => String::new(),
        _ => format!(", without waiting for {}", store_list(stores)),
    }
}

/// `store 1` or `stores 1, 2`.
pub fn store_list(stores: impl IntoIterator<Item = impl ToString>) -> String {
    let ids = Vec::from_iter(stores.into_iter().map(|id| id.to_string()));
    format!("store{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::change_member::{Activate, Add, Change, Leave, Remove, SetRole};
    use rdb_proto::raft::{self, BootstrapConfig, Member, SetTarget, SettleTarget};

    fn member(store_id: u32) -> Member {
        Member { store_id, store_uuid: store_id.to_string(), address: format!("db{store_id}:1") }
    }

    fn cluster() -> MetaState {
        let mut tables = MetaState::default();
        let members = vec![member(1), member(2)];
        let bootstrap = BootstrapConfig { cluster_id: "c".into(), members, ..Default::default() };
        assert_eq!(
            step(&mut tables, |tables| tables.init_cluster(&bootstrap)),
            "cluster.created: cluster c was created with stores 1, 2\n\
             namespace.created: namespace default was created as strong"
        );
        tables
    }

    /// Applies a command, and describes its events.
    fn step<T>(tables: &mut MetaState, command: impl FnOnce(&mut MetaState) -> T) -> String {
        let before = tables.clone();
        command(tables);
        let events = changes(&before, tables).into_iter();
        Vec::from_iter(events.map(|event| format!("{}: {}", event.kind, event.message))).join("\n")
    }

    #[test]
    fn a_switch_finishes_or_is_rolled_back() {
        let tables = &mut cluster();
        let target = SetTarget { name: "default".into(), mode: 2, ..Default::default() };
        let start = |tables: &mut MetaState| tables.set_target(&target).unwrap();
        let settle = |attempt, why: &str| {
            let why = why.to_owned();
            let command = SettleTarget { namespace_id: 1, attempt, why, waiting_for: Vec::new() };
            move |tables: &mut MetaState| tables.settle_target(&command).unwrap()
        };
        let started = "switch.started: namespace default is switching from strong to eventual";
        assert_eq!(step(tables, start), started);
        assert_eq!(step(tables, start), "");
        assert_eq!(
            step(tables, settle(1, "it timed out")),
            "switch.aborted: the switch of default to eventual ended: it timed out"
        );
        let rolled_back = "switch.rolled_back: namespace default is strong again";
        assert_eq!(step(tables, settle(2, "")), rolled_back);
        assert_eq!(step(tables, start), started);
        let finished = "switch.finished: namespace default is now eventual";
        assert_eq!(step(tables, settle(3, "")), finished);
    }

    #[test]
    fn a_replacement_names_both_stores() {
        let tables = &mut cluster();
        let mut change = |store_id, change| {
            let command = raft::ChangeMember { store_id, change: Some(change) };
            step(tables, |tables| tables.change_member(&command).unwrap())
        };
        let store = Some(raft::RegisterStore { member: Some(member(3)), ..Default::default() });
        let request = Some(raft::JoinRequest { store, replace: 2, ..Default::default() });
        let replaced = Some(Leave { accept_missing: vec![2], ..Leave::default() });
        assert_eq!(
            change(3, Change::Add(Add { request, replaced })),
            "member.leaving: store 2 is being removed, without waiting for store 2\n\
             member.joining: store 3 at db3:1 is joining as a voter, and replaces store 2"
        );
        let removal = change(2, Change::Remove(Remove::default()));
        assert!(removal.starts_with("member.abandoned: store 2 "), "{removal}");
        assert_eq!(change(3, Change::Activate(Activate {})), "member.joined: store 3 has joined");
        let demotion = change(3, Change::SetRole(SetRole { non_voting: true }));
        assert_eq!(demotion, "member.demoted: store 3 stops voting");
    }

    #[test]
    fn changed_settings_show_both_values() {
        let tables = &mut cluster();
        let policies = Some(raft::Policies { ttl_ms: 60_000, ..Default::default() });
        let only = vec!["ttl_ms".to_owned()];
        let update = raft::UpdateNamespaceCommand { name: "default".into(), policies, only };
        assert_eq!(
            step(tables, |tables| tables.update_namespace(&update).unwrap()),
            "namespace.changed: namespace default changed its ttl from none to 1m"
        );
        let mut register = |version: &str| {
            let (member, version) = (Some(member(1)), version.to_owned());
            let command = raft::RegisterStore { member, version, ..Default::default() };
            step(tables, |tables| tables.register_store(&command).unwrap())
        };
        assert_eq!(register("a"), "");
        assert_eq!(register("b"), "member.changed: store 1 changed its version from a to b");
    }
}
