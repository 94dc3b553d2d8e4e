//! RDB files that Valkey writes and loads.

use super::{Valkey, assert_same, fill_all, start};
use crate::cli::collections::{fill, run_all};
use crate::cli::real_stores::{endpoints, json};
use crate::cli::run;

impl Valkey {
    pub(super) fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_and_database_moves_in_and_out_through_files() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, file) = (endpoints(&cluster), source.file("dump.rdb"));
    fill_all(&mut source).await;
    run_all(&mut source.redis, &["SELECT 7", "SET string seven", "SELECT 0", "SAVE"]).await;
    let dry = json(&at, &["import", &file, "--dry-run"]);
    let merged = run(&at, &["import", &file, "-n", "default"]);
    assert!(merged.code == 2 && merged.err.contains("--database"), "{}", merged.err);
    store.expect(&[("DBSIZE", ":0")]).await;
    assert_eq!(json(&at, &["import", &file])["records"], dry["records"]);
    assert_same(&mut source.redis, &mut store).await;

    let mut back = Valkey::start(&[("--sanitize-dump-payload", "yes")]).await.unwrap();
    let ran = run(&at, &["export", &back.file("dump.rdb")]);
    assert!(ran.code == 0 && ran.err.contains("needs Valkey 9"), "{}", ran.err);
    run_all(&mut back.redis, &["DEBUG RELOAD NOSAVE"]).await;
    assert_same(&mut source.redis, &mut back.redis).await;
    back.redis.expect(&[("SELECT 7", "+OK"), ("FCALL_RO get 1 string", "\"seven\"")]).await;

    let compressed = back.file("redis.rdb.gz");
    assert_eq!(run(&at, &["export", &compressed, "--rdb-for", "redis"]).code, 0);
    json(&at, &["import", &compressed, "--database", "0", "-n", "again"]);
    run_all(&mut store, &["SELECT again"]).await;
    assert_same(&mut source.redis, &mut store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_or_damaged_file_writes_nothing() {
    let Some(mut source) = Valkey::start(&[("--rdbcompression", "no")]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    fill(&mut source.redis).await;
    run_all(&mut source.redis, &["SELECT 1", "SET last 0123456789abcdefghij", "SAVE"]).await;
    let (file, whole) = (source.file("bad.rdb"), std::fs::read(source.file("dump.rdb")).unwrap());
    let mut flipped = whole.clone();
    flipped[whole.len() - 15] ^= 1;
    for (bytes, why) in [
        (&whole[..whole.len() / 2], "truncated"),
        (&whole[..whole.len() - 1], "truncated"),
        (&flipped, "checksum"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let ran = run(&endpoints(&cluster), &["import", &file]);
        assert!(ran.code == 1 && ran.err.contains(why), "{why}: {}", ran.err);
        store.expect(&[("DBSIZE", ":0")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_of_a_module_is_named_and_the_rest_is_imported() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let file = cluster.dir().join("module.rdb");
    // A value of the module ReJSON-RL with one string, opcode 107 of Redis Enterprise, a plain key, and no checksum.
    let module = b"\x07\x03doc\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x02{}\x00";
    std::fs::write(
        &file,
        [&b"REDIS0009\xfe\x00"[..], module, b"\x6b\x05\x00\x01k\x01v\xff", &[0; 8]].concat(),
    )
    .unwrap();
    let ran = run(&endpoints(&cluster), &["import", file.to_str().unwrap()]);
    assert!(
        ran.code == 1 && ran.err.contains("not copied: doc: ") && ran.err.contains("ReJSON-RL"),
        "{}",
        ran.err
    );
    store.expect(&[("DBSIZE", ":1"), ("GET k", "\"v\"")]).await;
}
