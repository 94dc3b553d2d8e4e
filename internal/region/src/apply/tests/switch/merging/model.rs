//! Runs seeded random schedules. `PROPTEST_CASES` sets their number, and `PROPTEST_RNG_SEED` the seed.

mod backdating;

use super::specification::{History, Write, deadline_of};
use super::*;
use proptest::test_runner::RngSeed;
use rdb_types::Dot;
use std::fmt;

/// Scores are exact up to 2^53.
const MAX_NUMBER: u64 = 1 << 52;

/// A key and a command.
type Request = (usize, Command);

#[derive(Clone, Debug)]
enum Event {
    Write {
        at: usize,
        request: Request,
    },
    Push {
        from: usize,
        to: usize,
        origin: usize,
        count: usize,
    },
    Sync {
        from: usize,
        to: usize,
        interrupt_after: Option<usize>,
    },
    Report {
        from: usize,
        to: usize,
    },
    /// Every store receives all writes and reports.
    Exchange,
    Expire {
        at: usize,
    },
    Sweep {
        at: usize,
    },
    CollectGarbage {
        at: usize,
    },
    Finalize {
        at: usize,
    },
    Maintain {
        at: usize,
    },
    /// A store truncates its longest log, even if others still need it.
    Shorten {
        at: usize,
    },
    AbortSeal,
    SealAndReopen,
    StrongPeriod(Vec<Request>),
}

#[derive(Clone)]
struct Schedule {
    skews_ms: [u64; 3],
    /// The writes of the first strong period.
    strong: Vec<Request>,
    events: Vec<Event>,
}

/// One line for each event.
impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "clock skews {:?}, strong writes {:?}", self.skews_ms, self.strong)?;
        self.events.iter().try_for_each(|event| writeln!(f, "  {event:?}"))
    }
}

/// Each key mostly gets the commands of one type.
fn request() -> impl Strategy<Value = Request> {
    use Command::*;
    let by_key = [
        vec![Hset(0), Hset(1), Hdel(0), Hdel(1), Hincrby(0), Hincrby(1)],
        vec![Incr, Incr, Incr, Incr, Set, SetEx(300)],
        vec![Zadd(0), Zadd(1), Zrem(0), Zrem(1), Zincrby(0), Zincrby(1)],
    ];
    let on_any_key = [Del, Del, Expire(150), Expire(400), Expire(1200), Expire(LONG_MS), Persist];
    let other_types = [Set, Incr, Hset(0), Sadd(0), Srem(0)];
    let mut requests: Vec<Request> = Vec::new();
    for (key, own) in by_key.iter().enumerate() {
        let commands = own.repeat(3).into_iter().chain(on_any_key).chain(other_types);
        requests.extend(commands.map(|command| (key, command)));
    }
    prop::sample::select(requests)
}

fn event() -> impl Strategy<Value = Event> {
    let store = || 0..ALL.len();
    prop_oneof![
        40 => (store(), request()).prop_map(|(at, request)| Event::Write { at, request }),
        20 => (store(), store(), store(), 1..4usize)
            .prop_map(|(from, to, origin, count)| Event::Push { from, to, origin, count }),
        6 => (store(), store(), prop::option::of(1..6usize))
            .prop_map(|(from, to, interrupt_after)| Event::Sync { from, to, interrupt_after }),
        5 => (store(), store()).prop_map(|(from, to)| Event::Report { from, to }),
        7 => Just(Event::Exchange),
        4 => store().prop_map(|at| Event::Expire { at }),
        2 => store().prop_map(|at| Event::Sweep { at }),
        4 => store().prop_map(|at| Event::CollectGarbage { at }),
        2 => store().prop_map(|at| Event::Finalize { at }),
        7 => store().prop_map(|at| Event::Maintain { at }),
        1 => store().prop_map(|at| Event::Shorten { at }),
        1 => Just(Event::AbortSeal),
        1 => Just(Event::SealAndReopen),
        1 => prop::collection::vec(request(), 0..3).prop_map(Event::StrongPeriod),
    ]
}

fn schedule() -> impl Strategy<Value = Schedule> {
    let skews_ms = prop::array::uniform3(prop::sample::select(vec![0u64, 0, 250, 900]));
    let strong = (prop::bool::weighted(0.02), prop::collection::vec(request(), 0..5));
    let strong = strong.prop_map(|(is_large, requests)| {
        is_large.then_some((0, Command::Fill)).into_iter().chain(requests).collect::<Vec<Request>>()
    });
    (skews_ms, strong, prop::collection::vec(event(), 1..80))
        .prop_map(|(skews_ms, strong, events)| Schedule { skews_ms, strong, events })
}

struct Model {
    cluster: Cluster,
    histories: [History; 3],
    /// The number of the next write.
    number: u64,
}

impl Model {
    fn new(skews_ms: [u64; 3], strong: &[Request]) -> Model {
        let cluster = Cluster::strong(skews_ms);
        let mut model = Model { cluster, histories: Default::default(), number: 1 };
        model.strong_period(strong);
        model
    }

    fn take_number(&mut self) -> Option<u64> {
        let number = Some(self.number).filter(|number| *number <= MAX_NUMBER)?;
        self.number *= 2;
        Some(number)
    }

    fn strong_period(&mut self, requests: &[Request]) {
        for &(key, command) in requests {
            if let Some(number) = self.take_number() {
                self.cluster.write_strong(key, command, number);
            }
        }
        self.cluster.open();
        self.begin_period();
    }

    /// The value of a key at the last seal's expiry cutoff, which all stores must agree on.
    fn value(&self, key: usize) -> Option<Value> {
        let stores = self.cluster.stores.each_ref();
        let [a, b, c] = stores.map(|it| it.read(key, it.replica.namespace().expired_through_ms));
        assert_eq!([&b, &c], [&a, &a], "the stores differ in key {key}");
        a
    }

    fn begin_period(&mut self) {
        self.histories = std::array::from_fn(|key| History::starting_with(self.value(key)));
    }

    fn check(&mut self, is_settled: bool) {
        for key in 0..KEYS.len() {
            let value = self.value(key);
            self.histories[key].check(value.as_ref(), is_settled);
        }
    }

    fn write(&mut self, at: usize, (key, command): Request) -> Option<()> {
        let (origin, number) = (self.cluster.stores[at].me, self.take_number()?);
        let seen = self.cluster.stores[at].local.vector.clone();
        let timestamp = self.cluster.write(at, key, command, number)?;
        let deadline_ms = match command {
            Command::SetEx(_) | Command::Expire(_) => {
                deadline_of(self.cluster.read(at, key).unwrap().expires_at_ms)
            }
            _ => 0,
        };
        let (dot, effect) =
            (Some(Dot { origin, sequence: seen.get(origin) + 1 }), command.effect());
        self.histories[key].0.push(Write { timestamp, dot, seen, effect, number, deadline_ms });
        Some(())
    }

    fn step(&mut self, event: &Event) {
        let cluster = &mut self.cluster;
        cluster.now_ms += 100;
        match *event {
            Event::Write { at, request } => _ = self.write(at, request),
            Event::Push { from, to, origin, count } => cluster.push(from, to, origin, count),
            Event::Sync { from, to, .. } if from == to => {}
            Event::Sync { from, to, interrupt_after } => cluster.sync(from, to, interrupt_after),
            Event::Report { from, to } => cluster.report(from, to),
            Event::Exchange => (0..2).for_each(|_| cluster.exchange()),
            Event::Expire { at } => cluster.expire(at),
            Event::Sweep { at } => _ = cluster.sweep(at),
            Event::CollectGarbage { at } => cluster.collect_garbage(at),
            Event::Finalize { at } => cluster.finalize(at),
            Event::Maintain { at } => cluster.maintain(at),
            Event::Shorten { at } => _ = cluster.batch(at, |it| it.shorten(ONE, 0).unwrap()),
            Event::AbortSeal => cluster.abort_seal(),
            Event::SealAndReopen => {
                cluster.seal(true);
                self.check(false);
                self.begin_period();
            }
            Event::StrongPeriod(ref requests) => {
                cluster.seal(false);
                self.check(false);
                self.strong_period(requests);
            }
        }
    }
}

fn config(cases: u32) -> ProptestConfig {
    let rng_seed = RngSeed::Fixed(1);
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config(200))]

    #[test]
    fn replicas_converge_to_the_specified_values(schedule in schedule()) {
        let mut model = Model::new(schedule.skews_ms, &schedule.strong);
        for event in &schedule.events {
            model.step(event);
        }
        model.cluster.settle();
        model.check(true);
    }
}

proptest! {
    #![proptest_config(config(40))]

    #[test]
    fn merging_writes_in_sequence_never_conflict(
        writes in prop::collection::vec((0..ALL.len(), request(), 0..ALL.len()), 1..30),
    ) {
        let mut model = Model::new([0, 250, 900], &[]);
        for (at, request, maintained) in writes {
            model.step(&Event::Write { at, request });
            model.cluster.maintain(maintained);
            model.cluster.exchange();
        }
        for store in &model.cluster.stores {
            prop_assert!(store.conflicts().is_empty(), "{:?}", store.conflicts());
        }
    }
}
