//! Actions of the GC model, and its interface to the model checker.

use super::properties::{self, Reach};
use super::world::{Budget, Node, ReceivedReport, Replica, World, Write};
use crate::switch_model::log::{Entry, Log, Role, voters};
use crate::switch_model::rules::{Rule, Rules};
use crate::switch_model::world::{LOG, NAMESPACE, REPLICAS, Set, Vector, store};
use rdb_proto::convert::vector_to_wire;
use rdb_proto::raft::switch_step::Step;
use rdb_proto::raft::{AbortSeal, BeginSeal, Seal, SetEventual, SwitchStep};
use rdb_region::members::stores_to_wire;
use rdb_region::switching::Members;
use rdb_types::{Digest, Mode};
use stateright::{Model, Property};

/// A state transition. Numbers identify replicas and index the lists of [`World`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Put(u8),
    Delete(u8),
    /// Replicates entries of an origin log from one replica to another.
    Pass {
        from: u8,
        to: u8,
        origin: u8,
    },
    /// A replica receives another's report. It may act on it at any later time.
    Report {
        from: u8,
        to: u8,
    },
    /// A replica garbage-collects its tombstone.
    CollectGarbage(u8),
    /// An anti-entropy sync: a replica merges another's current data.
    Copy {
        from: u8,
        to: u8,
    },
    /// The network captures a replica's data for delayed delivery.
    Keep(u8),
    /// Delayed data arrives, as a range repair or as a snapshot of the region.
    Arrive {
        late: usize,
        at: u8,
    },
    /// Merges data that has arrived, if arrival and merge are separate steps.
    Merge(u8),
    /// A waiting replica installs a snapshot of the region.
    SnapshotResync {
        from: u8,
        to: u8,
    },
    Apply(u8),
    Sync(u8),
    /// A process crashes, loses its unsynced state and restarts.
    Crash(u8),
    /// The remaining store is added as a member.
    Join,
    /// A seal begins and is aborted.
    GiveUp,
    /// A seal ends the eventual period, excluding the stores in `without`, and a new period begins. The replicas in
    /// `swept` drop their tombstone in between.
    Turn {
        without: Set,
        swept: Set,
    },
}

/// The GC model for one key, with its bounds and enabled rules.
#[derive(Clone, Debug)]
pub struct GcModel {
    pub rules: Rules,
    /// The initial members.
    pub founders: Members,
    /// The stores that a seal may exclude.
    pub may_be_missing: Set,
    pub left: Budget,
    /// The replicas at which clients delete. `writers` are those at which they put.
    pub deleters: Vec<u8>,
    pub writers: Vec<u8>,
    /// The conditions that must be reachable.
    pub reach: Vec<Reach>,
}

impl GcModel {
    pub fn new(left: Budget) -> GcModel {
        GcModel {
            rules: Rules::default(),
            founders: voters(0..REPLICAS),
            may_be_missing: Set::default(),
            left,
            deleters: (0..REPLICAS).collect(),
            writers: (0..REPLICAS).collect(),
            reach: Vec::new(),
        }
    }

    /// The actions that involve only one replica.
    fn at_replica(&self, world: &World, me: u8, actions: &mut Vec<Action>) {
        let (node, mine, left) = (world.node(me), world.written(me), &world.left);
        let open = world.open(me);
        if open && left.puts > 0 && self.writers.contains(&me) {
            actions.push(Action::Put(me));
        }
        if open && left.deletions > 0 && self.deleters.contains(&me) {
            actions.push(Action::Delete(me));
        }
        if open && world.may_collect(self.rules, me) {
            actions.push(Action::CollectGarbage(me));
        }
        if left.late > 0 && open && !world.late.contains(world.leaves(self.rules, me)) {
            actions.push(Action::Keep(me));
        }
        if node.arrived.is_some() {
            actions.push(Action::Merge(me));
        }
        if !mine.waits() && mine.applied < world.log.end() {
            actions.push(Action::Apply(me));
        }
        if left.crashes > 0 && node.durable != *mine {
            actions.push(Action::Sync(me));
        }
        if left.crashes > 0 && (node.durable != *mine || node.received != [None; 3]) {
            actions.push(Action::Crash(me));
        }
    }

    fn between(&self, world: &World, from: u8, to: u8, actions: &mut Vec<Action>) {
        let rules = self.rules;
        for origin in 0..REPLICAS {
            if world.passes(rules, from, to, origin) {
                actions.push(Action::Pass { from, to, origin });
            }
        }
        // A report matters only if it covers a deletion.
        let covers = |vector: Vector| {
            let mut writes = world.writes.iter();
            writes.any(|write| write.deletion && write.within(vector))
        };
        let report = world.report(rules, from);
        let knows = &world.node(to).received[usize::from(from)];
        if !world.written(to).waits()
            && report.is_some_and(|report| covers(report.vector))
            && report != *knows
        {
            actions.push(Action::Report { from, to });
        }
        let source_state = world.leaves(rules, from);
        if world.open(from) {
            if !world.written(to).vector.covers(source_state.vector)
                && world.may_merge(rules, to, source_state)
            {
                actions.push(Action::Copy { from, to });
            }
            if world.may_take(rules, to, source_state) {
                actions.push(Action::SnapshotResync { from, to });
            }
        }
    }

    fn by_log(&self, world: &World, actions: &mut Vec<Action>) {
        let left = &world.left;
        if left.joins > 0 {
            actions.push(Action::Join);
        }
        if left.aborts > 0 {
            actions.push(Action::GiveUp);
        }
        if left.turns == 0 {
            return;
        }
        let one = (0..REPLICAS).map(Set::one);
        let one = one.filter(|who| self.may_be_missing.with(*who) == self.may_be_missing);
        for without in one.chain([Set::default()]) {
            if !world.can_seal(without) {
                continue;
            }
            let turn = |swept| Action::Turn { without, swept };
            let dead = (0..REPLICAS).filter(|who| {
                let current = world.written(*who).current;
                !without.has(*who) && current.is_some_and(|write| write.deletion)
            });
            let dead = dead.map(Set::one).fold(Set::default(), Set::with);
            let all = (0..1 << REPLICAS).map(Set);
            let swept = all.filter(|swept| swept.without(dead).is_empty());
            actions.extend(swept.map(turn));
        }
    }
}

impl Model for GcModel {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let first = Write { time: 0, origin: LOG, sequence: 0, timestamp: 0, deletion: false };
        let mut nodes = [Node::default(); REPLICAS as usize];
        for (me, node) in (0..REPLICAS).zip(&mut nodes) {
            // Replicas that start from the log hold the value written in the strong period.
            let founds = self.founders.all.contains(&store(me));
            node.written.blank = !founds && self.rules.keep(Rule::JoinerStartsFromSnapshot);
            if !node.written.blank {
                node.written.current = Some(first);
            }
            node.durable = node.written;
        }
        vec![World {
            log: Log::new(Mode::Eventual, self.founders.clone()),
            writes: vec![first],
            nodes,
            late: Vec::new(),
            left: self.left,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        self.by_log(world, actions);
        for me in 0..REPLICAS {
            self.at_replica(world, me, actions);
            for other in (0..REPLICAS).filter(|other| *other != me) {
                self.between(world, other, me, actions);
            }
            for (late, source_state) in world.late.iter().enumerate() {
                if world.may_take(self.rules, me, source_state)
                    || world.may_merge(self.rules, me, source_state)
                {
                    actions.push(Action::Arrive { late, at: me });
                }
            }
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        self.act(&mut world, action);
        self.normalize(&mut world);
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<GcModel>> {
        let reach = self.reach.iter().map(|reach| reach.property());
        properties::all().into_iter().chain(reach).collect()
    }
}

impl GcModel {
    /// Clears state that no longer matters, so that equivalent states compare equal.
    fn normalize(&self, world: &mut World) {
        if world.left.crashes == 0 {
            // With no crashes left, a delayed sync is equivalent to a delayed message.
            for node in &mut world.nodes {
                node.durable = Replica { stuck: false, ..node.written };
            }
        }
        for me in 0..REPLICAS {
            let mine = *world.written(me);
            let (durable, epoch) = (world.node(me).durable.applied, world.epoch(&mine));
            let mut deletions = world.writes.iter().filter(|write| write.deletion);
            // Reports matter only for collecting the tombstone, so drop them once it is gone.
            let over = world.left.deletions == 0
                && mine.current.is_none_or(|write| !write.deletion)
                && deletions.all(|write| write.within(mine.vector));
            for received in &mut world.node_mut(me).received {
                let late = |received: &ReceivedReport| received.epoch < epoch;
                if over || received.as_ref().is_some_and(late) {
                    *received = None;
                }
                if let Some(received) = received
                    && received.applied <= durable
                {
                    received.applied = 0;
                }
            }
        }
    }

    fn act(&self, world: &mut World, action: Action) {
        let rules = self.rules;
        match action {
            Action::Put(me) => {
                world.left.puts -= 1;
                world.write(rules, me, false);
            }
            Action::Delete(me) => {
                world.left.deletions -= 1;
                world.write(rules, me, true);
            }
            Action::Pass { from, to, origin } => world.pass(rules, from, to, origin),
            Action::Report { from, to } => {
                let report = world.report(rules, from);
                world.node_mut(to).received[usize::from(from)] = report;
            }
            Action::CollectGarbage(me) => world.collect_garbage(self.rules, me),
            Action::Copy { from, to } => {
                let source_state = *world.leaves(rules, from);
                world.merge_sync(to, &source_state);
            }
            Action::Keep(me) => {
                world.left.late -= 1;
                let source_state = *world.leaves(rules, me);
                world.late.push(source_state);
            }
            Action::Arrive { late, at } => {
                let source_state = world.late[late];
                if world.may_take(rules, at, &source_state) {
                    world.install_snapshot_from(rules, at, &source_state);
                } else if rules.keep(Rule::WatermarkCheckedAtMerge) {
                    world.merge_sync(at, &source_state);
                } else {
                    world.node_mut(at).arrived = Some(source_state);
                }
            }
            Action::Merge(me) => {
                if let Some(source_state) = world.node_mut(me).arrived.take() {
                    world.merge_sync(me, &source_state);
                }
            }
            Action::SnapshotResync { from, to } => {
                let source_state = *world.leaves(rules, from);
                world.install_snapshot_from(rules, to, &source_state);
            }
            Action::Apply(me) => world.apply(me),
            Action::Sync(me) => world.sync(rules, me),
            Action::Crash(me) => {
                world.left.crashes -= 1;
                let node = world.node_mut(me);
                *node = Node { written: node.durable, durable: node.durable, ..Node::default() };
            }
            Action::Join => {
                world.left.joins -= 1;
                let new = (0..REPLICAS).find(|who| !self.founders.all.contains(&store(*who)));
                let role = Role::Learner;
                if let Some(replica) = new {
                    world.log.append(Entry::Member { replica, role }, rules);
                }
            }
            Action::GiveUp => {
                world.left.aborts -= 1;
                self.step(world, Step::BeginSeal(BeginSeal::default()));
                self.step(world, Step::AbortSeal(AbortSeal::default()));
            }
            Action::Turn { without, swept } => self.turn(world, without, swept),
        }
    }

    fn step(&self, world: &mut World, step: Step) {
        let step = SwitchStep {
            namespace_id: NAMESPACE.0,
            attempt: 0,
            expected_epoch: world.log.last().state.epoch.0,
            step: Some(step),
        };
        world.log.append(Entry::step(&step), self.rules);
        assert!(world.log.last().change.is_some(), "the step must take effect");
    }

    /// The switch model covers the seal protocol. Here all participants already hold the fence, and advance together.
    fn turn(&self, world: &mut World, without: Set, swept: Set) {
        world.left.turns -= 1;
        let missing = (0..REPLICAS).filter(|who| without.has(*who)).map(store);
        let missing = stores_to_wire(&missing.collect());
        self.step(world, Step::BeginSeal(BeginSeal { accept_missing: missing }));
        let sealing = world.log.last().state.sealing.clone().unwrap();
        let takes_part = |who: &u8| sealing.participants.contains(&store(*who));
        let participants: Vec<u8> = (0..REPLICAS).filter(takes_part).collect();
        let fence = world.written(participants[0]).vector.to_real();
        let seal = Seal {
            fence: vector_to_wire(&fence),
            digest: Digest::default().to_bytes().to_vec().into(),
            participants: stores_to_wire(&sealing.participants),
            ..Seal::default()
        };
        self.step(world, Step::Seal(seal));
        self.step(world, Step::SetEventual(SetEventual::default()));
        for me in participants {
            if swept.has(me) {
                world.node_mut(me).written.current = None;
            }
            while world.written(me).applied < world.log.end() {
                world.apply(me);
            }
            world.sync(self.rules, me);
        }
    }
}
