//! Actions of the switch model, and its interface to the model checker.

use super::log::{Entry, Log, voters};
use super::membership::Request;
use super::placement::{Map, Record};
use super::properties::{self, Reach};
use super::rules::{Rule, Rules};
use super::world::{
    Budget, Call, Late, Node, REPLICAS, STORES, Set, USELESS_SNAPSHOT, World, store,
};
use rdb_region::switching::Members;
use rdb_server::peer::desired_state::DesiredMode;
use rdb_types::Mode;
use stateright::{Model, Property};

/// A state transition. Numbers identify replicas and index the lists of [`World`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// The desired mode in the meta region changes.
    DesiredMode,
    Elect(u8),
    /// A client's write at an eventual replica is acknowledged.
    Write(u8),
    /// A client makes a strong write.
    Put,
    /// The store table records the next membership request.
    Request,
    /// The leader takes its next membership step. It finds that the replicas in the set have caught up.
    ChangeMembers(Set),
    /// A proposal is committed.
    Append(usize),
    /// The leader's proposal times out, but may still commit later.
    Unknown(usize),
    Apply(u8),
    /// A replica replies to a request.
    Answer(usize),
    /// A reply reaches the leader.
    Hear(usize),
    /// A request or its reply is lost.
    Lose(usize),
    /// The leader assumes a promise that was never made.
    Forge(usize),
    /// A seal times out.
    GiveUp,
    /// A replica replicates its writes to another, without delay.
    Pass {
        from: u8,
        to: u8,
    },
    /// The network delays a replica's replicated writes.
    KeepWrites(u8),
    /// The network delays a snapshot of the region.
    KeepSnapshot(u8),
    /// A delayed message arrives.
    Arrive {
        late: usize,
        at: u8,
    },
    /// A stuck or joining replica installs a snapshot.
    SnapshotResync {
        from: u8,
        to: u8,
    },
    /// A process crashes, loses its unsynced state and restarts.
    Crash(u8),
    /// A replica silently loses a record.
    Corrupt(u8),
    /// A store applies the next version of the map.
    LearnMap(u8),
    /// A store starts to fetch its replica, deletes it, or records that it has none.
    StoreStep(u8),
    /// A store learns of the split from a snapshot of the parent.
    MissSplit(u8),
    /// A delayed copy of a command reaches the map.
    Repeat(usize),
    /// The leader stops waiting for a membership step, which may still commit.
    Delay(usize),
}

/// The switch model, with its bounds and enabled rules.
#[derive(Clone, Debug)]
pub struct SwitchModel {
    pub rules: Rules,
    /// The initial members.
    pub founders: Members,
    /// Membership requests, in order. Without placement, the store table holds the first from the start.
    pub requests: Vec<Request>,
    /// Whether a map of regions decides the members. The founders must be the first stores.
    pub has_placement: bool,
    pub mode: Mode,
    /// The successive desired modes.
    pub desired_modes: Vec<DesiredMode>,
    pub left: Budget,
    /// The maximum length of the log.
    pub entries: u8,
    /// Clients write at these replicas.
    pub writers: Vec<u8>,
    /// These followers apply entries and reply before any other event, which removes most orderings. With
    /// placement they also follow the map and replicate among themselves at once, and never crash.
    pub prompt: Set,
    /// The conditions that must be reachable.
    pub reach: Vec<Reach>,
}

/// Maximum request rounds of one leader. Further rounds only repeat states.
const ROUNDS: u8 = 6;

impl SwitchModel {
    pub fn new(
        mode: Mode,
        desired_modes: Vec<DesiredMode>,
        left: Budget,
        entries: u8,
    ) -> SwitchModel {
        SwitchModel {
            rules: Rules::default(),
            founders: voters(0..REPLICAS),
            requests: Vec::new(),
            has_placement: false,
            mode,
            desired_modes,
            left,
            entries,
            writers: (0..REPLICAS).collect(),
            prompt: Set::default(),
            reach: Vec::new(),
        }
    }

    /// Whether this action of a prompt follower must come next. One without an effect would end the search early.
    fn is_urgent(&self, world: &World, action: Action) -> bool {
        let follower = match action {
            Action::LearnMap(me) if !world.is_news(me) => return true,
            Action::Apply(me) | Action::LearnMap(me) | Action::StoreStep(me) => me,
            Action::Pass { from, to } if self.has_placement && self.prompt.has(from) => to,
            Action::SnapshotResync { to, .. } if self.has_placement => to,
            Action::Answer(at) | Action::Hear(at) => world.calls[at].to,
            _ => return false,
        };
        self.prompt.has(follower) && self.next_state(world, action).is_some()
    }

    fn messages(&self, world: &World, actions: &mut Vec<Action>) {
        for (at, call) in world.calls.iter().enumerate() {
            let current = world.leader == Some(call.leader);
            match call.answer {
                None => {
                    if world.clone().answer(self.rules, call.to, call.question).is_some() {
                        actions.push(Action::Answer(at));
                    }
                    if world.forgeable(self, call) {
                        actions.push(Action::Forge(at));
                    }
                }
                Some(_) if current => actions.push(Action::Hear(at)),
                Some(_) => {}
            }
            if current && world.left.losses > 0 {
                actions.push(Action::Lose(at));
            }
        }
        for (at, late) in world.late.iter().enumerate() {
            actions.extend((0..STORES).filter_map(|to| {
                let arrives = match *late {
                    Late::Writes { from, epoch, vector, .. } => {
                        from != to
                            && world.accepts_replicated(self.rules, to, epoch)
                            && !world.written(to).vector.covers(vector)
                    }
                    Late::Snapshot { applied, .. } => {
                        applied > world.written(to).applied
                            && world.named(to, applied)
                            && world.accepts_snapshot(self, to, applied)
                    }
                };
                arrives.then_some(Action::Arrive { late: at, at: to })
            }));
        }
    }

    fn at_replica(&self, world: &World, me: u8, actions: &mut Vec<Action>) {
        let (mine, seen, left) = (world.written(me), world.seen(me), &world.left);
        let follows = world.leader != Some(me) && world.named(me, mine.applied);
        if mine.applied < world.log.end() && !mine.waits() && follows {
            actions.push(Action::Apply(me));
        }
        if left.writes > 0 && self.writers.contains(&me) && world.takes_writes(self.rules, me) {
            actions.push(Action::Write(me));
        }
        let may_crash = left.crashes > 0 && !(self.has_placement && self.prompt.has(me));
        if may_crash && (world.node(me).durable != *mine || world.leader == Some(me)) {
            actions.push(Action::Crash(me));
        }
        // A record lost after a promise is disk corruption, which is detected separately.
        if left.corruptions > 0 && seen.open() && !world.losable(me).is_empty() {
            actions.push(Action::Corrupt(me));
        }
        let may_lead = world.leader.is_none() || left.elections > 0;
        let votes = world.log.last().members.voters.contains(&store(me));
        let waits = mine.waits() && self.rules.keep(Rule::StuckReplicaCannotLead);
        if may_lead && votes && world.leader != Some(me) && !waits {
            actions.push(Action::Elect(me));
        }
        let passes = world.writes_to_replicate(me);
        for to in (0..STORES).filter(|to| *to != me) {
            let theirs = world.written(to);
            if let Some((epoch, vector, _)) = passes
                && seen.epoch == world.seen(to).epoch
                && world.accepts_replicated(self.rules, to, epoch)
                && !theirs.vector.covers(vector)
            {
                actions.push(Action::Pass { from: me, to });
            }
            let anybody = !self.rules.keep(Rule::SnapshotAfterSeal);
            let gives = world.named(to, mine.applied)
                && (anybody || !mine.waits() && mine.applied > theirs.applied);
            if theirs.waits() && gives && world.accepts_snapshot(self, to, mine.applied) {
                actions.push(Action::SnapshotResync { from: me, to });
            }
        }
        if left.late > 0 && !mine.waits() {
            if passes.is_some_and(|(_, vector, _)| vector != seen.fence) {
                actions.push(Action::KeepWrites(me));
            }
            let lags =
                |to| world.written(to).applied < mine.applied && world.named(to, mine.applied);
            if (0..STORES).any(lags) {
                actions.push(Action::KeepSnapshot(me));
            }
        }
    }

    fn by_leader(&self, world: &World, actions: &mut Vec<Action>) {
        let next = world.ordered.map_or(0, |order| order + 1);
        if usize::from(next) < self.desired_modes.len() {
            actions.push(Action::DesiredMode);
        }
        for (at, proposal) in world.proposals.iter().enumerate() {
            if world.leader.is_some() && world.log.end() < self.entries {
                actions.push(Action::Append(at));
            }
            if proposal.awaited && world.left.losses > 0 {
                actions.push(Action::Unknown(at));
            }
        }
        let last = world.log.last().seen;
        if world.leader.is_some() && last.strong && world.left.puts > 0 {
            actions.push(Action::Put);
        }
        if usize::from(world.requested) < self.requests.len() {
            actions.push(Action::Request);
        }
        actions.extend(world.caught_up(self).map(Action::ChangeMembers));
        let proposes = world.proposals.iter().any(|proposal| proposal.awaited);
        if world.leader.is_some() && last.sealing.is_some() && world.left.aborts > 0 && !proposes {
            actions.push(Action::GiveUp);
        }
    }
}

/// Drops messages that can have no further effect, so that equivalent states compare equal.
fn normalize(world: &mut World) {
    let World { calls, nodes, log, leader, left, late, map, .. } = world;
    calls.retain(|call| {
        let epoch = log.at(nodes[usize::from(call.to)].durable.applied).seen.epoch;
        let may_lead = *leader == Some(call.leader) || left.elections > 0 || left.crashes > 0;
        may_lead && (call.answer.is_some() || epoch <= call.question.epoch)
    });
    late.retain(|late| match late {
        Late::Writes { .. } => true,
        // A store may delete its replica, and then need a snapshot again.
        Late::Snapshot { .. } if map.is_some() => true,
        Late::Snapshot { applied, .. } => (0..STORES).zip(&*nodes).any(|(me, node)| {
            node.durable.applied < *applied && log.at(*applied).members.all.contains(&store(me))
        }),
    });
}

impl Model for SwitchModel {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut nodes = [Node::default(); STORES as usize];
        for (me, node) in (0..STORES).zip(&mut nodes) {
            node.written.blank = !self.founders.all.contains(&store(me));
            node.written.record = if node.written.blank { Record::None } else { Record::Live(0) };
            node.durable = node.written;
        }
        vec![World {
            log: Log::new(self.mode, self.founders.clone()),
            ordered: None,
            requested: u8::from(!self.requests.is_empty() && !self.has_placement),
            map: self.has_placement.then(|| Map::new(self.founders.all.len())),
            leader: Some(0),
            driving: Default::default(),
            round: 0,
            proposals: Vec::new(),
            calls: Vec::new(),
            late: Vec::new(),
            writes: Vec::new(),
            nodes,
            left: self.left,
            broken: Default::default(),
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        self.by_leader(world, actions);
        self.messages(world, actions);
        for me in 0..STORES {
            self.at_replica(world, me, actions);
        }
        world.placement_actions(self, actions);
        if self.has_placement {
            // It makes no difference which prompt replica passes on what they all hold.
            let is_spare = |from: u8| self.prompt.has(from) && world.leader != Some(from);
            actions.retain(|action| match *action {
                Action::KeepWrites(from) | Action::KeepSnapshot(from) => !is_spare(from),
                _ => true,
            });
        }
        if let Some(&urgent) = actions.iter().find(|it| self.is_urgent(world, **it)) {
            *actions = vec![urgent];
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        self.act(&mut world, action);
        normalize(&mut world);
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<SwitchModel>> {
        let reach = self.reach.iter().map(|reach| reach.property());
        properties::all().into_iter().chain(reach).collect()
    }

    fn within_boundary(&self, world: &World) -> bool {
        world.round <= ROUNDS
    }
}

impl SwitchModel {
    fn act(&self, world: &mut World, action: Action) {
        let rules = self.rules;
        match action {
            Action::DesiredMode => {
                world.ordered = Some(world.ordered.map_or(0, |order| order + 1));
                world.advance(self);
            }
            Action::Elect(me) => {
                if world.leader.is_some() {
                    world.left.elections -= 1;
                }
                world.elect(self, me);
            }
            Action::Write(me) => {
                world.left.writes -= 1;
                world.write(rules, me);
            }
            Action::Put => {
                world.left.puts -= 1;
                let epoch = world.log.last().seen.epoch;
                world
                    .proposals
                    .push(super::world::Proposal { entry: Entry::Put { epoch }, awaited: false });
            }
            Action::Request => {
                let request = self.requests[usize::from(world.requested)];
                world.requested +=
                    u8::from(world.map.as_mut().is_none_or(|it| it.request(request)));
            }
            Action::LearnMap(me) => {
                world.node_mut(me).written.map += 1;
                if self.prompt.has(me) || world.left.crashes == 0 {
                    world.node_mut(me).durable.map += 1;
                }
            }
            Action::StoreStep(me) => world.take_store_step(self, me),
            Action::MissSplit(me) => world.miss_split(self, me),
            Action::Repeat(at) => world.left.late -= u8::from(world.map_mut().repeat(self, at)),
            Action::Delay(at) => {
                world.left.late -= 1;
                if let Entry::If { is_late, .. } = &mut world.proposals[at].entry {
                    *is_late = true;
                }
            }
            Action::ChangeMembers(caught_up) => world.change_members(self, caught_up),
            Action::Append(at) => {
                let proposal = world.proposals.remove(at);
                world.append(self, proposal);
            }
            Action::Unknown(at) => {
                world.left.losses -= 1;
                world.proposals[at].awaited = false;
                world.drive(self, |drive, _| {
                    drive.proposed();
                    Vec::new()
                });
            }
            Action::Apply(me) => {
                world.apply(rules, me);
                // Without a crash, it does not matter what is synced.
                if self.has_placement && (self.prompt.has(me) || world.left.crashes == 0) {
                    world.node_mut(me).sync();
                }
            }
            Action::Answer(at) => {
                let Call { to, question, .. } = world.calls[at];
                let said = world.answer(rules, to, question);
                world.calls[at].answer = said;
            }
            Action::Hear(at) => {
                let call = world.calls.remove(at);
                world.hear(self, call, call.answer);
            }
            Action::Lose(at) => {
                world.left.losses -= 1;
                let call = world.calls.remove(at);
                world.hear(self, call, None);
            }
            Action::Forge(at) => {
                let call = world.calls.remove(at);
                world.forge(self, call);
            }
            Action::GiveUp => {
                world.left.aborts -= 1;
                world.drive(self, |drive, facts| drive.on_seal_timeout(facts));
            }
            Action::Pass { from, to } => {
                if let Some((_, vector, data)) = world.writes_to_replicate(from) {
                    world.merge(to, vector, data);
                }
            }
            Action::KeepWrites(from) => {
                world.left.late -= 1;
                if let Some((epoch, vector, data)) = world.writes_to_replicate(from) {
                    world.late.push(Late::Writes { from, epoch, vector, data });
                }
            }
            Action::KeepSnapshot(from) => {
                world.left.late -= 1;
                let snapshot = world.freeze(from);
                world.late.push(snapshot);
            }
            Action::Arrive { late, at } => match world.late[late] {
                Late::Writes { vector, data, .. } => world.merge(at, vector, data),
                Late::Snapshot { applied, vector, data } => {
                    world.install(rules, at, applied, vector, data)
                }
            },
            Action::SnapshotResync { from, to } => {
                if let Late::Snapshot { applied, vector, data } = world.freeze(from) {
                    let was_stuck = world.written(to).stuck;
                    world.install(rules, to, applied, vector, data);
                    // The snapshot must let the replica advance past where it was stuck.
                    let mut next = world.clone();
                    let goes_on = next.apply(rules, to) || !next.written(to).stuck;
                    if was_stuck && !goes_on {
                        world.broken = world.broken.with(Set::one(USELESS_SNAPSHOT));
                    }
                }
            }
            Action::Crash(me) => self.crash(world, me),
            Action::Corrupt(me) => {
                world.left.corruptions -= 1;
                world.corrupt(me);
            }
        }
    }

    fn crash(&self, world: &mut World, me: u8) {
        world.left.crashes -= 1;
        let node = world.node_mut(me);
        node.written = node.durable;
        if world.leader == Some(me) {
            world.depose();
        }
        world.calls.retain(|call| call.leader != me);
        // Unanswered calls to the crashed replica fail. Its earlier replies, and later calls to it, stay in flight.
        let calls = std::mem::take(&mut world.calls).into_iter();
        let (gone, left): (Vec<Call>, Vec<Call>) =
            calls.partition(|call| call.to == me && call.answer.is_none());
        world.calls = left;
        for call in gone {
            world.hear(self, call, None);
        }
    }
}
