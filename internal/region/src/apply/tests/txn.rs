//! Tests transactions in apply.

use super::*;
use prost::Message;
use rdb_proto::kv::compare::Relation;
use rdb_proto::kv::{Compare, TxnOp, TxnRequest, TxnResponse};
use std::time::Duration;

fn op(request: &TxnRequest, id: &'static str) -> WriteOp {
    WriteOp {
        namespace_id: 1,
        epoch: 1,
        kind: Kind::Txn.into(),
        key: request.bounds().0,
        value: request.encode_to_vec().into(),
        request_id: id.into(),
        max_value_bytes: 1 << 20,
        ..WriteOp::default()
    }
}

fn response(result: Result<Applied, Error>) -> Result<TxnResponse, Error> {
    result.map(|applied| TxnResponse::decode(applied.txn).unwrap())
}

impl Region {
    fn txn(
        &mut self,
        at_ms: u64,
        ops: impl IntoIterator<Item = TxnOp>,
    ) -> Result<TxnResponse, Error> {
        response(self.write(at_ms, op(&TxnRequest::of(ops), "")))
    }
}

fn put(key: &str, value: impl Into<Bytes>) -> TxnOp {
    TxnOp::put(key.to_owned(), value, None)
}

#[test]
fn operations_see_earlier_writes_and_share_one_revision() {
    let mut region = Region::new();
    region.txn(T0, [put("a/1", "old"), put("a/2", "gone")]).unwrap();
    let ops = [
        TxnOp::delete("a/2"),
        TxnOp::append("a/1", "er"),
        TxnOp::increment("a/3", 5),
        TxnOp::increment("a/3", -7),
        TxnOp::get_prefix("a/", 0),
    ];
    let done = region.txn(T0 + 1, ops).unwrap();
    assert_eq!((done.results[1].length, done.results[3].value), (5, -2));
    let found = done.results[4]
        .entries
        .iter()
        .map(|it| (&it.value[..], it.revision, it.create_revision, it.version));
    assert_eq!(
        Vec::from_iter(found),
        [(&b"older"[..], 2, 1, done.version), (b"-2", 2, 2, done.version)]
    );
    assert_eq!(region.state.revision, 2);
}

#[test]
fn an_error_or_a_limit_discards_every_write() {
    let mut region = Region::new();
    let large = Bytes::from(vec![b'x'; 1 << 20]);
    region
        .txn(
            T0,
            [put("text", "abc"), put("max", i64::MAX.to_string()), put("large", large.clone())],
        )
        .unwrap();
    let before = region.recount();
    for (ops, part) in [
        (vec![TxnOp::increment("text", 1)], "not an integer"),
        (vec![TxnOp::increment("max", 1)], "overflow"),
        (vec![TxnOp::append("large", "x")], "the limit is 1048576"),
        (vec![TxnOp::get("large"); 4], "bytes of results"),
        (vec![TxnOp::set_expiry("large", None); 65], "bytes read"),
        ((0..17).map(|at| put(&at.to_string(), large.clone())).collect(), "bytes written"),
    ] {
        let error = region.txn(T0 + 1, [put("first", "1")].into_iter().chain(ops)).unwrap_err();
        assert!(error.message.contains(part) && !error.is_unknown(), "{error}");
        assert_eq!((region.recount(), region.state.revision), (before, 1));
    }
}

#[test]
fn compares_choose_the_list() {
    let mut region = Region::new();
    let version = region.txn(T0, [put("k", "m")]).unwrap().version;
    let with = |relation: Relation, compare| Compare { relation: relation.into(), ..compare };
    for (compare, holds) in [
        (Compare::version("k", version), true),
        (Compare::version("k", 0), false),
        (Compare::version("none", 0), true),
        (with(Relation::Greater, Compare::version("k", 0)), true),
        (Compare::value("k", "m"), true),
        (with(Relation::Less, Compare::value("k", "n")), true),
        (with(Relation::Less, Compare::value("none", "n")), false),
        (Compare::value("none", ""), false),
        (with(Relation::NotEqual, Compare::value("none", "")), true),
        (Compare::exists("k", false), false),
        (Compare::count("k", 1), true),
        (Compare::count("x", 1), false),
    ] {
        let request = TxnRequest::when(
            [Compare::exists("k", true), compare.clone()],
            [put("ran", "success")],
        );
        let done =
            response(region.write(T0 + 1, op(&request.or_else([put("ran", "failure")]), "")))
                .unwrap();
        assert_eq!(
            (done.succeeded, region.get(b"ran").unwrap().value == "success"),
            (holds, holds),
            "{compare:?}"
        );
    }
}

#[test]
fn a_retry_returns_the_first_response() {
    let mut region = Region::new();
    let request = TxnRequest::of([TxnOp::increment("n", 1), TxnOp::get("n")]);
    let first = response(region.write(T0, op(&request, "id"))).unwrap();
    region.txn(T0 + 1, [TxnOp::increment("n", 10)]).unwrap();
    assert_eq!(response(region.write(T0 + 2, op(&request, "id"))).unwrap(), first);
    assert_eq!(region.get(b"n").unwrap().value, "11");
    let other = op(&TxnRequest::of([TxnOp::increment("n", 2)]), "id");
    assert_eq!(region.write(T0 + 3, other).unwrap_err().reason, Reason::InvalidArgument);
}

#[test]
fn increments_keep_the_expiry_and_an_expired_key_is_missing() {
    let mut region = Region::new();
    region
        .txn(
            T0,
            [TxnOp::increment("n", 7), TxnOp::set_expiry("n", Some(Duration::from_millis(100)))],
        )
        .unwrap();
    assert_eq!(region.txn(T0 + 50, [TxnOp::increment("n", 1)]).unwrap().results[0].value, 8);
    let done = region.txn(T0 + 100, [TxnOp::get_prefix("n", 0), TxnOp::increment("n", 1)]).unwrap();
    assert_eq!((done.results[0].entries.len(), done.results[1].value), (0, 1));
    assert_eq!(region.expiry_rows(), 0);
}

#[test]
fn the_results_of_one_entry_are_bounded() {
    let mut region = Region::new();
    region.txn(T0, [put("large", vec![0; 1 << 20])]).unwrap();
    let read = op(&TxnRequest::of([TxnOp::get("large"), TxnOp::increment("n", 1)]), "");
    let results = region.writes(T0 + 1, vec![read; 10]);
    let overloaded = results
        .iter()
        .filter(|it| it.as_ref().is_err_and(|error| error.reason == Reason::Overloaded));
    assert_eq!((overloaded.count(), region.get(b"n").unwrap().value), (3, "7".into()));
}

/// Several transactions in one entry read each other's writes before those reach the engine.
#[test]
fn ranges_match_a_map_however_transactions_are_batched() {
    let (mut region, mut model) = (Region::new(), BTreeMap::<String, String>::new());
    let mut seed = 1_u64;
    let mut below = |bound: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % bound
    };
    for round in 0..300 {
        let (mut ops, mut expected) = (Vec::new(), Vec::new());
        for _ in 0..=below(3) {
            let mut txn = Vec::new();
            for _ in 0..below(5) {
                let (prefix, limit) = (below(3).to_string(), below(3) as usize);
                let key = format!("{prefix}{}", below(4));
                txn.push(if below(4) > 0 {
                    model.insert(key.clone(), round.to_string());
                    put(&key, round.to_string())
                } else {
                    let mut left = if limit == 0 { usize::MAX } else { limit };
                    model.retain(|key, _| {
                        !key.starts_with(&prefix)
                            || left.checked_sub(1).map(|less| left = less).is_none()
                    });
                    TxnOp::delete_prefix(prefix, limit as u32)
                });
            }
            txn.push(TxnOp::get_prefix("", 0));
            ops.push(op(&TxnRequest::of(txn), ""));
            expected.push(model.clone());
        }
        for (result, expected) in region.writes(T0 + round, ops).into_iter().zip(expected) {
            let text = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
            let entries = response(result).unwrap().results.pop().unwrap().entries;
            assert_eq!(
                BTreeMap::from_iter(entries.into_iter().map(|it| (text(it.key), text(it.value)))),
                expected
            );
        }
        let state = &region.state.namespaces[&NamespaceId::DEFAULT];
        assert_eq!(region.recount(), (state.keys, state.bytes, state.digest));
    }
}

#[test]
fn job_takes_effect_once_and_only_a_successful_commit_records_it() {
    let mut region = Region::new();
    let commit = |id: &'static str, exists, jobs: &[&'static str]| {
        let request = TxnRequest::when([Compare::exists("n", exists)], [TxnOp::increment("n", 1)]);
        let record = |job: &&'static str| raft::JobRecord { id: (*job).into(), result: id.into() };
        WriteOp { jobs: jobs.iter().map(record).collect(), ..op(&request, id) }
    };
    let mut succeeded = |ops| -> Vec<bool> {
        region.writes(1, ops).into_iter().map(|it| response(it).unwrap().succeeded).collect()
    };
    let first = [("1", true, &["a"][..]), ("2", false, &["a", "b"]), ("3", true, &["c", "b"])];
    let first = first.map(|(id, exists, jobs)| commit(id, exists, jobs));
    assert_eq!(succeeded(first.into()), [false, true, false]);
    assert_eq!(
        succeeded(vec![commit("4", true, &["a"]), commit("5", true, &["c"])]),
        [false, true]
    );
    assert_eq!(region.get(b"n").unwrap().value, "2");
    let asked = crate::request_ids::job_write(NamespaceId::DEFAULT, &"a".into());
    assert_eq!(region.write(2, asked).unwrap().txn, "2");
}

#[test]
fn a_commit_needs_its_predecessors_and_their_versions() {
    let mut region = Region::new();
    let behind = |region: &mut Region, id: &'static str, keys: &[&'static str]| {
        let keys = keys.iter().map(|it| Bytes::from(*it)).collect();
        let predecessors = vec![raft::Predecessor { request_id: id.into(), keys }];
        let writes = raft::CollectionWrites { predecessors, ..Default::default() };
        let op = op(&TxnRequest::of([put("next", "1")]), "");
        let value = [&op.value[..], &writes.encode_to_vec()].concat().into();
        let op = WriteOp { kind: Kind::Collections.into(), value, ..op };
        response(region.write(T0 + 5, op)).unwrap().succeeded
    };
    assert!(!behind(&mut region, "first", &[]), "it has not arrived");
    let failing = TxnRequest::when([Compare::exists("a", true)], [put("a", "0")]);
    region.write(T0, op(&failing, "failed")).unwrap();
    assert!(!behind(&mut region, "failed", &[]));
    region.write(T0 + 1, op(&TxnRequest::of([put("a", "1"), put("b", "1")]), "first")).unwrap();
    assert!(behind(&mut region, "first", &["a", "b"]));
    region.txn(T0 + 6, [put("a", "1")]).unwrap();
    assert!(!behind(&mut region, "first", &["a", "b"]), "another write is in between");
    assert!(behind(&mut region, "first", &["b"]));
}
