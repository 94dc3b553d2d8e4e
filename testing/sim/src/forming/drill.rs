//! A restore drill beside a settled cluster: copies of some volumes start on other hosts.
//!
//! A copy may be unable to reach its original, and the copies may first run among themselves.

use super::World;
use crate::tcp::host::PORT;
use parking_lot::Mutex;
use rand::RngExt;
use std::sync::Arc;

impl World {
    pub(super) fn drill(&mut self) -> Result<(), String> {
        // The stores reconnect after the faults.
        self.run_for(5_000)?;
        // One store has no copy, so the copies keep dialling the cluster.
        let count = self.rng.random_range(1..self.hosts.len());
        let names = Vec::from_iter((0..count).map(|at| format!("copy-{at}")));
        let join = Vec::from_iter(names.iter().map(|name| format!("{name}:{PORT}")));
        let (endings, is_apart) = (Arc::new(Mutex::new(Vec::new())), self.rng.random_bool(0.5));
        for (name, original) in names.iter().zip(&self.hosts) {
            let copy = original.copy(name.clone(), join.clone(), self.rng.random_bool(0.5));
            let (copy, endings) = (copy.map_err(|error| error.to_string())?, endings.clone());
            self.sim.host(name.clone(), move || {
                let (copy, endings) = (copy.clone(), endings.clone());
                async move {
                    let ending = copy.run().await;
                    endings.lock().push(format!("{ending:?}"));
                    Ok(())
                }
            });
            let is_blind = self.rng.random_bool(0.5);
            for host in &self.hosts {
                if is_apart || (is_blind && host.name == original.name) {
                    self.sim.partition(name.clone(), host.name.clone());
                }
            }
        }
        self.run_for(5_000)?;
        for name in &names {
            self.hosts.iter().for_each(|host| self.sim.repair(name.clone(), host.name.clone()));
        }
        self.run_until("a copy kept running", |_| endings.lock().len() == count)?;
        if let Some(why) = endings.lock().iter().find(|why| !why.contains("is a copy of store")) {
            return Err(format!("a copy stopped for another reason: {why}"));
        }
        self.tally.copies += count as u64;
        for host in &self.hosts {
            self.sim.crash(host.name.clone());
            host.crash();
            self.sim.bounce(host.name.clone());
        }
        self.run_for(2_000)?;
        self.run_until("the cluster did not settle after the drill", World::is_settled)
    }
}
