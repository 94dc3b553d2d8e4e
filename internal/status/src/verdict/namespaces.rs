//! Findings about namespaces: mode mismatches, switches, lag, divergence and conflicts.
//!
//! This module sets the severity of each kind. The verdict decides how many to list.

use super::STUCK_MS;
use crate::lag;
use crate::text::{age, mode, stores as named};
use crate::view::{Switch, name, total};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::raft::NamespaceRow;

/// The findings about one namespace.
pub(super) type Findings = Vec<(Kind, String)>;

/// The kind of a finding, in reporting order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Declares,
    Follows,
    Stuck,
    Differs,
    Unreplicated,
    LacksSpace,
    Held,
    Lags,
    QuotaFull,
    QuotaNearlyFull,
    TokenExpiring,
    TokenNote,
    DeclaresOld,
    DeclaresPolicy,
    Switches,
    Conflicts,
}

impl Kind {
    /// Whether the kind is only informational.
    pub(super) fn is_note(self) -> bool {
        matches!(
            self,
            Kind::TokenNote
                | Kind::DeclaresOld
                | Kind::DeclaresPolicy
                | Kind::Switches
                | Kind::Conflicts
        )
    }

    /// Describes the findings that are only counted, and the command that lists them.
    pub(super) fn others(self) -> &'static str {
        match self {
            Kind::Declares => {
                "namespaces that stores configure with another mode: `flaredb ns modes`"
            }
            Kind::Follows => {
                "namespaces whose mode some stores have not applied: `flaredb ns modes`"
            }
            Kind::Stuck => "namespaces with a stuck switch: `flaredb ns modes`",
            Kind::Differs => "replicas that have diverged: `flaredb verify NAME`",
            Kind::Unreplicated => "replicas that reject writes because of max_unreplicated",
            Kind::LacksSpace => "replicas that lack the disk space for a large write",
            Kind::Held => "replication streams that are held back: `flaredb status -o json`",
            Kind::Lags => "replicas that are further behind than max_lag: `flaredb status -o json`",
            Kind::QuotaFull => "quotas that are reached: `flaredb ns describe NAME`",
            Kind::QuotaNearlyFull => "quotas that are nearly reached: `flaredb ns describe NAME`",
            Kind::TokenExpiring | Kind::TokenNote => {
                "tokens that expire soon or have expired: `flaredb token list`"
            }
            Kind::DeclaresOld => {
                "namespaces that are switching while stores declare another mode: `flaredb ns modes`"
            }
            Kind::DeclaresPolicy => {
                "policies that stores configure otherwise: `flaredb ns describe NAME`"
            }
            Kind::Switches => "namespaces that are switching: `flaredb ns modes`",
            Kind::Conflicts => "namespaces with conflicts: `flaredb conflicts NAME`",
        }
    }
}

/// Picks the singular or plural form.
fn verb<'a>(stores: &[u32], one: &'a str, several: &'a str) -> &'a str {
    if stores.len() == 1 { one } else { several }
}

pub(super) fn mode_findings(answer: &ClusterStatusResponse, row: &NamespaceRow) -> Findings {
    // During a switch, compare with the target mode.
    let wanted = if row.target == 0 { row.mode } else { row.target };
    let is_switching = row.attempt > row.settled_attempt;
    let (mut declares, mut follows) = (Vec::new(), Vec::new());
    for store in &answer.stores {
        let id = name(store).0;
        let declared = store.status.iter().flat_map(|status| &status.declared);
        let mut of_row = declared.filter(|declared| declared.name == row.name);
        if of_row.any(|declared| declared.mode != wanted) {
            declares.push(id);
            continue;
        }
        // Each store reports its own mismatches, and the meta leader reports those of all stores. During a switch, the
        // switch's finding names the stores that it waits for.
        let reported = answer.stores.iter().flat_map(|store| &store.status);
        let mut reported = reported.flat_map(|status| &status.mismatches);
        match reported.find(|it| it.namespace_id == row.id && it.store_id == id) {
            _ if is_switching => {}
            None => {}
            // The declared mode of an unreachable store is known too.
            Some(reported) if reported.applies.is_empty() => declares.push(id),
            Some(_) => follows.push(id),
        }
    }
    let mut found = Findings::new();
    let name = &row.name;
    if !declares.is_empty() && is_switching {
        found.push((
            Kind::DeclaresOld,
            format!(
                "namespace {name} is switching to {}, but {} {} with another mode: update the \
                 configuration after the switch",
                mode(wanted),
                named(&declares),
                verb(&declares, "is configured", "are configured")
            ),
        ));
    } else if !declares.is_empty() {
        // Even unanimous configurations can differ from the mode, after an aborted or a manual switch.
        let next = match declares.len() == answer.stores.len() {
            true => "switch it with `flaredb ns set-mode`, or change the configured mode",
            false => "make the configurations equal, or switch it with `flaredb ns set-mode`",
        };
        found.push((
            Kind::Declares,
            format!(
                "namespace {name} is {}, but {} {} configured with another mode: {next}",
                mode(row.mode),
                named(&declares),
                verb(&declares, "is", "are")
            ),
        ));
    }
    if !follows.is_empty() {
        found.push((
            Kind::Follows,
            format!(
                "{} {} not applied the mode of namespace {name}, which is {}: `flaredb ns modes` \
                 shows details; a store catches up automatically once it reaches the others, so \
                 check its log and network",
                named(&follows),
                verb(&follows, "has", "have"),
                mode(row.mode),
            ),
        ));
    }
    found
}

pub(super) fn switch_findings(switch: &Switch<'_>) -> Findings {
    let Switch { row, for_ms, .. } = switch;
    let name = &row.name;
    let waits = match (&*switch.waiting_for, &*switch.why) {
        ([], "") => String::new(),
        ([], why) => format!(" ({why})"),
        (stores, _) => format!(" (waiting for {})", named(stores)),
    };
    let what = match switch.undone {
        true => format!("rolling back to {}", mode(row.mode)),
        false => format!("switching from {} to {}", mode(row.mode), mode(row.target)),
    };
    let reported = format!("namespace {name} has been {what} for {}{waits}", age(*for_ms));
    let found = if *for_ms < STUCK_MS {
        (Kind::Switches, reported)
    } else if switch.undone {
        (Kind::Stuck, format!("{reported}: {}", crate::text::stuck_rollback(name)))
    } else {
        let missing = match &*switch.waiting_for {
            [one] => one.to_string(),
            _ => "ID".to_owned(),
        };
        let text = format!(
            "{reported}: start the stores that it waits for, or let them catch up; otherwise proceed \
             without a store (`flaredb ns set-mode {name} {} --accept-missing {missing}`) or \
             cancel the switch (`flaredb ns set-mode {name} --cancel`)",
            mode(row.target)
        );
        (Kind::Stuck, text)
    };
    vec![found]
}

pub(super) fn replica_findings(row: &NamespaceRow, replica: &lag::Replica) -> Findings {
    let (name, store) = (&row.name, replica.store);
    let mut found = Findings::new();
    if replica.differs {
        found.push((
            Kind::Differs,
            format!(
                "store {store} has diverged in namespace {name} from a replica with the same \
                 writes, which indicates a bug or disk corruption; repair is automatic, and \
                 `flaredb verify {name}` shows when it is done"
            ),
        ));
    }
    if replica.rejects_writes {
        found.push((
            Kind::Unreplicated,
            format!(
                "store {store} rejects writes in namespace {name}, because it holds an older one than \
                 max_unreplicated that no other zone has: restore replication, or run \
                 `flaredb ns update {name} --max-unreplicated off`"
            ),
        ));
    }
    if replica.lacks_space {
        found.push((
            Kind::LacksSpace,
            format!(
                "store {store} lacks the disk space for a large write to namespace {name}, and \
                 falls behind: free space on that disk, and it catches up by itself"
            ),
        ));
    }
    for held in &replica.held {
        found.push((
            Kind::Held,
            format!(
                "the writes of store {} to namespace {name} have been held at store {store} for \
                 {}: their timestamps are {} ahead of its clock; correct the wrong clock (run \
                 `flaredb advance-clock` if store {}'s was right)",
                held.origin,
                age(held.held_ms),
                age(held.ahead_ms),
                held.origin
            ),
        ));
    }
    let objective_ms = lag::objective_ms(row);
    if objective_ms > 0 && replica.lag_ms > objective_ms {
        found.push((
            Kind::Lags,
            format!(
                "store {store} is {} behind in namespace {name} ({} writes), and max_lag is {}: \
                 it catches up automatically once reachable; check its process, network and disk \
                 latency",
                age(replica.lag_ms),
                replica.lag_writes.unwrap_or(0),
                age(objective_ms)
            ),
        ));
    }
    found
}

/// Reports the entries now in the conflict logs. All replicas eventually list the same entries.
pub(super) fn conflict_findings(answer: &ClusterStatusResponse) -> Findings {
    let mut found = Findings::new();
    for row in answer.namespaces.iter().filter(|row| !row.deleted) {
        let listed = total(answer, row.id, |it| it.conflicts);
        let statuses = answer
            .stores
            .iter()
            .filter_map(|it| Some((crate::view::name(it).0, it.status.as_ref()?)));
        let dropped = row.unacknowledged(&row.dropped_by_replica(statuses));
        if listed == 0 && dropped == 0 {
            continue;
        }
        let lost = match listed {
            1 => "1 write that lost to a concurrent one or was".to_owned(),
            _ => format!("{listed} writes that lost to concurrent ones or were"),
        };
        let pushed_out = match dropped {
            0 => String::new(),
            _ => format!(
                ", and {dropped} more were evicted from its log and cannot be restored (raise conflict_log, and acknowledge this with `flaredb conflicts {} dismiss --dropped`)",
                row.name
            ),
        };
        found.push((
            Kind::Conflicts,
            format!(
                "namespace {0} lists {lost} \
                 quarantined by a switch or a removal{pushed_out}: use `flaredb conflicts {0}` to list or \
                 restore them",
                row.name
            ),
        ));
    }
    found
}
