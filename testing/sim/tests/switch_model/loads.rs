//! Two loads replace a strong namespace of two shards, while clients write through stores that lag by any amount.
//!
//! [`MetaState::change_load`] and [`restore`] decide. A publisher may be a deposed leader, so its steps can arrive after its load has
//! ended. An eventual target is sealed first, which the switch model covers.

use super::rules::{Rule, Rules};
use super::{ModelState, caught, holds};
use rdb_proto::raft::change_load::{Begin, Change, Publish};
use rdb_proto::raft::load::Phase;
use rdb_proto::raft::{
    BootstrapConfig, ChangeLoad, CloseNamespace, Counters, CreateNamespaceCommand, Load, Member,
    NamespaceRow, RegionDescriptor,
};
use rdb_region::apply::restore;
use rdb_region::meta::MetaState;
use rdb_region::state::{NamespaceState, RegionState};
use rdb_types::{Epoch, Mode, NamespaceId};
use stateright::{Model, Property};
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

const NAME: &str = "app";
const LOADS: u64 = 2;
const MAX_WRITES: u8 = 2;

/// Every version of the tables. The commands of the state identify them.
#[derive(Clone)]
struct Versions(Vec<Arc<MetaState>>);

impl PartialEq for Versions {
    fn eq(&self, _: &Versions) -> bool {
        true
    }
}

impl Hash for Versions {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Debug for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.len())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
struct Shard {
    generation: u32,
    epoch: u64,
    has_writes: bool,
}

/// A namespace's id, and the number of a shard.
type ShardId = (u32, usize);

#[derive(Clone, Debug, PartialEq, Hash)]
struct State {
    commands: Vec<Action>,
    versions: Versions,
    shards: BTreeMap<ShardId, Shard>,
    /// By load and shard: what the target replied to its closing.
    replies: BTreeMap<(u64, usize), Shard>,
    /// A write that its region has admitted in this epoch, and not yet applied.
    in_flight: Option<(ShardId, u64)>,
    writes: u8,
    /// The namespace and the epoch of the last acknowledged write.
    last_write: Option<(u32, u64)>,
    wrote_to_old: bool,
    went_back: bool,
}

impl ModelState for State {
    fn trace_line(&self) -> String {
        format!("{self:?}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Action {
    Begin(u64),
    StartPublishing(u64),
    Close(u64, usize),
    Publish(u64, u64, bool),
    Fail(u64),
    Route { version: usize, shard: usize },
    Apply,
}

impl State {
    fn latest(&self) -> &MetaState {
        self.versions.0.last().unwrap()
    }

    fn shard(&self, id: ShardId) -> Shard {
        self.shards.get(&id).copied().unwrap_or(Shard { epoch: 1, ..Shard::default() })
    }

    fn real(&self, id: ShardId) -> NamespaceState {
        let Shard { generation, epoch, .. } = self.shard(id);
        NamespaceState { generation, epoch: Epoch(epoch), ..NamespaceState::new(Mode::Strong) }
    }

    fn close(&mut self, row: &NamespaceRow, shard: usize, epoch: u64) -> Shard {
        let (id, mut region) = ((row.id, shard), RegionState::empty(RegionDescriptor::default()));
        region.namespaces.insert(NamespaceId(row.id), self.real(id));
        let min = Some(Counters { epoch, ..Counters::default() });
        let command = CloseNamespace {
            namespace_id: row.id,
            generation: row.generation + 1,
            min,
            load_id: 0,
        };
        restore::close(&mut region, &command).unwrap();
        let closed = &region.namespaces[&NamespaceId(row.id)];
        let closed =
            Shard { generation: closed.generation, epoch: closed.epoch.0, ..self.shard(id) };
        self.shards.insert(id, closed);
        closed
    }

    /// The tables from which a load's publisher works.
    fn publishing(&self, id: u64) -> Option<Arc<MetaState>> {
        let is_due = |it: &&Arc<MetaState>| {
            it.load_of(NAME, id).is_ok_and(|it| it.phase() == Phase::Publishing)
        };
        self.versions.0.iter().find(is_due).cloned()
    }

    fn commit(&mut self, action: Action, id: u64, change: Change) {
        let (mut tables, command) = (
            self.latest().clone(),
            ChangeLoad { target: NAME.to_owned(), id, change: Some(change) },
        );
        if tables.change_load(&command).is_ok_and(|rows| !rows.is_empty()) {
            self.commands.push(action);
            self.versions.0.push(Arc::new(tables));
        }
    }
}

struct Loads(Rules);

impl Model for Loads {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut tables = MetaState::default();
        tables.init_cluster(&BootstrapConfig {
            members: vec![Member { store_id: 1, ..Member::default() }],
            regions: [1, 2].map(|id| RegionDescriptor { id, ..RegionDescriptor::default() }).into(),
            wire_version: rdb_proto::WIRE_VERSION,
            ..Default::default()
        });
        let mode = rdb_proto::kv::Mode::Strong.into();
        tables
            .create_namespace(&CreateNamespaceCommand {
                name: NAME.to_owned(),
                mode,
                ..Default::default()
            })
            .unwrap();
        vec![State {
            commands: Vec::new(),
            versions: Versions(vec![Arc::new(tables)]),
            shards: BTreeMap::new(),
            replies: BTreeMap::new(),
            in_flight: None,
            writes: 0,
            last_write: None,
            wrote_to_old: false,
            went_back: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let Loads(rules) = self;
        for id in 1..=LOADS {
            actions.extend([Action::Begin(id), Action::StartPublishing(id), Action::Fail(id)]);
            if state.publishing(id).is_none() {
                continue;
            }
            actions.extend((0..2).map(|shard| Action::Close(id, shard)));
            let replies =
                Vec::from_iter((0..2).filter_map(|shard| state.replies.get(&(id, shard))));
            if replies.len() > usize::from(rules.keep(Rule::PublishAfterClosing)) {
                let epochs = replies
                    .iter()
                    .map(|it| it.epoch)
                    .filter(|_| rules.keep(Rule::EpochAboveTarget));
                let keeps_old =
                    replies.iter().any(|it| it.has_writes) && rules.keep(Rule::EmptyWhenClosed);
                actions.push(Action::Publish(id, epochs.max().unwrap_or(0) + 1, keeps_old));
            }
        }
        if state.in_flight.is_some() {
            actions.push(Action::Apply);
        } else if state.writes < MAX_WRITES {
            let versions = 0..state.versions.0.len();
            actions.extend(
                versions
                    .flat_map(|version| (0..2).map(move |shard| Action::Route { version, shard })),
            );
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Begin(id) => {
                let load = Load { target: NAME.to_owned(), id, replace: true, ..Load::default() };
                next.commit(
                    action,
                    id,
                    Change::Begin(Begin { load: Some(load), ..Begin::default() }),
                );
            }
            Action::StartPublishing(id) => {
                next.commit(action, id, Change::StartPublishing(format!("kept{id}")))
            }
            Action::Fail(id) => next.commit(action, id, Change::Fail(String::new())),
            Action::Close(id, shard) => {
                let reply = next.close(state.publishing(id)?.namespace(NAME)?, shard, 0);
                next.replies.insert((id, shard), reply);
            }
            Action::Publish(id, epoch, keeps_old) => {
                let tables = state.publishing(id)?;
                let hidden = tables.row(NamespaceId(tables.load_of(NAME, id).ok()?.hidden_id))?;
                for shard in 0..2 {
                    next.close(hidden, shard, epoch);
                }
                next.commit(action, id, Change::Publish(Publish { epoch, keeps_old }));
            }
            Action::Route { version, shard } => {
                let row = state.versions.0[version].namespace(NAME)?;
                let id = (row.id, shard);
                restore::check_row(&state.real(id), row).ok()?;
                (next.in_flight, next.writes) =
                    (Some((id, state.shard(id).epoch)), state.writes + 1);
            }
            Action::Apply => {
                let (id, epoch) = next.in_flight.take()?;
                if epoch == state.shard(id).epoch || !self.0.keep(Rule::EpochOfWrites) {
                    next.shards.insert(id, Shard { has_writes: true, ..state.shard(id) });
                    next.wrote_to_old |= state.latest().namespace(NAME)?.id != id.0;
                    next.went_back |=
                        state.last_write.is_some_and(|last| last.0 != id.0 && last.1 >= epoch);
                    next.last_write = Some((id.0, epoch));
                }
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a write goes to the namespace that has the name", |_, it: &State| {
                !it.wrote_to_old
            }),
            Property::always("a later namespace has higher epochs", |_, it: &State| !it.went_back),
            Property::always("no write is deleted", |_, it: &State| {
                let is_live = |id| it.latest().row(NamespaceId(id)).is_some_and(|row| !row.deleted);
                it.shards.iter().all(|(id, shard)| !shard.has_writes || is_live(id.0))
            }),
            Property::always(
                "a namespace is closed only while a load is published",
                |_, it: &State| {
                    let mut rows = it.latest().namespaces.values().filter(|row| !row.deleted);
                    let is_open = |row: &NamespaceRow| {
                        (0..2)
                            .all(|shard| restore::check_row(&it.real((row.id, shard)), row).is_ok())
                    };
                    rows.all(|row| is_open(row) || it.latest().is_publishing(row.id))
                },
            ),
            Property::sometimes("both loads keep their targets", |_, it: &State| {
                ["kept1", "kept2"].iter().all(|name| it.latest().namespace(name).is_some())
            }),
        ]
    }
}

#[test]
fn a_load_replaces_a_namespace_without_losing_a_write() {
    holds(Loads(Rules::default()));
    for rule in [
        Rule::PublishAfterClosing,
        Rule::EmptyWhenClosed,
        Rule::EpochAboveTarget,
        Rule::EpochOfWrites,
    ] {
        caught(rule, Loads(Rules::without(rule)));
    }
}
