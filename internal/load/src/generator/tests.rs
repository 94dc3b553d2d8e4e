//! The generator against a map in memory, on a paused clock.

use super::*;
use std::collections::BTreeMap;

/// Every call takes 10 ms.
#[derive(Default)]
struct Map {
    entries: Mutex<BTreeMap<Bytes, Bytes>>,
    reads: Mutex<Vec<Bytes>>,
    calls: AtomicU64,
    in_flight: AtomicU64,
    /// The call with this number, from 1, fails.
    failing: u64,
    /// The call with this number takes a second.
    stalling: u64,
}

impl Map {
    async fn call(&self) -> Result<(), &'static str> {
        let number = self.calls.fetch_add(1, Relaxed) + 1;
        self.in_flight.fetch_add(1, Relaxed);
        let ms = if number == self.stalling { 1000 } else { 10 };
        sleep(Duration::from_millis(ms)).await;
        self.in_flight.fetch_sub(1, Relaxed);
        (number != self.failing).then_some(()).ok_or("no")
    }
}

impl Caller for Arc<Map> {
    type Error = &'static str;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), &'static str> {
        self.call().await?;
        self.entries.lock().unwrap().insert(key, value);
        Ok(())
    }

    async fn get(&self, key: Bytes) -> Result<bool, &'static str> {
        let found = self.entries.lock().unwrap().contains_key(&key);
        self.reads.lock().unwrap().push(key);
        self.call().await.map(|()| found)
    }

    async fn scan(&self, start: Bytes, end: Bytes) -> Result<bool, &'static str> {
        self.call().await?;
        Ok(self.entries.lock().unwrap().range(start..end).count() > 0)
    }
}

fn load(workload: Workload, seconds: u64, rate: Option<f64>) -> Load {
    Load { workload, duration: Duration::from_secs(seconds), rate }
}

async fn puts(map: Map, callers: usize, seconds: u64, rate: Option<f64>) -> Measurement {
    let (map, load) = (Arc::new(map), load(Workload::Put, seconds, rate));
    let callers = vec![map; callers];
    Generator::new(10, 16).measure(callers, load).await
}

#[tokio::test(start_paused = true)]
async fn a_closed_loop_keeps_every_caller_busy() {
    let found = puts(Map::default(), 4, 1, None).await;
    assert_eq!((found.operations, found.per_second), (400, 400.0));
    assert_eq!(found.p50_us / 1000, 10);
}

#[tokio::test(start_paused = true)]
async fn only_an_open_loop_counts_the_requests_that_a_stall_delays() {
    let stalling = || Map { stalling: 5, ..Map::default() };
    let closed = puts(stalling(), 1, 10, None).await;
    assert_eq!(closed.p99_us / 1000, 10);
    let open = puts(stalling(), 1, 10, Some(50.0)).await;
    assert_eq!((open.operations, open.unsent), (500, 0));
    assert_eq!(open.p50_us / 1000, 10);
    assert!(open.p99_us > 900_000, "{open:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unattainable_rate_ends_on_time_and_counts_what_was_not_sent() {
    let found = puts(Map::default(), 1, 1, Some(10_000.0)).await;
    assert_eq!((found.operations, found.unsent), (100, 9_900));
    assert!((480_000..520_000).contains(&found.p50_us), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn failed_calls_and_missing_keys_are_errors() {
    let failing = Map { failing: 3, ..Map::default() };
    let found = puts(failing, 1, 1, None).await;
    assert_eq!((found.operations, found.errors), (98, 1));
    assert_eq!(found.error.as_deref(), Some("no"));

    let (empty, gets) = (vec![Arc::<Map>::default()], load(Workload::Get, 1, None));
    let found = Generator::new(10, 16).measure(empty, gets).await;
    assert_eq!((found.operations, found.errors), (0, 50));
}

#[tokio::test(start_paused = true)]
async fn inserts_add_keys_and_the_latest_are_read_only_once_they_exist() {
    let (map, generator) = (Arc::<Map>::default(), Generator::new(100, 16));
    generator.preload(vec![map.clone(); 7]).await.unwrap();
    assert_eq!(map.calls.load(Relaxed), 100);
    let values = BTreeSet::from_iter(map.entries.lock().unwrap().values().cloned());
    assert!(values.len() == 100 && values.iter().all(|value| value.len() == 16));
    for workload in [Workload::E, Workload::D] {
        let before = map.entries.lock().unwrap().len();
        let found = generator.measure(vec![map.clone(); 32], load(workload, 2, None));
        assert_eq!(found.await.error, None);
        assert!(map.entries.lock().unwrap().len() > before + 100);
    }
    let reads = map.reads.lock().unwrap();
    assert!(reads.iter().all(|read| *read >= key(100)));
}

#[tokio::test(start_paused = true)]
async fn an_error_or_a_stop_leaves_no_call_in_flight() {
    let map = Arc::new(Map { stalling: 1, failing: 2, ..Map::default() });
    let failed = Generator::new(1000, 16).preload(vec![map.clone(); 2]).await;
    assert_eq!(failed, Err("no"));
    assert_eq!([&map.calls, &map.in_flight].map(|it| it.load(Relaxed)), [2, 0]);

    let (generator, began) = (Generator::new(10, 16), Instant::now());
    let slow = generator.measure(vec![map.clone(); 8], load(Workload::Put, 60, Some(1.0)));
    let (found, ()) = tokio::join!(slow, async {
        sleep(Duration::from_millis(5)).await;
        generator.stop();
    });
    assert_eq!((found.operations, began.elapsed().as_millis()), (1, 10));
}
