//! Decides how a store with `--store-id auto` and no data gets into a cluster. No I/O.
//!
//! Such a store is a *candidate*. It probes every address of its `--join` list, and [`decide`] turns one round of answers
//! into a step. If any listed store belongs to a cluster, the candidate joins that one. Otherwise the listed stores form one:
//!
//! 1. The store at the first address of the sorted list is the coordinator. Once all listed stores are candidates with the
//!    same list, each durably promises its directory to the coordinator's.
//! 2. Once all have promised, the coordinator stores a bootstrap config that names their directories, and starts.
//! 3. The others find their directories in that config, store it, and start.
//!
//! # Invariants
//!
//! - A cluster forms only in a round in which every listed store answered as a candidate. A store that is silent, holds
//!   data, or gives any other answer prevents it. So does a running store outside the list that dials a listed one as
//!   its fellow member.
//! - A directory UUID is promised once, so no two configs name it. If the coordinator loses its directory, the others take
//!   new UUIDs. They do so only when all have seen its successor, because none can receive the old config after that.

use super::roster::is_wildcard;
use rdb_proto::raft::{Admission, Candidate, Member};

/// The answer of a listed store to a probe.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    /// It belongs to this cluster.
    Member(Admission),
    /// It has no id and no data.
    Candidate(Candidate),
    /// It may or may not hold data, for this reason.
    Unknown(String),
}

/// A candidate's next step.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Probe again. The text says what is missing.
    Wait(String),
    /// Promise this directory to that of the coordinator.
    Promise(String),
    /// Take a new UUID, without a promise.
    Renew,
    /// Create a cluster of these members.
    Bootstrap(Vec<Member>),
    /// Ask the members at these addresses for an id.
    Join(Vec<String>),
    /// Start as a member: the cluster names this directory.
    Adopt(Box<Admission>),
}

/// The entry of a directory among a cluster's members.
pub(crate) fn member_with<'a>(cluster: &'a Admission, store_uuid: &str) -> Option<&'a Member> {
    let members = match (&cluster.roster, &cluster.bootstrap) {
        (Some(roster), _) => &roster.members,
        (None, bootstrap) => &bootstrap.as_ref()?.members,
    };
    members.iter().find(|member| member.store_uuid == store_uuid)
}

/// The directory of a candidate.
pub(crate) fn uuid_of(candidate: &Candidate) -> &str {
    candidate.member.as_ref().map_or("", |member| &member.store_uuid)
}

/// Decides from one round of answers, which are in the order of the sorted list.
pub(crate) fn decide(me: &Candidate, answers: &[(String, Answer)]) -> Step {
    let (mut clusters, mut candidates, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    for (address, answer) in answers {
        match answer {
            Answer::Member(cluster) => clusters.push((address, cluster)),
            Answer::Candidate(candidate) => candidates.push((address, candidate)),
            Answer::Unknown(why) => unknown.push(format!("{address}: {why}")),
        }
    }
    if !clusters.is_empty() {
        return join(me, &clusters);
    }
    if !unknown.is_empty() {
        return Step::Wait(format!("waiting for the listed stores: {}", unknown.join("; ")));
    }
    if me.list.is_empty() {
        return Step::Wait(
            "no listed store belongs to a cluster; to form one, start all of them with --bootstrap-expect".to_owned(),
        );
    }
    form(me, &candidates).unwrap_or_else(Step::Wait)
}

fn join(me: &Candidate, clusters: &[(&String, &Admission)]) -> Step {
    if let Some((_, cluster)) =
        clusters.iter().find(|(_, it)| member_with(it, uuid_of(me)).is_some())
    {
        return Step::Adopt(Box::new((*cluster).clone()));
    }
    let id = |cluster: &Admission| cluster.bootstrap.as_ref().map(|it| it.cluster_id.clone());
    match clusters.windows(2).find(|pair| id(pair[0].1) != id(pair[1].1)) {
        Some(pair) => Step::Wait(format!(
            "{} and {} belong to different clusters: list the stores of only one in --join",
            pair[0].0, pair[1].0
        )),
        None => Step::Join(clusters.iter().map(|(address, _)| (*address).clone()).collect()),
    }
}

/// Decides among candidates alone. An error is the reason to wait.
fn form(me: &Candidate, candidates: &[(&String, &Candidate)]) -> Result<Step, String> {
    for (at, (address, candidate)) in candidates.iter().enumerate() {
        if candidate.list != me.list {
            return Err(format!(
                "{address} has another --join list or no --bootstrap-expect: give all stores the same"
            ));
        }
        if let Some((other, _)) =
            candidates[..at].iter().find(|(_, it)| uuid_of(it) == uuid_of(candidate))
        {
            return Err(format!("{other} and {address} are the same store: list each store once"));
        }
    }
    if candidates.iter().all(|(_, candidate)| uuid_of(candidate) != uuid_of(me)) {
        return Err("waiting for the listed stores to form a cluster".to_owned());
    }
    if let Some((address, _)) = candidates.iter().find(|(_, candidate)| !candidate.is_quiet) {
        return Err(format!(
            "{address} has just started, or a store that is not in --join dials it as a member of its cluster. If this lasts, \
             add that store to --join, or stop it to form a new cluster"
        ));
    }
    let coordinator = uuid_of(candidates[0].1);
    let wait_for = |is_behind: &dyn Fn(&Candidate) -> bool| match candidates
        .iter()
        .find(|(_, candidate)| is_behind(candidate))
    {
        Some((address, _)) => Err(format!("waiting for {address} to reach all listed stores")),
        None => Ok(()),
    };
    if me.promised.is_empty() {
        return Ok(Step::Promise(coordinator.to_owned()));
    }
    if me.promised != coordinator {
        wait_for(&|candidate| candidate.coordinator != coordinator)?;
        return Ok(Step::Renew);
    }
    wait_for(&|candidate| candidate.promised != coordinator)?;
    if uuid_of(me) != coordinator {
        return Err(format!("waiting for {} to form the cluster", candidates[0].0));
    }
    let members = (1..).zip(candidates).map(|(store_id, (listed, candidate))| {
        let member = candidate.member.clone().unwrap_or_default();
        let address = if is_wildcard(&member.address) { (*listed).clone() } else { member.address };
        Member { store_id, address, ..member }
    });
    Ok(Step::Bootstrap(members.collect()))
}

#[cfg(test)]
mod tests;
