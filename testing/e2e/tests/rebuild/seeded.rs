//! Damages a random file of one store of three, under load. `DAMAGE_CASES` sets the number of seeds (`make damage`).

use super::*;
use futures::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;

const NAMESPACES: [&str; 2] = ["default", "cart"];

fn value_of(key: u64) -> Vec<u8> {
    Rng::new(key).bytes(if key < 40 { 64 << 10 } else { 100 })
}

/// Returns a description. It picks the kind of file first, because most files are small.
fn damage(data_dir: &Path, rng: &mut Rng) -> String {
    let entries = [data_dir.to_owned(), data_dir.join("db")].map(|it| fs::read_dir(it).unwrap());
    let mut files = Vec::from_iter(entries.into_iter().flatten().map(|it| it.unwrap().path()));
    files.retain(|it| it.is_file() && it.metadata().unwrap().len() > 0);
    files.sort();
    let kind = *rng.one_of(&[".journal", ".sst", "MANIFEST", ""]);
    let is_of_kind = |path: &std::path::PathBuf| path.to_str().unwrap().contains(kind);
    if files.iter().any(is_of_kind) {
        files.retain(is_of_kind);
    }
    let path = rng.one_of(&files);
    let mut bytes = fs::read(path).unwrap();
    // The end of a journal segment is preallocated.
    let used = bytes.iter().rposition(|it| *it != 0).unwrap_or(0) + 1;
    let (at, how) = (
        rng.below(used as u64) as usize,
        *rng.one_of(&["flip", "flip", "flip", "zero", "truncate", "remove"]),
    );
    match how {
        "flip" => bytes[at] ^= 1 << rng.below(8),
        "zero" => bytes.chunks_mut(512).nth(at / 512).unwrap().fill(0),
        _ => bytes.truncate(at),
    }
    if how == "remove" { fs::remove_file(path) } else { fs::write(path, bytes) }.unwrap();
    format!("{how} {} at {at} of {used}", path.strip_prefix(data_dir).unwrap().display())
}

/// Waits until the third store has stopped, or all stores are up and have read all their data.
async fn outcome(cluster: &mut Cluster) -> &'static str {
    eventually(REBUILD, "the store is intact or has stopped", async || {
        if let Some(status) = cluster.node_mut(2).ended().unwrap() {
            assert_eq!(status.code(), Some(1));
            return Ok("stopped");
        }
        let ids = members(cluster).await?;
        ensure(
            cluster.metric(2, "flaredb_last_scrub_timestamp_seconds").await? > 0.0,
            "no scrub has ended",
        )?;
        let ready = http::get(cluster.http_addr(2), "/readyz").await?;
        ensure(ready.status == 200, ready.body)
            .map(|()| if ids[2] == 3 { "unaffected" } else { "rebuilt" })
    })
    .await
}

async fn run(seed: u64) -> &'static str {
    let (mut cluster, mut rng) = (Cluster::start(3, &ARGS).await, Rng::new(seed));
    let stores = [Plain::on(&cluster, 0).await, Plain::on(&cluster, 2).await];
    let (acknowledged, is_done) = (RefCell::new(Vec::new()), Cell::new(false));
    let load = async {
        for key in (0..).take_while(|_| !is_done.get()) {
            let (store, namespace) = (key as usize % 2, NAMESPACES[key as usize / 2 % 2]);
            let put = rdb_proto::kv::PutRequest {
                namespace: namespace.into(),
                key: key.to_string().into(),
                value: value_of(key).into(),
                ..Default::default()
            };
            if stores[store]
                .clone()
                .namespace(namespace)
                .timeout(Duration::from_secs(2))
                .put_as(put)
                .await
                .is_ok()
            {
                acknowledged.borrow_mut().push((store, namespace, key));
            }
            // The damaged store may fail a read, but must not give a wrong answer.
            let earlier = acknowledged.borrow().get(key as usize % 200).copied();
            if let Some((_, namespace, key)) = earlier.filter(|it| it.0 == 1 || it.1 == "default")
                && let Ok(read) = stores[1]
                    .clone()
                    .namespace(namespace)
                    .timeout(Duration::from_secs(2))
                    .get(&key.to_string())
                    .await
            {
                assert!(
                    read.value == value_of(key),
                    "seed {seed}: a wrong read of {namespace}/{key}"
                );
            }
            tokio::time::sleep(Duration::from_millis(if key < 200 { 5 } else { 40 })).await;
        }
    };
    let fault = async {
        let count = rng.between(150, 280) as usize;
        eventually(REBUILD, "the load runs", async || {
            ensure(acknowledged.borrow().len() >= count, "too few writes")
        })
        .await;
        let signal = *rng.one_of(&["KILL", "TERM"]);
        match signal {
            "KILL" => cluster.kill(2),
            _ => assert!(cluster.stop(2).await.success()),
        }
        let damage = damage(cluster.node(2).data_dir(), &mut rng);
        println!("seed {seed}: SIG{signal}, {damage}");
        cluster.node_mut(2).set_flag("--scrub-interval", "1s");
        cluster.launch(2);
        let outcome = outcome(&mut cluster).await;
        println!(
            "seed {seed}: {outcome} {}",
            cluster.node(2).log_tail((outcome == "stopped").into())
        );
        is_done.set(true);
        outcome
    };
    let ((), outcome) = tokio::join!(load, fault);

    let (acknowledged, is_stopped) = (acknowledged.into_inner(), outcome == "stopped");
    for (store, namespace) in
        (0..3 - usize::from(is_stopped)).flat_map(|it| NAMESPACES.map(|name| (it, name)))
    {
        eventually(
            REBUILD,
            &format!("seed {seed}: store index {store} has all writes to {namespace}"),
            async || {
                let scan = client_of(&cluster, store).scan(namespace, Default::default());
                let found: BTreeMap<_, _> = scan
                    .map_ok(|it| (it.key, it.value))
                    .try_collect()
                    .await
                    .map_err(|it| it.to_string())?;
                // A store that has stopped still holds its last eventual writes.
                let mut expected = acknowledged
                    .iter()
                    .filter(|it| it.1 == namespace && !(is_stopped && (it.0, it.1) == (1, "cart")));
                expected.try_for_each(|(.., key)| {
                    ensure(
                        found
                            .get(key.to_string().as_bytes())
                            .is_some_and(|it| *it == value_of(*key)),
                        key,
                    )
                })
            },
        )
        .await;
    }
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_to_any_file_never_gives_a_wrong_answer() {
    let cases = std::env::var("DAMAGE_CASES").map_or(2, |it| it.parse().unwrap());
    let at_once = 2 * std::thread::available_parallelism().unwrap().get();
    let outcomes: Vec<_> =
        futures::stream::iter(1..=cases).map(run).buffer_unordered(at_once).collect().await;
    for outcome in ["unaffected", "rebuilt", "stopped"] {
        println!("{outcome}: {} of {cases}", outcomes.iter().filter(|it| **it == outcome).count());
    }
}
