//! The map of regions, and the stores that follow it, in the switch model.
//!
//! Production code changes the map ([`MetaState::change_placement`]) and chooses each store's step ([`replicas::next`]).
//! Each store applies the map's versions at its own pace, and a crash takes it back to the last one that it synced.
//!
//! The model follows one namespace. After a split, the log is therefore the child's, and a replica that has not applied
//! the split is still the parent's. It may replicate with the child's, which production code refuses.

use super::log::Entry;
use super::membership::Request;
use super::model::{Action, SwitchModel};
use super::rules::Rule;
use super::world::{Proposal, Replica, STORES, Set, World, small, store};
use prost::Message;
use rdb_proto::raft::change_placement::{Change, FinishSplit, Removal, SetVoters};
use rdb_proto::raft::{
    BootstrapConfig, ChangePlacement, CreateNamespaceCommand, Member, MemberState,
    RegionDescriptor, RegionPlan, ReplicaRow, Split,
};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::MetaState;
use rdb_region::placement::{Role, member};
use rdb_region::replicas::{self, Held, Step};
use rdb_types::RegionId;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

const NAME: &str = "moved";
const PARENT: RegionId = RegionId(3);
const CHILD: RegionId = RegionId(4);

/// A store's record of its replica, with the version of the map from which it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Record {
    #[default]
    None,
    Live(u8),
    Deleted(u8),
}

/// Every version of the map, and every command that changed it.
#[derive(Clone, Debug)]
pub struct Map {
    versions: Arc<Vec<Arc<MetaState>>>,
    commands: Arc<Vec<Change>>,
    hash: u64,
}

impl PartialEq for Map {
    fn eq(&self, other: &Map) -> bool {
        self.hash == other.hash
    }
}

impl Hash for Map {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

fn id(replica: u8) -> u32 {
    store(replica).get().into()
}

/// The namespace's region in one version of the map.
pub fn plan(tables: &MetaState) -> &RegionPlan {
    &tables.plans[&RegionId(tables.namespace(NAME).unwrap().region_id)]
}

impl Map {
    /// A cluster whose first `replicas` stores hold the namespace.
    pub fn new(replicas: usize) -> Map {
        let region = |id| RegionDescriptor { id, ..RegionDescriptor::default() };
        let member = |me| Member { store_id: store(me).get().into(), ..Member::default() };
        let mut tables = MetaState::default();
        tables.init_cluster(&BootstrapConfig {
            members: (0..STORES).map(member).collect(),
            regions: vec![region(1), region(2)],
            wire_version: rdb_proto::WIRE_VERSION,
            ..Default::default()
        });
        // The model has one namespace, which takes the first id.
        (tables.namespaces, tables.by_name) = Default::default();
        tables.cluster.as_mut().unwrap().next_namespace_id = 1;
        let replicas = Some(small(replicas).into());
        let create =
            CreateNamespaceCommand { name: NAME.to_owned(), replicas, ..Default::default() };
        tables.create_namespace(&create).unwrap();
        assert_eq!(plan(&tables).id, PARENT.0);
        // The model starts once the region is founded.
        tables.plans.values_mut().for_each(|plan| plan.founders.clear());
        Map { versions: Arc::new(vec![Arc::new(tables)]), commands: Arc::default(), hash: 0 }
    }

    pub fn latest(&self) -> &MetaState {
        self.versions.last().unwrap()
    }

    fn at(&self, version: u8) -> &MetaState {
        &self.versions[usize::from(version)]
    }

    fn push(&mut self, tables: MetaState, cause: &[u8]) {
        let mut hasher = DefaultHasher::new();
        (self.hash, cause).hash(&mut hasher);
        self.hash = hasher.finish();
        Arc::make_mut(&mut self.versions).push(Arc::new(tables));
    }

    /// Commits a command. Returns whether it changed the map.
    fn commit(&mut self, change: Change) -> bool {
        let (mut tables, command) =
            (self.latest().clone(), ChangePlacement { change: Some(change.clone()) });
        let is_changed = tables.change_placement(&command).is_ok_and(|rows| !rows.is_empty());
        if is_changed {
            self.push(tables, &command.encode_to_vec());
            Arc::make_mut(&mut self.commands).push(change);
        }
        is_changed
    }

    /// Carries out an operator's request. Returns `false` if the map refuses it for now.
    pub fn request(&mut self, request: Request) -> bool {
        let (mut tables, plan) = (self.latest().clone(), plan(self.latest()).clone());
        match request {
            Request::Voters(voters) => self.commit(Change::SetVoters(SetVoters {
                region_id: plan.id,
                generation: plan.generation,
                voters: voters.items().map(id).collect(),
                pin: 0,
            })),
            Request::Dedicate => self.commit(Change::Dedicate(tables.namespace(NAME).unwrap().id)),
            Request::Remove { replica, missing } => {
                let row = tables.stores.get_mut(&store(replica)).unwrap();
                row.set_state(MemberState::Leaving);
                row.accept_missing.extend(missing.items().map(id));
                self.push(tables, &[replica]);
                true
            }
            Request::Join { .. } => unreachable!("every store is a member from the start"),
        }
    }

    /// Commits an earlier command again, as if a copy had been delayed.
    pub fn repeat(&mut self, model: &SwitchModel, at: usize) -> bool {
        let mut change = self.commands[at].clone();
        if let Change::RecordRemoval(removal) | Change::RecordDeletion(removal) = &mut change
            && !model.rules.keep(Rule::CommandsNameReplica)
        {
            let mut entries = plan(self.latest()).members.iter();
            removal.replica_id =
                entries.find(|it| it.store_id == removal.store_id).map_or(0, |it| it.id);
        }
        self.commit(change)
    }

    /// Records that a store is no longer in the Raft group, whose log ends at `index`.
    pub fn record_removal(&mut self, replica: u8, index: u8) {
        let plan = plan(self.latest());
        let replica_id = member(plan, store(replica)).unwrap().id;
        let removal =
            Removal { region_id: plan.id, store_id: id(replica), replica_id, index: index.into() };
        self.commit(Change::RecordRemoval(removal));
    }
}

impl World {
    pub fn map_mut(&mut self) -> &mut Map {
        self.map.as_mut().unwrap()
    }

    /// Whether the next version of the map changes anything for a store.
    pub fn is_news(&self, me: u8) -> bool {
        let (map, version) = (self.map.as_ref().unwrap(), self.written(me).map);
        let [now, next] = [version, version + 1].map(|it| plan(map.at(it)));
        (now.id, member(now, store(me))) != (next.id, member(next, store(me)))
    }

    /// Whether a log index is the child's.
    fn is_split_at(&self, index: u8) -> bool {
        self.log.at(index).split.is_some()
    }

    /// Whether the leader has a split to commit or to record. It takes no other step meanwhile.
    pub fn is_split_due(&self) -> bool {
        self.map
            .as_ref()
            .is_some_and(|map| map.latest().plans.get(&CHILD).is_some_and(|it| it.is_splitting))
    }

    /// The leader's next step of a split.
    pub fn split(&mut self) {
        let Some(index) = self.log.last().split else {
            return self.proposals.push(Proposal { entry: Entry::Split, awaited: false });
        };
        let position = self.log.at(index);
        let (members, retired) = (&position.members, position.retired);
        let split = Split {
            shard: None,
            namespace_id: self.map.as_ref().unwrap().latest().namespace(NAME).unwrap().id,
            child_id: CHILD.0,
            index: index.into(),
            voters: stores_to_wire(&members.voters),
            learners: stores_to_wire(&(&members.all - &members.voters)),
            retired: retired.items().filter(|me| self.named(*me, index)).map(id).collect(),
        };
        self.map_mut().commit(Change::FinishSplit(FinishSplit { split: Some(split) }));
    }

    /// Whether a store takes a snapshot of the namespace's region at a log index. Raft messages create no replica.
    pub fn accepts_snapshot(&self, model: &SwitchModel, me: u8, index: u8) -> bool {
        let (Some(map), mine) = (&self.map, self.written(me)) else { return true };
        if !mine.blank {
            return self.is_split_at(index) == (mine.is_heir || self.is_split_at(mine.applied));
        }
        let Record::Live(version) = mine.record else { return false };
        let plan = plan(map.at(version));
        let is_recent =
            u64::from(index) >= plan.min_index || !model.rules.keep(Rule::SnapshotAfterRemoval);
        is_recent && self.is_split_at(index) == (plan.id == CHILD.0)
    }

    /// Whether a store has a replica of the parent that has not learned of the split, or is fetching one.
    fn awaits_split(&self, me: u8) -> bool {
        match (self.written(me), &self.map) {
            (Replica { blank: true, record: Record::Live(version), .. }, Some(map)) => {
                plan(map.at(*version)).id == PARENT.0
            }
            (mine, _) => !mine.blank && !mine.is_heir && !self.is_split_at(mine.applied),
        }
    }

    /// A store learns of the split from a snapshot of the parent.
    pub fn miss_split(&mut self, model: &SwitchModel, me: u8) {
        let node = self.node_mut(me);
        match node.written.blank {
            true => node.written.record = Record::None,
            false if model.rules.keep(Rule::HeirKeepsRows) => node.written.is_heir = true,
            false => node.written = node.written.erased(Record::None),
        }
        node.sync();
    }

    fn store_step(&self, model: &SwitchModel, me: u8) -> Option<Step> {
        let (map, mine) = (self.map.as_ref()?, self.written(me));
        let tables = map.at(mine.map);
        let region = RegionId(plan(tables).id);
        let awaits_parent = region == CHILD && self.awaits_split(me);
        if region == PARENT && !mine.blank && !self.awaits_split(me) {
            return None;
        }
        let row = match mine.record {
            Record::Live(version) | Record::Deleted(version) if !awaits_parent => {
                let (plan, is_deleted) =
                    (plan(map.at(version)), mine.record == Record::Deleted(version));
                let row = ReplicaRow { is_deleted, ..replicas::planned(plan, None) };
                (plan.id == region.0).then_some(row)
            }
            _ => None,
        };
        let held = Held {
            row: row.as_ref(),
            has_data: !mine.blank && !awaits_parent,
            awaits_parent: awaits_parent && model.rules.keep(Rule::ChildAwaitsParent),
        };
        let is_leaving = tables.role(region, store(me)) == Some(Role::Leaving);
        match replicas::next(tables, store(me), region, held)? {
            Step::Run if is_leaving && !model.rules.keep(Rule::DeleteAfterRemoval) => {
                Some(Step::Delete)
            }
            Step::Run => None,
            Step::Fetch if row.is_some_and(|row| !row.is_deleted) => None,
            step => Some(step),
        }
    }

    pub fn take_store_step(&mut self, model: &SwitchModel, me: u8) {
        let (step, version) = (self.store_step(model, me), self.written(me).map);
        let region_id = plan(self.map_mut().at(version)).id;
        let mine = &mut self.node_mut(me).written;
        match step.unwrap() {
            Step::Fetch => mine.record = Record::Live(version),
            Step::Delete => *mine = mine.erased(Record::Deleted(version)),
            Step::RecordDeletion(replica_id) => {
                let deletion = Removal { region_id, store_id: id(me), replica_id, index: 0 };
                self.map_mut().commit(Change::RecordDeletion(deletion));
                if !model.rules.keep(Rule::SyncBeforeDeletion) {
                    return;
                }
            }
            step @ (Step::Run | Step::Found) => {
                unreachable!("{step:?}: the founders run from the start")
            }
        }
        self.node_mut(me).sync();
    }

    pub fn placement_actions(&self, model: &SwitchModel, actions: &mut Vec<Action>) {
        let Some(map) = &self.map else { return };
        for me in 0..STORES {
            if usize::from(self.written(me).map) + 1 < map.versions.len() {
                actions.push(Action::LearnMap(me));
            }
            actions.extend(self.store_step(model, me).map(|_| Action::StoreStep(me)));
            let is_member = self.log.last().split.is_some_and(|index| self.named(me, index));
            if is_member && self.awaits_split(me) && !model.prompt.has(me) {
                actions.push(Action::MissSplit(me));
            }
        }
        if self.left.late > 0 {
            actions.extend((0..map.commands.len()).map(Action::Repeat));
            let is_delayable =
                |at: &usize| matches!(self.proposals[*at].entry, Entry::If { is_late: false, .. });
            actions.extend((0..self.proposals.len()).filter(is_delayable).map(Action::Delay));
        }
    }

    /// The stores that shall vote.
    pub fn planned_voters(&self) -> Set {
        let voters = self.map.as_ref().map(|map| rdb_region::placement::voters(plan(map.latest())));
        Set::of_stores(&voters.unwrap_or_default())
    }

    /// Whether the namespace's region has exactly its planned voters, and no other store holds it.
    pub fn is_placed(&self, model: &SwitchModel) -> bool {
        let (members, voters) = (&self.log.last().members, self.planned_voters());
        usize::from(self.requested) == model.requests.len()
            && !self.is_split_due()
            && [&members.voters, &members.all].iter().all(|it| Set::of_stores(it) == voters)
            && (0..STORES).all(|me| voters.has(me) != self.written(me).waits())
            && self.map.iter().all(|map| plan(map.latest()).members.len() == voters.items().count())
    }
}
