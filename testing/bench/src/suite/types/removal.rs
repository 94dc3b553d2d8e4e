//! Measures what removed elements cost: later pops from the same list, and other writers during a sweep.

use super::Testbed;
use super::data::{Kind, Loader, TIMEOUT};
use crate::flaredb::NAMESPACE;
use crate::floor::{Bound, Floor};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD};
use rdb_testkit::Error;
use rdb_testkit::wait::ensure;
use std::cell::Cell;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Jobs per push and per pop while a list ages. The store removes this many at once, without a sweep.
const BATCH: u64 = 200;
/// The most pops in a sample.
const POPS: u64 = 20_000;

pub(super) async fn aged_queue(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, driver, ours, .. } = testbed;
    let (jobs, addr) = (suite.types.elements, ours.addrs[0]);
    println!("FlareDB: passing {jobs} jobs through a list");
    let loader = Loader::connect(addr, suite.value_bytes).await?;
    // A backlog keeps each list from becoming empty, which would make it a new one.
    loader.fill(Kind::List, "old", 0..1000).await?;
    for _ in 0..jobs.div_ceil(BATCH) {
        loader.fill(Kind::List, "old", 0..BATCH).await?;
        loader.call::<()>(&format!("LPOP old {BATCH}")).await?;
    }
    let (workload, pops) = ("LPOP by age", POPS.min(jobs));
    for round in suite.rounds.each() {
        let new = format!("new-{round}");
        loader.fill(Kind::List, &new, 0..1000).await?;
        for (label, key) in [(&*format!("after {jobs} jobs"), "old"), ("new list", &new)] {
            loader.fill(Kind::List, key, 0..pops).await?;
            let args = format!("-- LPOP {key}");
            let measuring = driver.counted(addr, pops, &args);
            record.sample(round, workload, label, &ours.servers, measuring).await?;
        }
    }
    // Equal rates, within the noise of a short sample.
    let bound = Bound::AtLeast(0.9);
    let name = format!("rate of LPOP after {jobs} jobs over a new list");
    record.floors.push(Floor::of_ratio(name, &record.samples, workload, "new list", bound));
    Ok(())
}

pub(super) async fn large_delete(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, stores, ours, .. } = testbed;
    let elements = suite.types.elements;
    let bytes = async || Ok::<_, Error>(stores.client.describe_namespace(NAMESPACE).await?.bytes);
    let loader = Loader::connect(ours.addrs[0], suite.value_bytes).await?;
    let writer = Loader::connect(ours.addrs[0], suite.value_bytes).await?;
    writer.call::<()>("SET other value").await?;
    // A follower may report the size from before that write.
    let empty = bytes().await? + "other value".len() as u64;
    println!("FlareDB: writing a hash of {elements} fields");
    loader.fill(Kind::Hash, "large", 0..elements).await?;
    host::wait_idle(&ours.servers.pids, SETTLE_AFTER_PRELOAD).await;

    let idle = async {
        sleep(suite.rounds.duration()).await;
        Ok(())
    };
    let before = longest_write_ms(&writer, idle).await?;
    let began = Instant::now();
    let deleting = async {
        loader.call::<()>("DEL large").await?;
        while bytes().await? > empty {
            ensure(began.elapsed() < TIMEOUT, "the sweep does not end").map_err(Error::Broken)?;
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    };
    let during = longest_write_ms(&writer, deleting).await?;
    let name = format!(
        "longest SET while {elements} fields are deleted and swept in {:.1} s ({before:.1} ms before)",
        began.elapsed().as_secs_f64()
    );
    record.floors.push(Floor::new(name, during, " ms", Bound::AtMost(50.0)));
    Ok(())
}

/// Writes one key in a closed loop until `work` ends.
pub(super) async fn longest_write_ms(
    writer: &Loader,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<f64, Error> {
    let is_done = Cell::new(false);
    let writing = async {
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            let began = Instant::now();
            writer.call::<()>("SET other value").await?;
            longest = longest.max(began.elapsed());
        }
        Ok(longest.as_secs_f64() * 1e3)
    };
    let working = async { work.await.map(|()| is_done.set(true)) };
    Ok(tokio::try_join!(writing, working)?.0)
}
