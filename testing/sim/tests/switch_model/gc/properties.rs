//! Safety and reachability properties of the GC model.

use super::model::GcModel;
use super::world::{Replica, World, Write};
use crate::switch_model::ModelState;
use crate::switch_model::world::{REPLICAS, Vector, store};
use stateright::Property;

/// The safety properties.
pub fn all() -> Vec<Property<GcModel>> {
    let always = Property::<GcModel>::always;
    vec![
        always("the newest of what was seen is there", |_, world| {
            serving(world).all(|mine| shows_newest(world, mine))
        }),
        always("equal vectors, equal data", |_, world| {
            let visible = |mine: &Replica| mine.current.filter(|write| !write.deletion);
            serving(world).all(|one| {
                serving(world).all(|other| {
                    let same = world.same_period(one, other) && one.vector == other.vector;
                    !same || visible(one) == visible(other)
                })
            })
        }),
        always("nothing acknowledged is lost", |model, world| {
            world.writes.iter().all(|write| is_kept(model, world, *write))
        }),
        always("a number is given once", |_, world| {
            let number = |write: &Write| (write.origin, write.sequence);
            let mut numbers: Vec<_> = world.writes.iter().map(number).collect();
            numbers.sort_unstable();
            numbers.windows(2).all(|two| two[0] != two[1])
        }),
    ]
}

/// A condition that some reachable state must satisfy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reach {
    /// Every replica has dropped a tombstone.
    CollectedEverywhere,
    /// One replica has dropped the tombstone, and another still has it.
    CollectedSomewhere,
    /// The store that joins has written.
    JoinerWrites,
    /// A store that a seal excluded has resynced.
    CameBack,
}

impl Reach {
    pub fn property(self) -> Property<GcModel> {
        match self {
            Reach::CollectedEverywhere => {
                Property::<GcModel>::sometimes("a tombstone is gone everywhere", |_, world| {
                    serving(world).count() == usize::from(REPLICAS)
                        && serving(world).all(|mine| has_dropped(world, mine))
                })
            }
            Reach::CollectedSomewhere => {
                Property::<GcModel>::sometimes("a tombstone is gone somewhere", |_, world| {
                    serving(world).any(|mine| has_dropped(world, mine))
                        && serving(world).any(|mine| mine.current.is_some_and(|w| w.deletion))
                })
            }
            Reach::JoinerWrites => {
                Property::<GcModel>::sometimes("the store that joined writes", |model, world| {
                    let new = |who: u8| !model.founders.all.contains(&store(who));
                    world.writes.iter().any(|write| new(write.origin))
                })
            }
            Reach::CameBack => {
                Property::<GcModel>::sometimes("a store that was left out is back", |_, world| {
                    world.log.last().seen.last_seal > 0
                        && world.nodes.iter().all(|node| {
                            let mine = &node.written;
                            !mine.waits() && mine.applied == world.log.end()
                        })
                })
            }
        }
    }
}

/// The replicas that serve requests.
fn serving(world: &World) -> impl Iterator<Item = &Replica> {
    let written = world.nodes.iter().map(|node| &node.written);
    written.filter(|written| !written.waits())
}

fn has_dropped(world: &World, mine: &Replica) -> bool {
    let covers = |write: &Write| write.deletion && write.within(mine.vector);
    mine.current.is_none()
        && mine.gc_watermark != Vector::default()
        && world.writes.iter().any(covers)
}

/// The fence that ended a write's eventual period, if it is known at index `applied`.
fn fence_of(world: &World, write: Write, applied: u8) -> Option<Vector> {
    let fences = &world.log.at(applied).state.fences;
    let fence = fences.iter().find(|fence| fence.epoch.0 > u64::from(write.time))?;
    Some(Vector::from_real(&fence.vector))
}

/// Whether a replica claims to have seen a write: by its vector, or by the fence if the write's period has ended.
fn has_seen(world: &World, mine: &Replica, write: Write) -> bool {
    write.within(fence_of(world, write, mine.applied).unwrap_or(mine.vector))
}

/// Whether a replica shows the newest write that it claims to have seen. No deleted value reappears, and a write is
/// lost only to a newer one.
fn shows_newest(world: &World, mine: &Replica) -> bool {
    let seen = world.writes.iter();
    let seen = seen.filter(|write| has_seen(world, mine, **write));
    let newest = seen.max_by_key(|write| write.timestamp);
    match newest {
        Some(write) if !write.deletion => mine.current == Some(*write),
        // An older tombstone is equally invisible.
        Some(_) => mine.current.is_none_or(|write| write.deletion),
        None => mine.current.is_none(),
    }
}

/// Whether a write is covered by some durable vector, or was excluded by a seal that was allowed to exclude its store.
fn is_kept(model: &GcModel, world: &World, write: Write) -> bool {
    let end = world.log.end();
    if fence_of(world, write, end).is_some_and(|fence| !write.within(fence)) {
        return model.may_be_missing.has(write.origin);
    }
    let mut nodes = world.nodes.iter().map(|node| &node.durable);
    nodes.any(|mine| !mine.blank && has_seen(world, mine, write))
}

impl ModelState for World {
    fn trace_line(&self) -> String {
        let replicas = self.nodes.iter().map(|node| {
            let mine = node.written;
            let vector = mine.vector.0;
            let current = match mine.current {
                None => "-".to_owned(),
                Some(write) => {
                    let what = if write.deletion { "deleted" } else { "put" };
                    format!("{what} {}.{}", write.origin + 1, write.sequence)
                }
            };
            let waits = match (mine.blank, mine.stuck) {
                (true, _) => ", new",
                (_, true) => ", stuck",
                _ => "",
            };
            format!("@{} {vector:?} {current}{waits}", mine.applied)
        });
        let replicas: Vec<_> = replicas.collect();
        format!("{} | log: {}", replicas.join(" | "), self.log.last())
    }
}
