//! Safety and reachability properties of the switch model.
//!
//! The reachability properties detect bounds that are too tight for a test to be meaningful.

use super::ModelState;
use super::log::{Entry, Role};
use super::model::SwitchModel;
use super::world::{
    ACKNOWLEDGED_AFTER_SEAL, CANCELLED_CAME_BACK, PARTICIPANT_LEFT_BEHIND, REPLICAS, Replica,
    STORES, Set, USELESS_SNAPSHOT, Vector, World, Write, small, store,
};
use rdb_region::switching::Change;
use stateright::Property;

/// The safety properties.
pub fn all() -> Vec<Property<SwitchModel>> {
    let always = Property::<SwitchModel>::always;
    vec![
        always("an epoch has one mode", |_, world| one_mode(world)),
        always("a strong replica holds the fence", |_, world| {
            clean(world).all(|mine| holds_fence(world, mine))
        }),
        always("equal index, equal data", |_, world| equal(world)),
        always("nothing acknowledged is lost", |model, world| {
            (0..small(world.writes.len())).all(|at| is_kept(model, world, at))
        }),
        always("the remaining replicas agree on a removed store's writes", |_, world| {
            removals(world).all(|(index, gone)| agree_on(world, index, gone))
        }),
        always("a drained removal loses no write", |model, world| {
            let mut drained = removals(world).filter(|(_, gone)| !world.may_miss(model).has(*gone));
            drained.all(|(index, gone)| is_drained(world, index, gone))
        }),
        always("a replica that shall stay is not retired", |_, world| {
            let mut voters = world.planned_voters().items();
            voters.all(|me| !world.named(me, world.log.end()) || !world.log.last().retired.has(me))
        }),
        always("nothing old sneaks in", |_, world| {
            clean(world).all(|mine| nothing_old(world, mine))
        }),
        always("a number is given once", |_, world| {
            let number = |write: &Write| (write.origin, write.sequence);
            let mut numbers: Vec<_> = world.writes.iter().map(number).collect();
            numbers.sort_unstable();
            numbers.windows(2).all(|two| two[0] != two[1])
        }),
        always("a strong write is the newest", |_, world| {
            clean(world).all(|mine| newest(world, mine))
        }),
        always("an eventual write is newer than strong ones before", |_, world| {
            let strong = || world.writes.iter().filter(|write| write.is_strong());
            let mut eventual = world.writes.iter().filter(|write| !write.is_strong());
            eventual.all(|new| {
                strong().all(|old| old.epoch > new.epoch || old.timestamp < new.timestamp)
            })
        }),
        always("nothing is acknowledged behind a seal", |_, world| {
            !world.broken.has(ACKNOWLEDGED_AFTER_SEAL)
        }),
        always("a participant goes on with what it promised", |_, world| {
            !world.broken.has(PARTICIPANT_LEFT_BEHIND)
        }),
        always("a seal is that of a quorum", |_, world| {
            world.log.positions().all(|(index, _)| has_quorum(world, index))
        }),
        always("who leads has applied what was agreed on", |_, world| {
            let leader = world.leader.map(|leader| world.written(leader));
            leader.is_none_or(|leader| leader.applied == world.log.end())
        }),
        always("a snapshot resync lets its replica continue", |_, world| {
            !world.broken.has(USELESS_SNAPSHOT)
        }),
        always("nothing cancelled comes back", |_, world| !world.broken.has(CANCELLED_CAME_BACK)),
    ]
}

/// A condition that some reachable state must satisfy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reach {
    Strong,
    StrongWithWritesOfTwo,
    EventualAgain,
    GivenUp,
    Quarantine,
    StrongWrite,
    /// The fence includes a write of the last replica, which joined.
    StrongWithJoinerWrite,
    /// The members change between the start and the end of a seal.
    ChangeDuringSeal,
    /// A store is removed, and the last fence includes a write of it.
    RemovedWithItsWrite,
    /// A store is removed, and the last fence excludes a write of it.
    RemovedWithoutItsWrite,
    /// The replacement has accepted a write.
    ReplacementWrites,
    /// All requests are done: exactly the planned voters hold the region.
    Placed,
    /// Store 3 has the vote of store 2, which has applied nothing.
    Repaired,
    /// A store has accepted a write after its return.
    ReturnedWrites,
    /// A replica has missed the split, and holds a write that the leader lacks.
    HeirHasOnlyCopy,
}

impl Reach {
    pub fn name(self) -> &'static str {
        match self {
            Reach::Strong => "it becomes strong",
            Reach::StrongWithWritesOfTwo => "it becomes strong, with writes of two replicas",
            Reach::EventualAgain => "it is strong, then eventual",
            Reach::GivenUp => "a seal is given up",
            Reach::Quarantine => "a write is set aside",
            Reach::StrongWithJoinerWrite => {
                "it becomes strong, with a write of the store that joined"
            }
            Reach::ChangeDuringSeal => "the members change during a seal",
            Reach::RemovedWithItsWrite => "a store is removed and its write is kept",
            Reach::RemovedWithoutItsWrite => "a store is removed and its write is left out",
            Reach::ReplacementWrites => "the replacement accepts a write",
            Reach::Placed => "the region matches its plan",
            Reach::Repaired => "a silent voter is replaced",
            Reach::ReturnedWrites => "a store that returned accepts a write",
            Reach::HeirHasOnlyCopy => "a replica with an unreplicated write misses the split",
            Reach::StrongWrite => "a strong write is acknowledged",
        }
    }

    pub fn property(self) -> Property<SwitchModel> {
        let is_there: fn(&SwitchModel, &World) -> bool = match self {
            Reach::Strong => |_, world| changes(world, Change::Sealed) > 0,
            Reach::StrongWithWritesOfTwo => |_, world| {
                let fence = world.log.last().seen.fence;
                (0..STORES).filter(|at| fence.get(*at) > 0).count() > 1
            },
            Reach::StrongWithJoinerWrite => {
                |_, world| world.log.last().seen.fence.get(REPLICAS - 1) > 0
            }
            Reach::EventualAgain => {
                |_, world| changes(world, Change::Sealed) > 0 && changes(world, Change::Opened) > 0
            }
            Reach::GivenUp => |_, world| changes(world, Change::Aborted) > 0,
            Reach::Quarantine => |_, world| {
                let mut nodes = world.nodes.iter();
                nodes.any(|node| !node.durable.quarantined.is_empty())
            },
            Reach::ChangeDuringSeal => |_, world| {
                let last = world.log.last();
                matches!(last.entry, Entry::Member { .. }) && last.seen.sealing.is_some()
            },
            Reach::RemovedWithItsWrite => |_, world| has_removed_write(world, true),
            Reach::RemovedWithoutItsWrite => |_, world| has_removed_write(world, false),
            Reach::ReplacementWrites => |_, world| world.written(STORES - 1).given > 0,
            Reach::Placed => |model, world| world.is_placed(model),
            Reach::Repaired => |_, world| {
                Set::of_stores(&world.log.last().members.voters) == Set(0b1011)
                    && world.written(2).applied == 0
                    && !world.written(2).blank
            },
            Reach::ReturnedWrites => |_, world| {
                let last = world.log.last();
                last.seen.last_seal > 0
                    && world.writes.iter().any(|it| it.origin == 2 && it.epoch == last.seen.epoch)
            },
            Reach::HeirHasOnlyCopy => |_, world| {
                let mut heirs = world.nodes.iter().filter(|node| node.durable.is_heir);
                heirs.any(|node| !node.durable.data.without(world.written(0).data).is_empty())
            },
            Reach::StrongWrite => |_, world| world.writes.iter().any(|write| write.is_strong()),
        };
        Property::<SwitchModel>::sometimes(self.name(), is_there)
    }
}

fn changes(world: &World, change: Change) -> usize {
    let made = world.log.positions();
    made.filter(|(_, position)| matches!(&position.change, Some((c, _)) if *c == change)).count()
}

/// The index of each removal, and the removed replica, unless it has returned.
fn removals(world: &World) -> impl Iterator<Item = (u8, u8)> {
    let stays_away = |replica, index| (index..=world.log.end()).all(|at| !world.named(replica, at));
    world.log.positions().filter_map(move |(index, position)| match position.entry {
        Entry::Member { replica, role: Role::Removed } if stays_away(replica, index) => {
            Some((index, replica))
        }
        _ => None,
    })
}

fn has_removed_write(world: &World, in_fence: bool) -> bool {
    let fence = world.log.last().seen.fence;
    removals(world).any(|(_, gone)| {
        let mut writes = world.writes.iter();
        writes.any(|write| write.origin == gone && write.within(fence) == in_fence)
    })
}

/// For each remaining replica that has applied the removal at `index`, the writes of `gone` that it holds.
fn inherited(world: &World, index: u8, gone: u8) -> impl Iterator<Item = Set> {
    let remaining = (0..STORES).filter(move |me| world.named(*me, index));
    remaining
        .map(|me| world.written(me))
        .filter(move |mine| !mine.waits() && mine.applied >= index)
        .map(move |mine| world.filter(mine.data, |write| write.origin == gone))
}

fn agree_on(world: &World, index: u8, gone: u8) -> bool {
    let first = inherited(world, index, gone).next();
    inherited(world, index, gone).all(|held| Some(held) == first)
}

/// Each write of `gone` is on all remaining replicas, unless a switch left the store out and it quarantined the write.
fn is_drained(world: &World, index: u8, gone: u8) -> bool {
    let written = world.filter(Set(u16::MAX), |write| write.origin == gone);
    let expected = written.without(world.node(gone).durable.quarantined);
    inherited(world, index, gone).all(|held| held == expected)
}

/// The replicas that serve requests.
fn clean(world: &World) -> impl Iterator<Item = &Replica> {
    let written = world.nodes.iter().map(|node| &node.written);
    written.filter(|written| !written.waits())
}

fn one_mode(world: &World) -> bool {
    world.log.positions().all(|(_, one)| {
        let mut others = world.log.positions();
        others.all(|(_, other)| {
            let (one, other) = (one.seen, other.seen);
            one.epoch != other.epoch || (one.strong, one.sealing) == (other.strong, other.sealing)
        })
    })
}

/// The participants are a quorum when a seal begins. The voters may change before it ends, but every quorum then
/// still includes a participant.
fn has_quorum(world: &World, index: u8) -> bool {
    let position = world.log.at(index);
    let participants = |index| &world.log.at(index).state.sealing.as_ref().unwrap().participants;
    match position.change {
        Some((Change::Begun, _)) => position.members.is_quorum(participants(index)),
        Some((Change::Sealed, _)) => {
            !position.members.is_quorum(&(&position.members.voters - participants(index - 1)))
        }
        _ => true,
    }
}

fn holds_fence(world: &World, mine: &Replica) -> bool {
    let seen = world.log.at(mine.applied).seen;
    let beyond = world.filter(mine.data, |write| !write.within(seen.fence));
    !seen.strong || (mine.vector == seen.fence && beyond.is_empty())
}

/// Data is equal among strong replicas at the same index, and among eventual replicas of the same period with the same
/// vector and the same lost records.
fn equal(world: &World) -> bool {
    let differ = |one: &Replica, other: &Replica| {
        let (here, there) = (world.log.at(one.applied).seen, world.log.at(other.applied).seen);
        let same = match here.strong {
            true => one.applied == other.applied,
            false => {
                !there.strong
                    && here.last_seal == there.last_seal
                    && one.vector == other.vector
                    && one.lost == other.lost
            }
        };
        same && one.data != other.data
    };
    clean(world).all(|one| clean(world).all(|other| !differ(one, other)))
}

/// An acknowledged write is on some disk, and on every replica that is past its log index or past the seal that ended
/// its period. The exception is a write that only a store which the seal was allowed to exclude has.
fn is_kept(model: &SwitchModel, world: &World, at: u8) -> bool {
    let write = world.writes[usize::from(at)];
    let nodes = || world.nodes.iter().map(|node| &node.durable);
    if write.is_strong() {
        return clean(world).all(|mine| mine.applied < write.sequence || mine.data.has(at));
    }
    if !nodes().any(|mine| mine.data.has(at) || mine.quarantined.has(at)) {
        return false;
    }
    let mut seals = world
        .log
        .positions()
        .filter(|(_, position)| matches!(&position.change, Some((Change::Sealed, _))));
    let Some((index, seal)) = seals.find(|(_, position)| position.seen.epoch > write.epoch) else {
        return true;
    };
    if clean(world).all(|mine| mine.applied < index || mine.data.has(at)) {
        return true;
    }
    let participants = world.log.at(index - 1).seen.sealing.unwrap_or_default();
    let may_be_missing = |who: u8| {
        let mut desired_modes = model.desired_modes.iter();
        desired_modes.any(|order| order.accept_missing.contains(&store(who)))
            || world.may_miss(model).has(who)
    };
    let left_behind = |who: u8| !participants.has(who) && may_be_missing(who);
    let mut stores = (0..STORES).filter(|who| left_behind(*who));
    !write.within(seal.seen.fence)
        && participants.items().all(|who| !world.written(who).data.has(at))
        && stores.any(|who| {
            let mine = &world.node(who).durable;
            mine.quarantined.has(at) || mine.applied < index && mine.data.has(at)
        })
}

/// A write that a fence excluded appears in no later period.
fn nothing_old(world: &World, mine: &Replica) -> bool {
    let fences = &world.log.at(mine.applied).state.fences;
    let old = world.filter(mine.data, |write| {
        let fence = fences.iter().find(|fence| fence.epoch.0 > u64::from(write.epoch));
        fence.is_some_and(|fence| !write.within(Vector::from_real(&fence.vector)))
    });
    old.is_empty()
}

/// The last strong write has the highest timestamp on a strong replica.
fn newest(world: &World, mine: &Replica) -> bool {
    let seen = world.log.at(mine.applied).seen;
    let puts = world.filter(mine.data, |write| write.is_strong() && write.epoch == seen.epoch);
    puts.is_empty() || !seen.strong || world.newest(puts) == world.newest(mine.data)
}

impl ModelState for World {
    fn trace_line(&self) -> String {
        let name = |set: Set| {
            let positions = (0..small(self.writes.len())).filter(|at| set.has(*at));
            let names = positions.map(|at| {
                let write = self.writes[usize::from(at)];
                match write.is_strong() {
                    true => format!("put@{}", write.sequence),
                    false => format!("{}.{}", write.origin + 1, write.sequence),
                }
            });
            names.collect::<Vec<_>>().join(" ")
        };
        let replicas = self.nodes.iter().map(|node| {
            let mine = node.written;
            let quarantined = match mine.quarantined.is_empty() {
                true => String::new(),
                false => format!(", aside {{{}}}", name(mine.quarantined)),
            };
            let stuck = match (mine.stuck, mine.blank) {
                (true, _) => ", stuck",
                (_, true) => ", new",
                _ if mine.is_heir => ", heir",
                _ => "",
            };
            format!("@{} {{{}}}{quarantined}{stuck}", mine.applied, name(mine.data))
        });
        let replicas: Vec<_> = replicas.collect();
        format!("{} | log: {}", replicas.join(" | "), self.log.last())
    }
}
