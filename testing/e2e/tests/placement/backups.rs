//! Tests backups, restores and scrubs of namespaces that are on different stores.

use super::*;
use bytes::Bytes;
use rdb_client::{BackupBlocks, NamespaceOptions, PutOptions};
use rdb_proto::backup::{self, CreateRequest, block::Kind, load_request::Step};
use rdb_types::Mode;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

type Pairs = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub(super) struct Backup {
    header: backup::Header,
    namespaces: BTreeMap<String, (backup::Namespace, Pairs)>,
}

impl Backup {
    pub(super) async fn read(mut blocks: BackupBlocks) -> Backup {
        let (mut backup, mut name) = (Backup::default(), String::new());
        loop {
            match blocks.next().await.unwrap().unwrap().kind.unwrap() {
                Kind::Header(header) => backup.header = header,
                Kind::Namespace(it) => {
                    name.clone_from(&it.name);
                    backup.namespaces.insert(name.clone(), (it, Pairs::new()));
                }
                Kind::Records(batch) => {
                    let pairs = &mut backup.namespaces.get_mut(&name).unwrap().1;
                    pairs.extend(batch.records.into_iter().map(|it| (it.key, it.value)));
                }
                Kind::Conflicts(_) => {}
                Kind::Trailer(_) => return backup,
            }
        }
    }

    pub(super) fn pairs(&self, namespace: &str) -> &Pairs {
        &self.namespaces[namespace].1
    }
}

/// A client of the store with this id, which outwaits a busy machine.
pub(super) fn through(cluster: &Cluster, id: u32) -> Client {
    let options = ClientOptions::new([cluster.addr(id as usize - 1).to_string()]);
    Client::new(options.with_request_timeout(Duration::from_secs(60))).unwrap()
}

/// Creates a namespace whose only replica is on the store with this id.
pub(super) async fn create_on(client: &Client, name: &str, mode: Mode, id: u32) {
    client.create_namespace(name, NamespaceOptions::new(mode).with_replicas(1)).await.unwrap();
    let now = settled(client, name).await.stores[0];
    if now != id {
        move_replica(client, name, now, id).await;
    }
}

pub(super) async fn put(client: &Client, namespace: &str, key: &str, value: impl Into<Bytes>) {
    let value = value.into();
    eventually(SETTLE, &format!("{namespace}/{key} is written"), async || {
        let put = client.put(namespace, key.to_owned(), value.clone(), PutOptions::default());
        put.await.map_err(|error| error.to_string())
    })
    .await;
}

/// Writes 1, 2, 3 and so on, each to the first place and then to the second, until `check` is done.
pub(super) async fn while_counting(
    places: [(&Client, &str, &str); 2],
    check: impl Future<Output = ()>,
) {
    let is_done = AtomicBool::new(false);
    let write = async |number: u64| {
        for (client, namespace, key) in places {
            put(client, namespace, key, number.to_string()).await;
        }
    };
    write(1).await;
    let count = async {
        for number in (2..).take_while(|_| !is_done.load(SeqCst)) {
            write(number).await;
        }
    };
    tokio::join!(count, async {
        check.await;
        is_done.store(true, SeqCst);
    });
}

#[track_caller]
pub(super) fn assert_one_time(first: &[u8], second: &[u8]) {
    let [first, second] =
        [first, second].map(|it| str::from_utf8(it).unwrap().parse::<u64>().unwrap());
    assert!(first == second || first == second + 1, "the first is {first}, the second {second}");
}

/// A write takes less time than a message between stores, so views that were merely taken together would differ.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_through_any_store_is_one_point_in_time() {
    let mut cluster = prepare(3, &[]);
    cluster.add_mesh(Duration::from_millis(15)).await;
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create_on(&client, "first", Mode::Strong, 1).await;
    create_on(&client, "second", Mode::Strong, 2).await;
    create_on(&client, "cart", Mode::Eventual, 2).await;
    let stores = [1, 2, 3].map(|id| through(&cluster, id));
    put(&stores[1], "cart", "item", "1").await;

    let backups = async {
        for store in stores.iter().cycle().take(6) {
            let backup = Backup::read(store.start_backup(Default::default()).await.unwrap()).await;
            assert_one_time(&backup.pairs("first")[&b"n"[..]], &backup.pairs("second")[&b"n"[..]]);
            assert_eq!(backup.pairs("cart").len(), 1);
            let replicas = backup.namespaces.iter().map(|(name, it)| (&**name, it.0.replicas));
            let expected = [("cart", 1), ("default", 0), ("first", 1), ("second", 1)];
            assert_eq!(Vec::from_iter(replicas), expected.map(|(name, count)| (name, Some(count))));
        }
    };
    while_counting([(&stores[0], "first", "n"), (&stores[1], "second", "n")], backups).await;

    let stale = CreateRequest { stale: true, ..CreateRequest::default() };
    let refused = stores[0].start_backup(stale.clone()).await.unwrap_err();
    assert!(refused.message.contains("no replica of namespace second"), "{refused}");
    let blocks = stores[0].start_backup(CreateRequest { accepts_absent: true, ..stale }).await;
    let backup = Backup::read(blocks.unwrap()).await;
    assert_eq!(Vec::from_iter(backup.namespaces.keys()), ["default", "first"]);
    assert_eq!(backup.header.absent_namespaces, ["second", "cart"]);
    assert!(backup.header.spans_times);

    cluster.kill(1);
    eventually(SETTLE, "a backup names the namespace that it cannot read", async || {
        let error = client_of(&cluster, &[0]).start_backup(Default::default()).await.unwrap_err();
        let is_named = error.message.contains("no replica of namespace second responds");
        is_named.then_some(()).ok_or_else(|| error.to_string())
    })
    .await;
    let blocks = eventually(SETTLE, "the other namespaces can be backed up", async || {
        stores[2]
            .start_backup(CreateRequest {
                namespaces: vec!["first".to_owned()],
                ..Default::default()
            })
            .await
            .map_err(|it| it.to_string())
    });
    assert!(Backup::read(blocks.await).await.header.missed_stores.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_and_a_restore_outlast_splits_and_moves() {
    let (cluster, client) = start(3, &[], true).await;
    let store = through(&cluster, 3);
    create_on(&client, "large", Mode::Strong, 1).await;
    // More than the stores and the connection buffer.
    let value = Bytes::from(vec![7; 512 << 10]);
    for number in 0..24 {
        put(&through(&cluster, 1), "large", &format!("{number:02}"), value.clone()).await;
    }
    let blocks = store
        .start_backup(CreateRequest { namespaces: vec!["large".to_owned()], ..Default::default() })
        .await
        .unwrap();
    put(&store, "large", "later", "v").await;
    move_replica(&client, "large", 1, 2).await;
    let backup = Backup::read(blocks).await;
    assert_eq!(Vec::from_iter(backup.pairs("large").values()), [&value; 24]);

    let scrubs = eventually(SETTLE, "the scrub ends", async || {
        let scrubs = store.poll_scrub("large", 1).await.map_err(|error| error.to_string())?;
        let progress = scrubs.iter().map(|it| Some((it.store_id, it.progress.clone()?)));
        let progress: Option<Vec<_>> = progress.collect();
        progress.filter(|all| all.iter().all(|it| it.1.done)).ok_or(format!("{scrubs:?}"))
    });
    let [(2, scrub)] = &scrubs.await[..] else { panic!("only store 2 holds the namespace") };
    assert!(scrub.error.is_empty() && scrub.corruption.is_empty() && scrub.read_bytes > 12 << 20);

    let step = async |step| crate::cli::backup::step(&store, "default", step).await.unwrap();
    let load = async |number: u32| {
        let record = backup::Record { key: number.to_string().into(), ..Default::default() };
        step(Step::Records(backup::Records { records: vec![record] })).await
    };
    let hidden = step(Step::Begin(backup::Begin::default())).await.hidden_namespace;
    let (is_done, mut count) = (AtomicBool::new(false), 0);
    let loading = async {
        while !is_done.load(SeqCst) {
            load(count).await;
            count += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::join!(loading, async {
        client.set_replicas(&hidden, 1, false).await.unwrap();
        let region = region_where(&client, &hidden, |it| it.stores.len() == 1 && is_settled(it));
        let from = region.await.stores[0];
        move_replica(&client, &hidden, from, if from == 1 { 2 } else { 1 }).await;
        is_done.store(true, SeqCst);
    });
    let all = Backup::read(store.start_backup(Default::default()).await.unwrap()).await;
    assert!(all.header.skipped_namespaces.is_empty() && all.pairs("default").is_empty());
    load(count).await;
    while !step(Step::Publish(backup::Publish {})).await.is_published {}
    let all = Backup::read(store.start_backup(Default::default()).await.unwrap()).await;
    assert_eq!(all.pairs("default").len(), count as usize + 1);
    let found = store.inspect_restore(vec!["default".to_owned()]).await.unwrap();
    assert_eq!(found.max_replicas, 3);
}
