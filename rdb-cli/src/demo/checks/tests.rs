//! Plants each kind of violation in valid evidence and expects the checks to report it.

use super::super::cart::Side;
use super::super::hash::{self, Fields, Merged};
use super::super::partition::Rejection;
use super::super::switching::Switch;
use super::*;
use rdb_check::{Op, Outcome};

const MS: Duration = Duration::from_millis(1);

fn call(op: Op, outcome: Outcome, from_ns: u64, to_ns: u64) -> Call {
    Call { process: 1, key: 3, op, invoked_ns: from_ns, returned_ns: Some(to_ns), outcome }
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn replica(store: u64, digest: &str) -> Replica<Digests, Bytes, Bytes> {
    let scan = vec![(Bytes::from_static(b"k"), Bytes::from_static(b"v"))];
    Replica {
        name: format!("store {store}"),
        digest: Ok(vec![(2, 77, digest.to_owned())]),
        scan: Ok(scan),
    }
}

fn cart_for(day: &'static str) -> Fields {
    hash::fields([("apples", "3"), ("pears", "2"), ("delivery", day)])
}

/// Both sides wrote `shared/00`, and the second side's write is newer.
fn good_cart() -> Cart {
    let side = |id, value: &str, version| {
        let written =
            |key: &str, value: &str, version| (key.to_owned(), (value.to_owned(), version));
        let local = format!("store-{id}/000001");
        Side {
            store: rdb_types::StoreId::new(id).unwrap(),
            acknowledged: [
                written("shared/00", value, version),
                written(&local, "own", version + 1),
            ]
            .into(),
            writes: 2,
            rejected: None,
        }
    };
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let replica = |store: u64| Replica {
        name: format!("store {store}"),
        digest: Ok(vec![(2, "{1:2}".to_owned(), "ee".to_owned())]),
        scan: Ok(vec![
            (bytes("shared/00"), bytes("second")),
            (bytes("store-1/000001"), bytes("own")),
            (bytes("store-2/000001"), bytes("own")),
        ]),
    };
    Cart {
        leaderless: Side { acknowledged: Default::default(), ..side(2, "", 0) },
        sides: vec![side(1, "first", 10), side(2, "second", 20)],
        converged: Ok(MS * 300),
        conflicts: vec![(bytes("shared/00"), bytes("first"))],
        replicas: vec![replica(1), replica(2), replica(3)],
        hash: Merged {
            found: [1, 2, 3]
                .map(|id| (rdb_types::StoreId::new(id).unwrap(), cart_for("Friday")))
                .into(),
            listed: hash::fields([("delivery", "Monday")]),
            restored: Ok(cart_for("Monday")),
        },
    }
}

#[test]
fn every_eventual_violation_is_found() {
    type Break = fn(&mut Cart);
    let ways: [(&str, Break); 16] = [
        ("a dead leader stopped it", |cart| cart.leaderless.writes = 0),
        ("took no part", |cart| cart.sides[0].writes = 0),
        ("rejected", |cart| {
            cart.sides[1].rejected = Some("NO_QUORUM".into());
        }),
        ("no agreement", |cart| {
            cart.converged = Err("3 writes are missing".into());
        }),
        ("late", |cart| cart.converged = Ok(MS * 10_001)),
        ("other digest", |cart| {
            cart.replicas[2].digest = Ok(vec![(2, "{1:2}".into(), "ff".into())]);
        }),
        ("the older one won", |cart| {
            for replica in &mut cart.replicas {
                replica.scan.as_mut().unwrap()[0].1 = Bytes::from_static(b"first");
            }
        }),
        ("a write of one side is gone", |cart| {
            for replica in &mut cart.replicas {
                replica.scan.as_mut().unwrap().pop();
            }
        }),
        ("what lost is not listed", |cart| cart.conflicts.clear()),
        ("another value is listed", |cart| {
            cart.conflicts[0].1 = Bytes::from_static(b"other");
        }),
        ("one side's item is gone", |cart| {
            for (_, fields) in &mut cart.hash.found {
                fields.remove("pears");
            }
            cart.hash.restored.as_mut().unwrap().remove("pears");
        }),
        ("one store has another hash", |cart| cart.hash.found[2].1 = cart_for("Monday")),
        ("the field that lost is not listed", |cart| cart.hash.listed.clear()),
        ("the field that won is listed", |cart| {
            cart.hash.listed = hash::fields([("delivery", "Friday")]);
        }),
        ("the restore changed nothing", |cart| cart.hash.restored = Ok(cart_for("Friday"))),
        ("the restore replaced the hash", |cart| cart.hash.restored = Ok(cart.hash.listed.clone())),
    ];
    assert!(broken(&good()).is_empty());
    for (way, change) in ways {
        let mut evidence = good();
        change(&mut evidence.cart);
        assert_eq!(broken(&evidence).len(), 1, "{way}");
    }
}

/// A switch to strong and back, with one register and two unique keys.
fn good_switches() -> Switched {
    let way = Switch { took: MS * 120, paused: MS * 4, longest_pause: MS * 9, writes: 50 };
    let found = || Ok(names(&["item/1", "item/2"]));
    let store = |id| rdb_types::StoreId::new(id).unwrap();
    Switched {
        switches: [Ok(way), Ok(way)],
        calls: vec![
            call(Op::Write(4), Outcome::Done, 1, 2),
            call(Op::Read, Outcome::Read(Some(4)), 3, 4),
        ],
        items: set::Writes {
            acknowledged: names(&["item/1"]),
            unknown: names(&["item/2"]),
            ..Default::default()
        },
        missing_when_strong: BTreeSet::new(),
        found: [1, 2, 3].map(|id| (store(id), found())).into(),
    }
}

#[test]
fn every_switch_violation_is_found() {
    type Break = fn(&mut Switched);
    let ways: [(&str, Break); 7] = [
        ("given up", |it| it.switches[0] = Err("store 2 is gone".into())),
        ("no way back", |it| it.switches[1] = Err("too long".into())),
        ("no write", |it| {
            it.switches[1] = it.switches[1].clone().map(|way| Switch { writes: 0, ..way });
        }),
        ("stale", |it| it.calls[1].outcome = Outcome::Read(None)),
        ("lost in the seal", |it| {
            it.missing_when_strong = names(&["item/1"]);
        }),
        ("lost on one store", |it| it.found[2].1 = Ok(names(&[]))),
        ("not read back", |it| it.found[0].1 = Err("NOT_READY".into())),
    ];
    for (way, change) in ways {
        let mut evidence = good();
        change(&mut evidence.switched);
        assert_eq!(broken(&evidence).len(), 1, "{way}");
    }
}

/// The evidence of a run without violations.
fn good() -> Evidence {
    let rejection = Rejection {
        after: MS * 2100,
        took: MS * 2000,
        reached: "1".into(),
        needed: "2".into(),
        outcome: rdb_client::Outcome::Unknown,
    };
    Evidence {
        calls: vec![
            call(Op::Write(4), Outcome::Done, 1, 2),
            call(Op::Read, Outcome::Read(Some(4)), 3, 4),
        ],
        unique: set::Writes {
            acknowledged: names(&["order/1", "order/2"]),
            unknown: names(&["order/3"]),
            ..Default::default()
        },
        unique_found: names(&["order/1", "order/2", "order/3"]),
        records: 10,
        records_found: 10,
        bank: Ledger { transfers: 5, ..Ledger::default() },
        balances: vec![Some(OPENING); ACCOUNTS as usize],
        isolated: Isolated {
            rejection: Some(rejection),
            wrote_alone: 0,
            others_wrote_after: Ok(MS * 500),
            reads_rejected: 3,
            reads_outdated: 0,
            stale_reads: vec![StaleRead { age: MS * 900, bound: MS * 1400 }],
            stale_failed: None,
        },
        cart: good_cart(),
        switched: good_switches(),
        undone: Undone {
            before: vec![("k".into(), "v".into())],
            after: vec![("k".into(), "v".into())],
            took: MS * 900,
        },
        replaced: Replaced {
            took: MS * 2500,
            writes: 40,
            acknowledged: names(&["order/1"]),
            found: Ok(names(&["order/1", "order/2"])),
            carts: [3, 4].map(|store| Replica {
                name: format!("store {store}"),
                digest: Ok(()),
                scan: replica(store, "").scan,
            }),
        },
        quorum_timeout: MS * 2000,
        leader_lost: Some(MS * 400),
        replicas: vec![replica(1, "aa"), replica(2, "aa"), replica(3, "aa")],
    }
}

fn broken(evidence: &Evidence) -> Vec<String> {
    check(evidence).into_iter().filter_map(|finding| finding.broken).collect()
}

#[test]
fn valid_evidence_passes() {
    assert_eq!(broken(&good()), Vec::<String>::new());
}

/// Each case violates one guarantee, and must produce one finding that names the violation.
#[test]
fn every_violation_is_found_and_named() {
    type Break = fn(&mut Evidence);
    let table: &[(Break, &str)] = &[
        (|e| e.calls[1].outcome = Outcome::Read(None), "not linearizable"),
        (|e| e.calls[1].outcome = Outcome::Read(Some(u64::MAX)), "not linearizable"),
        (|e| e.calls.truncate(1), "proves nothing"),
        (|e| assert!(e.unique_found.remove("order/2")), "order/2"),
        (|e| assert!(e.unique_found.insert("order/9".into())), "order/9"),
        (|e| e.unique.acknowledged.clear(), "nothing was acknowledged"),
        (|e| e.records_found = 9, "10 records were acknowledged, 9 are there"),
        (|e| e.balances[0] = Some(OPENING - 7), "the total is 11993, expected 12000"),
        (|e| e.balances[0] = None, "accounts"),
        (|e| assert!(e.balances.pop().is_some()), "accounts"),
        (|e| e.bank.in_doubt = 7, "7 is in doubt"),
        (|e| e.bank.corrupt.push("account 3 holds x".into()), "account 3"),
        (|e| e.bank.transfers = 0, "no money was moved"),
        (|e| e.leader_lost = None, "no write was acknowledged any more"),
        (|e| e.isolated.rejection = None, "never said NO_QUORUM"),
        (|e| e.isolated.rejection.as_mut().unwrap().after = MS * 4001, "NO_QUORUM came 4.0 s"),
        (|e| e.isolated.wrote_alone = 2, "acknowledged 2 writes"),
        (|e| e.isolated.reads_outdated = 1, "returned what had been overwritten"),
        (|e| e.isolated.reads_rejected = 0, "proves nothing"),
        (|e| e.isolated.stale_reads[0].bound = MS * 899, "said at most 899 ms"),
        (|e| e.isolated.stale_reads[0].age = Duration::ZERO, "proves nothing"),
        (|e| e.isolated.stale_failed = Some("gone".into()), "gone"),
        (|e| e.isolated.others_wrote_after = Err("late".into()), "took no write: late"),
        (|e| e.replicas[2] = replica(3, "ab"), "ab"),
        (|e| e.replicas[1].scan = Err("gone".into()), "gone"),
        (|e| e.replicas[1].scan.as_mut().unwrap().clear(), "store 2"),
        (|e| e.replicas.truncate(1), "1"),
        (|e| e.replaced.found = Ok(names(&["order/2"])), "order/1"),
        (|e| e.replaced.found = Err("gone".into()), "gone"),
        (|e| e.replaced.carts[1].scan = Ok(Vec::new()), "store 4"),
        (|e| e.undone.after[0].1 = "other".into(), "before the accident"),
        (|e| e.replaced.writes = 0, "during the replacement"),
        (|e| e.replaced.acknowledged.clear(), "proves nothing"),
    ];
    for (number, (spoil, word)) in table.iter().enumerate() {
        let mut evidence = good();
        spoil(&mut evidence);
        let broken = broken(&evidence);
        assert_eq!(broken.len(), 1, "case {number}: {broken:?}");
        assert!(broken[0].contains(word), "case {number} ({word}): {broken:?}");
    }
}
