//! Data directories of release 0.5.0, whose stores were killed in the middle of an operation.
//!
//! In each, the namespace `data` has the hash `big` and some strings. A test first reads the directories without starting them,
//! to show that the operation was caught midway.

use crate::compat::data_dirs_0_4::flaredb;
use crate::compat::dataset::{cli, redis};
use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME};
use crate::compat::migration::data_dir;
use crate::compat::{LONG_TIMEOUTS, TIMEOUT, client_of, released};
use rdb_client::proto::kv::Mode;
use rdb_client::proto::placement::ListRegionsRequest;
use rdb_client::proto::raft::{NamespaceReport, RegionDescriptor};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::wait::eventually;
use rdb_region::meta::MetaState;
use rdb_region::{NamespaceState, RegionState, deferred};
use rdb_server::server::Store;
use rdb_storage::{Family, JournalEngine, KeyRange, View};
use rdb_testkit::wait::ensure;
use rdb_types::NamespaceId;
use std::net::SocketAddr;
use std::time::Duration;

const FIELD_BYTES: usize = 50_000;
/// With this many fields, a copy of `big` is too large for one commit.
const MANY: usize = 340;
const BIG_BYTES: u64 = (MANY * FIELD_BYTES) as u64;
const STRINGS: [&str; 4] = ["a", "k", "target", "z"];

/// An operation to interrupt.
struct Case {
    name: &'static str,
    stores: u16,
    fields: usize,
    /// The CLI commands that create `data`.
    setup: &'static [&'static str],
    /// Gets a replica's state of `data`, and the size of the store's values.
    is_midway: fn(&NamespaceState, u64) -> bool,
}

const SPLIT: Case = Case {
    name: "mid-split",
    stores: 3,
    fields: 4,
    setup: &["cluster enable-placement --yes", "cluster pause-moves", "ns create data --sharded"],
    is_midway: |it, _| it.pending_split.is_some(),
};
const SWITCH: Case = Case {
    name: "mid-switch",
    stores: 3,
    fields: 4,
    setup: &["ns create data --mode eventual --max-unreplicated 1h"],
    is_midway: |it, _| it.sealing.is_some(),
};
const RESTORE: Case = Case {
    name: "mid-restore",
    stores: 1,
    fields: MANY,
    setup: &["ns create data"],
    is_midway: |it, _| it.is_restoring() && (1..BIG_BYTES).contains(&it.bytes),
};
const WRITE: Case = Case {
    name: "mid-write",
    stores: 1,
    fields: MANY,
    setup: &["ns create data"],
    is_midway: |it, _| it.deferred.iter().any(|rows| !deferred::is_committed(rows)),
};
const RENAME: Case = Case {
    name: "mid-rename",
    stores: 1,
    fields: MANY,
    setup: &["ns create data --mode eventual --atomics local"],
    is_midway: |_, bytes| (BIG_BYTES * 21 / 20..BIG_BYTES * 39 / 20).contains(&bytes),
};

fn value(field: usize) -> String {
    format!("{field}{}{field}", "x".repeat(FIELD_BYTES))
}

async fn select(port: SocketAddr) -> Resp {
    let mut resp = Resp::connect(port).await;
    resp.expect(&[("SELECT data", "+OK")]).await;
    resp
}

/// Checks that a hash has only right values, and returns their number.
async fn right_fields(resp: &mut Resp, key: &str) -> usize {
    let mut count = 0;
    for field in 0..MANY {
        let reply = resp.run(&format!("HGET {key} {field}")).await;
        if reply.starts_with('"') {
            assert!(reply.trim_matches('"') == value(field), "field {field} of {key} differs");
            count += 1;
        }
    }
    assert_eq!(resp.run(&format!("HLEN {key}")).await, format!(":{count}"));
    count
}

impl Case {
    fn was_caught(&self) -> bool {
        let fixture = Fixture::unpack(self.name, SHORT_DOWNTIME);
        (1..=self.stores).any(|id| {
            let path = data_dir(&fixture, id.into()).join("db");
            let engine = JournalEngine::open_default(&path).unwrap();
            let records = engine.scan(Family::Data, &KeyRange::all(), false);
            let bytes = records.map(|it| it.unwrap().1.len() as u64).sum();
            let tables = MetaState::load(&engine).unwrap();
            let row = tables.namespace("data").unwrap();
            tables.regions_of(row).iter().any(|region| {
                let descriptor = RegionDescriptor { id: region.0, ..Default::default() };
                let state = RegionState::load(descriptor, &engine).unwrap();
                state
                    .namespaces
                    .get(&NamespaceId(row.id))
                    .is_some_and(|it| (self.is_midway)(it, bytes))
            })
        })
    }

    async fn open(&self) -> (Fixture, Vec<Store>) {
        assert!(self.was_caught(), "{} was not killed midway", self.name);
        let fixture = Fixture::unpack(self.name, SHORT_DOWNTIME);
        let (ids, any_port) = (Vec::from_iter(1..=self.stores), ([127, 0, 0, 1], 0).into());
        let stores = fixture.start(&ids, |it| it.resp.addr = Some(any_port)).await.unwrap();
        for store in &stores {
            eventually(TIMEOUT, "ready", async || ensure(store.ready(), self.name)).await;
        }
        (fixture, stores)
    }

    /// Checks `big` and these strings through every store, and audits the replicas.
    async fn assert_whole(&self, stores: &[Store], strings: &[&str]) {
        for store in stores {
            let mut resp = select(store.resp_addr().unwrap()).await;
            assert_eq!(right_fields(&mut resp, "big").await, self.fields);
            for key in strings {
                assert_eq!(resp.run(&format!("GET {key}")).await, format!("\"of-{key}\""));
            }
            assert_eq!(resp.run("DBSIZE").await, format!(":{}", STRINGS.len() + 1));
        }
        flaredb(stores[0].addr(), &["verify", "data", "--deep"]).await;
    }

    /// Has the release fill `data`. `interrupt` starts the operation, and returns when it is time for the kill.
    async fn write(&self, interrupt: impl AsyncFn(&Cluster, SocketAddr) -> Interrupted) {
        for _ in 0..10 {
            let args = [&["--reserve=0"][..], &LONG_TIMEOUTS].concat();
            let (count, program) = (usize::from(self.stores), released("rdb-server"));
            let mut cluster = Cluster::prepare(count, &args);
            (0..count).for_each(|store| cluster.node_mut(store).set_program(&program));
            let ports = add_ports(&mut cluster);
            if count > 1 {
                // Slow links stretch the steps of a split and a seal.
                cluster.add_mesh(Duration::from_millis(60)).await;
            }
            cluster.start_all().await.unwrap();
            cli(&cluster, self.setup).await;
            for (key, port) in STRINGS.iter().zip(ports.iter().cycle()) {
                redis(port.addr(), "data", &[&format!("SET {key} of-{key}")]).await;
            }
            let mut resp = select(ports[0].addr()).await;
            for field in 0..self.fields {
                assert_eq!(
                    resp.call(&["HSET", "big", &field.to_string(), &value(field)]).await,
                    ":1"
                );
            }
            let caller = interrupt(&cluster, ports[0].addr()).await;
            cluster.kill_all(&Vec::from_iter(0..count));
            drop(caller);
            fixture::pack(self.name, &cluster, 1..=self.stores);
            if self.was_caught() {
                return;
            }
        }
        panic!("{} was never killed midway", self.name);
    }
}

/// The client of the operation, which must last until the kill.
type Interrupted = Box<dyn Send>;

fn spawn_cli(cluster: &Cluster, line: &str) -> Interrupted {
    let mut command = tokio::process::Command::new(released("flaredb"));
    command.args(["--timeout", "45s", "--endpoints", &cluster.addr(0).to_string()]);
    Box::new(command.args(line.split(' ')).kill_on_drop(true).spawn().unwrap())
}

/// Polls without a pause, because the state that it waits for is brief.
async fn until_reported(cluster: &Cluster, is_due: impl Fn(&NamespaceReport) -> bool) {
    let poll = async {
        loop {
            let regions = cluster.status(0).await.unwrap().regions;
            if regions.iter().flat_map(|it| &it.namespaces).any(&is_due) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect("the operation is reported");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_finishes() {
    let (_fixture, stores) = SPLIT.open().await;
    eventually(TIMEOUT, "two shards", async || {
        let request = ListRegionsRequest { namespace: "data".to_owned(), region_id: 0 };
        let listed = client_of(stores[0].addr()).list_regions(request).await;
        let all = listed.map_err(|it| it.to_string())?.regions;
        let is_settled = all.iter().all(|it| it.pending.is_empty() && it.leader != 0);
        ensure(all.len() == 2 && is_settled, format!("{all:?}"))
    })
    .await;
    SPLIT.assert_whole(&stores, &STRINGS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_finishes() {
    let (_fixture, stores) = SWITCH.open().await;
    for client in stores.iter().map(|store| client_of(store.addr())) {
        eventually(TIMEOUT, "data is strong", async || {
            let it = client.describe_namespace("data").await.map_err(|it| it.to_string())?;
            let bound = it.policies.as_ref().unwrap().max_unreplicated_ms;
            ensure((it.mode(), bound) == (Mode::Strong, Some(3_600_000)), format!("{it:?}"))
        })
        .await;
    }
    SWITCH.assert_whole(&stores, &STRINGS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_serves_nothing_until_it_is_repeated() {
    let (_fixture, stores) = RESTORE.open().await;
    let (addr, file) = (stores[0].addr(), fixture::path(RESTORE.name, "backup"));
    assert!(client_of(addr).describe_namespace("data").await.unwrap().restoring);
    flaredb(addr, &["backup", "restore", file.to_str().unwrap()]).await;
    RESTORE.assert_whole(&stores, &STRINGS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_strong_write_has_no_effect_until_it_is_repeated() {
    let (_fixture, stores) = WRITE.open().await;
    WRITE.assert_whole(&stores, &STRINGS).await;
    rename_again(&stores[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_eventual_rename_keeps_its_source_until_it_is_repeated() {
    let (_fixture, stores) = RENAME.open().await;
    RENAME.assert_whole(&stores, &["a", "k", "z"]).await;
    let copied = right_fields(&mut select(stores[0].resp_addr().unwrap()).await, "target").await;
    assert!((1..MANY).contains(&copied), "{copied}");
    rename_again(&stores[0]).await;
}

async fn rename_again(store: &Store) {
    let mut resp = select(store.resp_addr().unwrap()).await;
    resp.expect(&[("RENAME big target", "+OK"), ("EXISTS big", ":0")]).await;
    assert_eq!(right_fields(&mut resp, "target").await, MANY);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures_of_0_5_0_midway() {
    SPLIT
        .write(async |cluster, _| {
            let caller = spawn_cli(cluster, "ns split data b");
            until_reported(cluster, |it| it.is_ready_to_split).await;
            caller
        })
        .await;
    SWITCH
        .write(async |cluster, _| {
            let caller = spawn_cli(cluster, "ns set-mode data strong");
            until_reported(cluster, |it| it.sealing).await;
            caller
        })
        .await;
    RESTORE
        .write(async |cluster, port| {
            cli(cluster, &["backup create data.backup -n data"]).await;
            let file = fixture::path(RESTORE.name, "backup");
            std::fs::copy(cluster.dir().join("data.backup"), &file).unwrap();
            redis(port, "data", &["FLUSHDB"]).await;
            until_reported(cluster, |it| it.namespace_id > 1 && it.bytes == 0).await;
            let caller = spawn_cli(cluster, &format!("backup restore {}", file.display()));
            until_reported(cluster, |it| it.restoring && it.bytes > BIG_BYTES / 10).await;
            caller
        })
        .await;
    WRITE
        .write(async |cluster, port| {
            let applied = async || cluster.report(0, DATA).await.unwrap().applied_index;
            let (mut resp, before) = (select(port).await, applied().await);
            resp.send("RENAME big target").await;
            let poll = async { while applied().await < before + 3 {} };
            tokio::time::timeout(TIMEOUT, poll).await.expect("the upload begins");
            Box::new(resp) as Interrupted
        })
        .await;
    RENAME
        .write(async |cluster, port| {
            let mut resp = select(port).await;
            resp.send("RENAME big target").await;
            until_reported(cluster, |it| it.bytes > BIG_BYTES * 11 / 10).await;
            Box::new(resp) as Interrupted
        })
        .await;
}
