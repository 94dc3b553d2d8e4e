//! Turns the demo's evidence into one finding for each guarantee.
//!
//! `rdb-check` checks the data. The checks here cover availability during the demo's faults.
//!
//! Invariant: missing or empty evidence counts as a failure.

mod cart;
mod switching;
#[cfg(test)]
mod tests;

use super::accident::Undone;
use super::cart::Cart;
use super::partition::{Isolated, StaleRead};
use super::replacement::Replaced;
use super::screen::{grouped, spent};
use super::switching::Switched;
use bytes::Bytes;
use rdb_check::bank::Ledger;
use rdb_check::convergence::{self, Replica};
use rdb_check::{Call, set, summarize, verify_linearizable};
use rdb_workload::workload::bank::{ACCOUNTS, OPENING};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// A digest of a namespace's data in each region: region, index, digest.
pub(super) type Digests = Vec<(u64, u64, String)>;

/// Everything observed from the first write to the last scan.
pub(super) struct Evidence {
    /// The history of the registers.
    pub(super) calls: Vec<Call>,
    pub(super) unique: set::Writes,
    /// Unique keys found by a linearizable scan at the end.
    pub(super) unique_found: BTreeSet<String>,
    /// Records loaded at the start, and found at the end.
    pub(super) records: u64,
    pub(super) records_found: u64,
    pub(super) bank: Ledger,
    /// The final account balances. `None` is a value that is not a number.
    pub(super) balances: Vec<Option<u64>>,
    pub(super) isolated: Isolated,
    pub(super) cart: Cart,
    pub(super) switched: Switched,
    pub(super) replaced: Replaced,
    pub(super) undone: Undone,
    pub(super) quorum_timeout: Duration,
    /// The write outage after the leader was killed. `None` if writes never resumed.
    pub(super) leader_lost: Option<Duration>,
    /// Each store's local replica of the namespace.
    pub(super) replicas: Vec<Replica<Digests, Bytes, Bytes>>,
}

/// A guarantee and the result of checking it.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) promise: &'static str,
    /// A short summary of the observations, with numbers.
    pub(super) seen: String,
    /// The violation, or `None` if the guarantee held.
    pub(super) broken: Option<String>,
}

/// Checks every guarantee.
pub(super) fn check(evidence: &Evidence) -> Vec<Finding> {
    let strong = [
        registers("reads and writes are linearizable", &evidence.calls),
        durability(evidence),
        total(&evidence.bank, &evidence.balances),
        leader_lost(evidence.leader_lost),
        rejected(&evidence.isolated, evidence.quorum_timeout),
        fresh_reads(&evidence.isolated),
        stale_reads(&evidence.isolated),
        majority_available(&evidence.isolated),
        replicas(&evidence.replicas),
    ];
    let eventual = cart::check(&evidence.cart);
    let switches = switching::check(&evidence.switched);
    let findings = strong.into_iter().chain(eventual);
    findings
        .chain(switches)
        .chain([replaced(&evidence.replaced), undone(&evidence.undone)])
        .collect()
}

fn finding(promise: &'static str, seen: String, broken: Option<String>) -> Finding {
    Finding { promise, seen, broken }
}

fn registers(promise: &'static str, calls: &[Call]) -> Finding {
    let began = Instant::now();
    let broken = verify_linearizable(calls).err();
    let took = spent(began.elapsed());
    let seen = format!("{}; checked in {took}", summarize(calls));
    finding(promise, seen, broken)
}

fn durability(evidence: &Evidence) -> Finding {
    let (records, found) = (evidence.records, evidence.records_found);
    let acknowledged = &evidence.unique.acknowledged;
    let seen = format!(
        "{} of {} records and {} of {} unique keys found",
        grouped(found),
        grouped(records),
        grouped(acknowledged.intersection(&evidence.unique_found).count()),
        grouped(acknowledged.len())
    );
    let lost = (records == 0 || found != records)
        .then(|| format!("{records} records were acknowledged, {found} are there"));
    let broken = evidence.unique.verify(&evidence.unique_found).err();
    finding("no acknowledged write is lost", seen, broken.or(lost))
}

fn total(bank: &Ledger, balances: &[Option<u64>]) -> Finding {
    let opened = ACCOUNTS * OPENING;
    let total: u64 = balances.iter().flatten().sum();
    let seen = format!(
        "{} transfers ({} swaps lost and repeated): {} before, {} after",
        grouped(bank.transfers),
        grouped(bank.lost_swaps),
        grouped(opened),
        grouped(total)
    );
    let broken = bank.verify(ACCOUNTS, OPENING, balances).err();
    finding("a retried compare-and-swap applies once", seen, broken)
}

fn leader_lost(pause: Option<Duration>) -> Finding {
    const PROMISE: &str = "a failed leader is replaced automatically";
    match pause {
        Some(pause) => {
            finding(PROMISE, format!("{} without an acknowledged write", spent(pause)), None)
        }
        None => finding(
            PROMISE,
            "writes did not resume".to_owned(),
            Some("no write was acknowledged any more after the leader was killed".to_owned()),
        ),
    }
}

fn rejected(isolated: &Isolated, quorum_timeout: Duration) -> Finding {
    const PROMISE: &str = "a write without a quorum is rejected";
    // The clients and all stores share one machine, so allow for scheduling delays.
    let limit = quorum_timeout * 2;
    let Some(rejection) = &isolated.rejection else {
        return finding(
            PROMISE,
            "no NO_QUORUM".to_owned(),
            Some("the isolated store never said NO_QUORUM".to_owned()),
        );
    };
    let seen = format!(
        "NO_QUORUM {} after the partition (reached {} of {} needed; outcome {}), the call took {}",
        spent(rejection.after),
        rejection.reached,
        rejection.needed,
        if rejection.outcome == rdb_client::Outcome::NotApplied {
            "not applied"
        } else {
            "unknown"
        },
        spent(rejection.took)
    );
    let broken = if isolated.wrote_alone > 0 {
        Some(format!(
            "the store acknowledged {} writes that it took while it was isolated",
            isolated.wrote_alone
        ))
    } else if rejection.after > limit {
        Some(format!(
            "NO_QUORUM came {} after the partition, with a quorum_timeout of {}",
            spent(rejection.after),
            spent(quorum_timeout)
        ))
    } else {
        None
    };
    finding(PROMISE, seen, broken)
}

fn fresh_reads(isolated: &Isolated) -> Finding {
    let broken = if isolated.reads_outdated > 0 {
        Some(format!(
            "{} linearizable reads of the isolated store returned what had been overwritten",
            isolated.reads_outdated
        ))
    } else if isolated.reads_rejected == 0 {
        Some("no linearizable read was tried on the isolated store: this proves nothing".to_owned())
    } else {
        None
    };
    let seen = format!(
        "{} rejected, {} outdated",
        grouped(isolated.reads_rejected),
        grouped(isolated.reads_outdated)
    );
    finding("an isolated store serves no outdated linearizable read", seen, broken)
}

fn stale_reads(isolated: &Isolated) -> Finding {
    let oldest =
        isolated.stale_reads.iter().filter(|read| !read.age.is_zero()).max_by_key(|read| read.age);
    let understated = isolated.stale_reads.iter().find(|read| read.bound < read.age);
    let broken = match (&isolated.stale_failed, understated, oldest) {
        (Some(error), ..) => Some(format!("a stale read failed: {error}")),
        (_, Some(read), _) => {
            let StaleRead { age, bound } = *read;
            Some(format!(
                "a stale read said at most {}, and returned what had been overwritten {} before",
                spent(bound),
                spent(age)
            ))
        }
        (.., None) => Some("no stale read saw old data: this proves nothing".to_owned()),
        _ => None,
    };
    let seen = match oldest {
        Some(StaleRead { age, bound }) => {
            format!(
                "{} answered; the oldest was {} old and said \"at most {}\"",
                isolated.stale_reads.len(),
                spent(*age),
                spent(*bound)
            )
        }
        None => format!("{} answered", isolated.stale_reads.len()),
    };
    finding("its stale reads work and report their age", seen, broken)
}

fn majority_available(isolated: &Isolated) -> Finding {
    const PROMISE: &str = "the majority stays available";
    match &isolated.others_wrote_after {
        Ok(after) => {
            finding(PROMISE, format!("writes resumed {} after the partition", spent(*after)), None)
        }
        Err(error) => {
            let why =
                format!("the two stores that still reached each other took no write: {error}");
            finding(PROMISE, "no write".to_owned(), Some(why))
        }
    }
}

fn undone(Undone { before, after, took }: &Undone) -> Finding {
    let (found, all) = (grouped(after.len()), grouped(before.len()));
    let broken = (before.is_empty() || before != after)
        .then(|| "the restored records are not those from before the accident".to_owned());
    let seen = format!("{found} of {all} keys restored in {}", spent(*took));
    finding("an archive undoes an accident", seen, broken)
}

fn replaced(replaced: &Replaced) -> Finding {
    let (strong, eventual) =
        (replaced.acknowledged.len(), replaced.carts[0].scan.as_ref().map_or(0, Vec::len));
    let broken = match replaced.found.as_ref().map(|found| &replaced.acknowledged - found) {
        Err(why) => Some(format!("the new store could not be read: {why}")),
        Ok(missing) if !missing.is_empty() => Some(format!(
            "the new store lacks {} acknowledged writes, first {:?}",
            missing.len(),
            missing.first()
        )),
        Ok(_) if replaced.writes == 0 => {
            Some("no write was acknowledged during the replacement".to_owned())
        }
        Ok(_) => convergence::verify(&replaced.carts).err(),
    };
    let idle = (strong == 0 || eventual == 0)
        .then(|| "the old store held no keys: this proves nothing".to_owned());
    let seen = format!(
        "ready after {}; {} strong and {} eventual keys checked on the new store",
        spent(replaced.took),
        grouped(strong),
        grouped(eventual)
    );
    finding("a replacement for a lost disk has all the data", seen, broken.or(idle))
}

fn replicas(replicas: &[Replica<Digests, Bytes, Bytes>]) -> Finding {
    let broken = convergence::verify(replicas).err();
    let keys = replicas
        .iter()
        .filter_map(|replica| replica.scan.as_ref().ok())
        .map(Vec::len)
        .max()
        .unwrap_or(0);
    let seen = match replicas
        .iter()
        .find_map(|replica| replica.digest.as_ref().ok())
        .and_then(|digests| digests.first())
    {
        Some((region, index, digest)) => {
            format!(
                "{} keys on each; digest {} at index {index} of region {region}",
                grouped(keys as u64),
                &digest[..digest.len().min(16)]
            )
        }
        None => "no digest".to_owned(),
    };
    finding("replicas converge after healing", seen, broken)
}
