//! Starts the clients of a run's workloads.

use super::{RunOptions, World};
use crate::client::{Environment, Profile, pace};
use crate::features::Feature;
use crate::invariants::Findings;
use crate::workload::archive::Archive;
use crate::workload::bank::Bank;
use crate::workload::bounded::{BOUNDED, BoundedReads};
use crate::workload::caches::Caches;
use crate::workload::commands::namespace::Switcher;
use crate::workload::commands::round::Rounds;
use crate::workload::eventual::{self, Eventual};
use crate::workload::feeds::Feeds;
use crate::workload::fields::Fields;
use crate::workload::keys::{self, KEYED, Keys, WATCHED};
use crate::workload::library::{self, Library};
use crate::workload::listings::Listings;
use crate::workload::merging::{self, MERGED, Merging};
use crate::workload::restores::Restores;
use crate::workload::sketches::Sketches;
use crate::workload::strong::{self, SteadyWrites, Strong};
use crate::workload::switched::{self, SWITCHED, Switched};
use crate::workload::waiters::Waiters;
use crate::workload::{chain, watches};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Creates a history for each namespace that gets merging commands.
pub(super) fn merging_histories(
    options: &RunOptions,
    findings: &Findings,
) -> Vec<merging::History> {
    let switches = options.has(Feature::Switches);
    let names = [MERGED].into_iter().chain(switches.then_some(SWITCHED));
    names
        .filter(|_| options.has(Feature::Merging))
        .map(|name| merging::History::new(name, findings.clone()))
        .collect()
}

impl World {
    pub(super) fn spawn_clients(&self, env: &Environment) -> JoinSet<()> {
        let (options, mut tasks) = (&self.options, JoinSet::new());
        // `rate` is the total of operations per second at the usual load.
        let clients = |feature, profile: &'static Profile, count: u64, rate: u64| {
            let numbers = (0..count).filter(move |_| options.has(feature));
            numbers.map(move |number| {
                env.client(profile, number, pace(count, rate * options.load / 100))
            })
        };
        for mut client in clients(Feature::Registers, &strong::PROFILE, 8, 200) {
            if options.only_writes {
                let until = Instant::now() + Duration::from_millis(options.until_ms());
                let workload = SteadyWrites::new(&mut client, self.ledger.clone(), until);
                tasks.spawn(client.run(workload));
            } else if !options.has(Feature::Grpc) || client.number < 2 {
                tasks.spawn(client.run(Strong::new(self.ledger.clone())));
            }
        }
        if options.has(Feature::Registers) && options.has(Feature::Grpc) {
            self.spawn_library_clients(&mut tasks, env);
        }
        for client in clients(Feature::Bank, &strong::PROFILE, 4, 200) {
            let mut client = env.client(&strong::PROFILE, 20 + client.number, client.pace);
            let workload = Bank::new(&mut client, self.ledger.clone());
            tasks.spawn(client.run(workload));
        }
        for (number, namespace) in (40..44).zip(self.commands.iter().cycle()) {
            let client =
                env.client(&chain::PROFILE, number, Duration::from_secs(30) / options.load as u32);
            tasks.spawn_local(client.run(Rounds(namespace.clone())));
        }
        for (number, namespace) in
            (50..).zip(&self.commands).filter(|_| options.has(Feature::Switches))
        {
            let client = env.client(&chain::PROFILE, number, Duration::from_secs(2));
            tasks.spawn_local(client.run(Switcher(namespace.clone())));
        }
        for client in clients(Feature::Commands, &chain::PROFILE, 1, 6) {
            tasks
                .spawn_local(client.run(Listings::new(self.operator.clone(), self.counts.clone())));
        }
        let count = self.merging.len() as u64;
        for (client, history) in clients(Feature::Merging, &merging::PROFILE, 5 * count, 80 * count)
            .zip(self.merging.iter().cycle())
        {
            let workload = Merging::new(&client, history.clone());
            tasks.spawn(client.run(workload));
        }
        if options.has(Feature::Placement) {
            self.eventual_ledger.may_forward();
        }
        for client in clients(Feature::Sessions, &eventual::PROFILE, 5, 150) {
            let workload =
                Eventual::new(&client, self.eventual_ledger.clone(), options.has(Feature::Shards));
            tasks.spawn(client.run(workload));
        }
        for client in clients(Feature::Switched, &switched::PROFILE, 4, 80) {
            let workload = Switched::new(
                &client,
                self.switched_ledger.clone(),
                !options.has(Feature::Merging),
            );
            tasks.spawn(client.run(workload));
        }
        if options.has(Feature::Keys) {
            for (number, (namespace, rate)) in (0..).zip(KEYED.iter().cycle().take(11)) {
                let client = env.client(&keys::PROFILE, number, Duration::from_secs(10) / *rate);
                tasks.spawn(client.run(Keys::new(namespace, self.keys.clone())));
            }
            for (number, namespace) in (20..).zip(WATCHED) {
                let client = env.client(&keys::PROFILE, number, Duration::from_millis(5));
                tasks.spawn(client.run(watches::KeyWatch::new(namespace, self.keys.clone())));
            }
        }
        let readers = (60..68).zip(BOUNDED.into_iter().cycle());
        for (number, namespace) in readers.filter(|_| options.has(Feature::BoundedReads)) {
            let client = env.client(&keys::PROFILE, number, Duration::from_millis(200));
            let workload =
                BoundedReads::new(options, namespace, self.keys.clone(), self.operator.clone());
            tasks.spawn_local(client.run(workload));
        }
        if options.has(Feature::Backups) {
            chain::spawn(&mut tasks, env, &self.keys);
        }
        for client in clients(Feature::Waiters, &chain::PROFILE, 2, 10) {
            tasks.spawn_local(client.run(Waiters::new(options, self.counts.clone())));
        }
        for client in clients(Feature::Caches, &chain::PROFILE, 1, 15) {
            tasks.spawn_local(client.run(Caches::new(
                options,
                self.operator.clone(),
                self.pinned.clone(),
            )));
        }
        for client in clients(Feature::Sketches, &chain::PROFILE, 3, 25) {
            let operator = options.has(Feature::Switches).then(|| self.operator.clone());
            tasks.spawn_local(client.run(Sketches { history: self.sketches.clone(), operator }));
        }
        for client in clients(Feature::Fields, &chain::PROFILE, 3, 25) {
            let operator = options.has(Feature::Switches).then(|| self.operator.clone());
            tasks.spawn_local(client.run(Fields { renewed: self.renewed.clone(), operator }));
        }
        for client in clients(Feature::Feeds, &chain::PROFILE, 2, 20) {
            let (history, operator) = (self.feeds.clone(), self.operator.clone());
            tasks.spawn_local(client.run(Feeds {
                history,
                operator,
                may_switch: options.has(Feature::Switches),
            }));
        }
        for client in clients(Feature::Archives, &chain::PROFILE, 1, 8) {
            tasks.spawn_local(client.run(Archive::new(self.operator.clone(), self.counts.clone())));
        }
        for client in clients(Feature::Restores, &keys::PROFILE, 1, 4) {
            tasks
                .spawn_local(client.run(Restores::new(self.operator.clone(), self.counts.clone())));
        }
        tasks
    }

    /// Two instances of `rdb-client`, each with three callers. Each shares the partitions of one store.
    fn spawn_library_clients(&self, tasks: &mut JoinSet<()>, env: &Environment) {
        let mut addresses = Vec::from_iter(self.stores.values().map(|it| it.address.clone()));
        for (at, store) in (0..2).zip(self.stores.keys().cycle()) {
            addresses.rotate_left(1);
            let net = library::connect(addresses.clone(), at > 0, self.network.sockets(*store));
            let Environment { seed, until_ms, may_forward, findings, trace, .. } = env.clone();
            let env = Environment { seed, until_ms, may_forward, net, findings, trace };
            for number in 0..3 {
                let caller = env.client(
                    &library::PROFILE,
                    2 + 3 * at + number,
                    pace(8, 2 * self.options.load),
                );
                tasks.spawn_local(caller.run(Library::new(self.ledger.clone(), self.options.bug)));
            }
        }
    }
}
