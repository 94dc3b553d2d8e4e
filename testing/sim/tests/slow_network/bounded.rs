//! Tests that reads within `max_staleness` cost no round trip.

use super::*;

const CATALOG: &str = "catalog";
const ROUND_TRIP_MS: u64 = 40;

impl Cluster {
    /// Reads at every store, so rarely that no read profits from an earlier one. None may wait for another store.
    async fn reads_locally(&self, when: &str) {
        for round in 0..20 {
            sleep(Duration::from_millis(1_000 + 53 * round)).await;
            for process in self.stores.iter().filter_map(SimStore::process) {
                for command in ["GET key", "STRLEN key", "SCAN 0", "DBSIZE", "TTL key; TYPE key"] {
                    let began = Instant::now();
                    let read = rdb_sim::resp::run_job(&process.api, CATALOG, command);
                    process.tasks.enter(read).await.unwrap();
                    let took = began.elapsed();
                    assert!(
                        took.as_millis() < u128::from(ROUND_TRIP_MS / 4),
                        "{command} took {took:?} {when}"
                    );
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_replica_reads_locally_under_writes_when_idle_and_asleep() {
    let cluster = Cluster::start_with(1, 3, ROUND_TRIP_MS, |config| {
        let (mode, max_staleness) = (Some(Mode::Strong), Some(Duration::from_secs(1)));
        let catalog = NamespaceConfig { mode, max_staleness, ..NamespaceConfig::default() };
        config.namespaces.insert(CATALOG.to_owned(), catalog);
        config.resp.stale_reads = true;
    })
    .await;
    cluster.put(0, CATALOG, "key").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let writes = async {
        for store in (0..3).cycle() {
            cluster.put(store, CATALOG, "key").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        () = cluster.reads_locally("under writes") => {}
        () = writes => {}
    }
    cluster.reads_locally("while the region falls asleep").await;
    assert!(cluster.peers(DATA).flatten().all(|peer| peer.is_asleep()));
    cluster.reads_locally("during sleep").await;
}
