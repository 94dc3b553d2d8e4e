//! Runs the engine over two sides in memory, from a seed. [`world`] checks rules 1 to 3 at each write, and this file rule 4.
//!
//! `MIGRATION_SEEDS` sets the number of seeds.

mod sides;
mod world;

use super::copier::{Copier, Options};
use super::side::Side;
use super::{Mode, follow};
use crate::exit::Error;
use rand::RngExt;
use sides::Memory;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use world::{Fault, SOURCE, TARGET, World};

/// Runs one command, and returns how it has ended.
fn run(world: &Rc<RefCell<World>>, options: Options) -> &'static str {
    let status = world.borrow_mut().begin_run(options.clone());
    let memory = |at| Box::new(Memory { world: world.clone(), at });
    let sides = [SOURCE, TARGET].map(|at| memory(at) as Box<dyn Side>);
    let is_complete =
        Copier::open(options.clone(), sides, memory(TARGET), status).and_then(|mut copier| {
            match options.mode.follow {
                true => follow::run(copier).map(|it| it.is_equal()),
                false => copier.copy_all().map(|()| copier.status.lock().not_copied == 0),
            }
        });
    let mut world = world.borrow_mut();
    let ending = match &is_complete {
        _ if world.is_killed => "killed",
        Ok(true) => "complete",
        Ok(false) => "not equal",
        Err(Error::Stopped(why)) if why.contains("another client") => "stopped at a write",
        Err(Error::Stopped(_)) => "stopped at a loss",
        Err(Error::Usage(why)) if why.contains("would remove") => "refused a loss",
        Err(Error::Usage(_)) => "refused a rerun",
        Err(_) => "failed",
    };
    let missing = world.missing_keys();
    let has_cause = match ending {
        "complete" => missing.is_empty(),
        "stopped at a write" => world.has_met(Fault::ForeignWrite),
        "stopped at a loss" => world.has_met(Fault::Flush),
        "refused a loss" => options.mode.delete && !options.yes,
        "not equal" => {
            world.has_met(Fault::ForeignWrite)
                || (!options.mode.follow && !options.may_replace())
                || (missing.is_empty() && !options.mode.merge && !options.mode.delete)
        }
        _ => true,
    };
    assert!(has_cause, "seed {}: {ending}: {is_complete:?}; missing {:?}", world.seed, missing);
    world.end_run();
    ending
}

#[test]
fn no_run_destroys_data_or_hides_a_missing_key() {
    let seeds = std::env::var("MIGRATION_SEEDS").map_or(400, |it| it.parse().unwrap());
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in 0..seeds {
        let world = Rc::new(RefCell::new(World::new(seed)));
        for _ in 0..3 {
            let [follow, delete, merge, yes, overwrite] =
                [0.85, 0.4, 0.5, 0.2, 0.8].map(|it| world.borrow_mut().rng.random_bool(it));
            let mode = Mode { follow, delete, merge: merge && !delete, ..Mode::default() };
            let options = Options {
                mode,
                permit: super::importer::Permit { overwrite, replace: false },
                is_import: seed % 2 == 0,
                database: None,
                dry_run: false,
                yes,
                timeout: Duration::from_secs(60),
            };
            *reached.entry(run(&world, options)).or_default() += 1;
        }
        *reached.entry("lost a race").or_default() += world.borrow().races;
    }
    assert!(reached.len() == 9 && reached.values().all(|it| *it >= 3), "{reached:?}");
}
