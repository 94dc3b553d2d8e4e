//! Findings for the eventual namespace.

use super::super::cart::{Cart, Side};
use super::super::hash::{self, CONTESTED, Merged, WRITES};
use super::super::screen::{grouped, spent};
use super::{Finding, finding};
use bytes::Bytes;
use rdb_check::{convergence, lww};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time limit for all replicas to be equal after healing.
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(10);

pub(super) fn check(cart: &Cart) -> [Finding; 6] {
    [
        needs_no_leader(&cart.leaderless),
        both_sides_write(cart),
        converges(cart),
        newest_wins(cart),
        hash_merges(&cart.hash),
        loser_is_restored(&cart.hash),
    ]
}

fn needs_no_leader(side: &Side) -> Finding {
    let seen = format!("{} at store {}", grouped(side.writes), side.store);
    let broken = side.rejected.clone();
    let idle = || "nothing was written: this proves nothing".to_owned();
    let broken = broken.or_else(|| (side.writes == 0).then(idle));
    finding("eventual: writes need no leader", seen, broken)
}

fn both_sides_write(cart: &Cart) -> Finding {
    let counts: Vec<String> = cart
        .sides
        .iter()
        .map(|side| format!("{} at store {}", grouped(side.writes), side.store))
        .collect();
    let rejected = cart.sides.iter().find_map(|side| {
        let why = side.rejected.as_ref()?;
        Some(format!("store {} rejected a write: {why}", side.store))
    });
    let idle = cart.sides.len() < 2 || cart.sides.iter().any(|side| side.writes == 0);
    let broken = match rejected {
        Some(rejected) => Some(rejected),
        None if idle => Some("one side wrote nothing: this proves nothing".to_owned()),
        None => None,
    };
    let seen = format!("{}, none rejected", counts.join(", "));
    finding("eventual: both sides of a partition accept writes", seen, broken)
}

fn converges(cart: &Cart) -> Finding {
    const PROMISE: &str = "eventual: replicas converge after healing";
    let equal = convergence::verify(&cart.replicas).err();
    let after = match &cart.converged {
        Ok(after) => *after,
        Err(why) => return finding(PROMISE, "not equal".to_owned(), Some(why.clone())),
    };
    let keys = held(cart).map_or(0, |held| held.len());
    let digest = cart
        .replicas
        .iter()
        .find_map(|replica| replica.digest.as_ref().ok()?.first())
        .map_or("none", |(_, _, digest)| &digest[..digest.len().min(16)]);
    let seen = format!(
        "{} keys on each, {} after healing; digest {digest}",
        grouped(keys as u64),
        spent(after)
    );
    let late = (after > CONVERGENCE_LIMIT).then(|| {
        format!("it took {}, and {} are promised", spent(after), spent(CONVERGENCE_LIMIT))
    });
    finding(PROMISE, seen, equal.or(late))
}

fn newest_wins(cart: &Cart) -> Finding {
    const PROMISE: &str = "eventual: the newest write wins, conflicts are listed";
    let Some(held) = held(cart) else {
        let why = "no store could be read".to_owned();
        return finding(PROMISE, why.clone(), Some(why));
    };
    let sides = cart.sides.iter().chain([&cart.leaderless]);
    let writes = sides
        .flat_map(|side| side.acknowledged.clone())
        .map(|(key, (value, version))| (key.into(), version, value.into()));
    let writes: Vec<_> = writes.collect();
    let seen = format!(
        "{} final writes checked, {} conflicts listed",
        grouped(writes.len()),
        cart.conflicts.len()
    );
    let broken = lww::verify(writes, &held, &cart.conflicts).err();
    finding(PROMISE, seen, broken)
}

fn hash_merges(merged: &Merged) -> Finding {
    const PROMISE: &str = "eventual: a hash keeps the fields of both sides";
    let Some((_, first)) = merged.found.first() else {
        let why = "no store could be read".to_owned();
        return finding(PROMISE, why.clone(), Some(why));
    };
    // Either side may have won the contested field.
    let [one, other] = WRITES;
    let is_union = [[one, other], [other, one]]
        .into_iter()
        .any(|order| hash::fields(order.into_iter().flatten()) == *first);
    let wrong = merged.found.iter().find(|(_, fields)| !is_union || fields != first);
    let broken = wrong.map(|(store, fields)| format!("store {store} has {}", hash::show(fields)));
    finding(PROMISE, format!("{} on {} stores", hash::show(first), merged.found.len()), broken)
}

fn loser_is_restored(merged: &Merged) -> Finding {
    const PROMISE: &str = "eventual: a field that lost is listed and can be restored";
    let mut expected = merged.found.first().map(|(_, it)| it.clone()).unwrap_or_default();
    let winner = expected.get(CONTESTED).map(String::as_str);
    let contested = WRITES.into_iter().flatten().filter(|(name, _)| *name == CONTESTED);
    let lost = hash::fields(contested.filter(|(_, value)| Some(*value) != winner));
    let (seen, listed) = (hash::show(&lost), hash::show(&merged.listed));
    let is_listed = merged.listed == lost;
    expected.extend(lost);
    let broken = match &merged.restored {
        _ if !is_listed => Some(format!("{seen} lost, but {listed} is listed")),
        Ok(fields) if *fields == expected => None,
        Ok(fields) => Some(format!("after the restore, the hash is {}", hash::show(fields))),
        Err(why) => Some(why.clone()),
    };
    finding(PROMISE, seen, broken)
}

/// The contents of the first readable replica.
fn held(cart: &Cart) -> Option<BTreeMap<Bytes, Bytes>> {
    let scan = cart.replicas.iter().find_map(|replica| replica.scan.as_ref().ok())?;
    Some(scan.iter().cloned().collect())
}
