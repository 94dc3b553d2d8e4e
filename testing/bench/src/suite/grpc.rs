//! The sections that call a strong namespace through `rdb-client`.

use super::{Section, Suite};
use crate::etcd::Etcd;
use crate::flaredb::FlareDb;
use crate::host;
use crate::record::{Record, Servers};
use crate::summary::Spread;
use crate::target::{Access, Target, label};
use rdb_load::{Load, Workload};
use rdb_testkit::Error;

/// The share of its peak throughput at which a system's latency is measured.
const OPEN_LOAD: f64 = 0.7;

/// The strong, unary, YCSB and latency sections.
pub(super) async fn against_etcd(
    suite: &Suite,
    ours: bool,
    peers: bool,
    record: &mut Record,
) -> Result<(), Error> {
    let sections = [Section::Strong, Section::Unary, Section::Ycsb, Section::Latency];
    if !sections.into_iter().any(|it| suite.runs(it)) {
        return Ok(());
    }
    let (mut targets, mut unary) = (Vec::new(), Vec::new());
    let (_stores, _etcd);
    if ours {
        let stores = FlareDb::start(&suite.server).await?;
        let target = strong(suite, &stores, "FlareDB", suite.keys).await?;
        unary.push(Target { access: Access::FlareDb(stores.strong(true)?), ..target.clone() });
        targets.push(target);
        _stores = stores;
    }
    if peers && let Some(program) = host::find_or_report("etcd") {
        let etcd = Etcd::start(&program).await?;
        let access = Access::Etcd(etcd.leader.clone());
        let target = preloaded(suite, etcd.servers(), access, suite.keys).await?;
        unary.push(target.clone());
        targets.push(target);
        _etcd = etcd;
    }
    if suite.runs(Section::Strong) {
        let callers = match &suite.callers[..] {
            [] => &[1, 64, 256],
            given => given,
        };
        let each = |op| callers.iter().map(move |count| (op, *count as usize));
        let loads = Vec::from_iter(suite.ops().iter().copied().flat_map(each));
        closed(suite, &targets, "", &loads, record).await?;
    }
    if suite.runs(Section::Unary) {
        let loads = [(Workload::Put, suite.callers_or(64))];
        closed(suite, &unary, "unary ", &loads, record).await?;
    }
    if suite.runs(Section::Ycsb) {
        use Workload::{A, B, C, D, E, F};
        let loads = [A, B, C, D, E, F].map(|it| (it, suite.callers_or(64)));
        closed(suite, &targets, "", &loads, record).await?;
    }
    if suite.runs(Section::Latency) {
        open(suite, &targets, record).await?;
    }
    Ok(())
}

/// The scale section. It measures two fresh clusters.
pub(super) async fn scale(suite: &Suite, record: &mut Record) -> Result<(), Error> {
    if !suite.runs(Section::Scale) {
        return Ok(());
    }
    let (mut clusters, mut targets) = (Vec::new(), Vec::new());
    let mut sizes = vec![suite.scale_keys, suite.keys];
    sizes.dedup();
    for keys in sizes {
        let stores = FlareDb::start(&suite.server).await?;
        targets.push(strong(suite, &stores, &format!("FlareDB, {keys} keys"), keys).await?);
        clusters.push(stores);
    }
    let loads = Vec::from_iter(suite.ops().iter().map(|op| (*op, suite.callers_or(256))));
    closed(suite, &targets, "scale: ", &loads, record).await
}

async fn strong(suite: &Suite, stores: &FlareDb, name: &str, keys: u64) -> Result<Target, Error> {
    let access = Access::FlareDb(stores.strong(suite.unary)?);
    preloaded(suite, stores.servers(name), access, keys).await
}

async fn preloaded(
    suite: &Suite,
    servers: Servers,
    access: Access,
    keys: u64,
) -> Result<Target, Error> {
    Target::preloaded(servers, access, keys, suite.value_bytes as usize).await
}

/// Measures each workload with its number of callers in a closed loop. The targets alternate.
async fn closed(
    suite: &Suite,
    targets: &[Target],
    prefix: &str,
    loads: &[(Workload, usize)],
    record: &mut Record,
) -> Result<(), Error> {
    for round in suite.rounds.each() {
        for &(workload, callers) in loads {
            let name = format!("{prefix}{}", label(workload, callers));
            let load = Load { workload, duration: suite.rounds.duration(), rate: None };
            for target in targets {
                target.sample(record, round, &name, load, callers).await?;
            }
        }
    }
    Ok(())
}

/// Measures an open loop at a share of each target's own median closed-loop throughput.
async fn open(suite: &Suite, targets: &[Target], record: &mut Record) -> Result<(), Error> {
    let callers = suite.callers_or(256);
    if !suite.runs(Section::Strong) {
        let loads = Vec::from_iter(suite.ops().iter().map(|op| (*op, callers)));
        closed(suite, targets, "", &loads, record).await?;
    }
    for round in suite.rounds.each() {
        for &workload in suite.ops() {
            let (closed, percent) = (label(workload, callers), OPEN_LOAD * 100.0);
            let name = format!("{workload} at {percent:.0}% load");
            for target in targets {
                let peaks = record.samples.iter();
                let peaks = peaks.filter(|it| it.workload == closed && it.system == target.system);
                let peak = Spread::of(peaks.map(|it| it.measured.per_second));
                let load = Load {
                    workload,
                    duration: suite.rounds.duration(),
                    rate: Some((OPEN_LOAD * peak.map_or(0.0, |it| it.median)).max(1.0)),
                };
                target.sample(record, round, &name, load, callers).await?;
            }
        }
    }
    Ok(())
}
