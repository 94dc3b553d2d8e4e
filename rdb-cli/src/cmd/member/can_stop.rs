//! `flaredb member can-stop`: tells whether every region keeps its quorum without some stores.
//!
//! It needs only the cluster's status, so it also works before an upgrade from an older release.

use crate::args::Shared;
use crate::cmd::progress::POLL_INTERVAL;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text::cell;
use clap::{Args, value_parser};
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::placement::{RegionInfo, RegionState};
use rdb_proto::raft::RegionReport;
use rdb_proto::raft::planned_replica::Role;
use rdb_status::view::{name, plan, reports};
use rdb_status::{regions, text};
use serde_json::json;
use std::process::ExitCode;
use tokio::time::Instant;

#[derive(Args, Debug)]
pub(crate) struct CanStop {
    /// The store id, or the ids of stores that would stop together
    #[arg(value_name = "ID", required = true, value_parser = value_parser!(u32).range(1..=1023))]
    ids: Vec<u32>,
    /// Wait up to --timeout for the answer to become yes
    #[arg(long)]
    wait: bool,
    /// Ignore the regions with one or two voters, which any restart interrupts
    #[arg(long)]
    accept_few_replicas: bool,
}

impl CanStop {
    pub(super) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let (client, started) = (shared.client()?, Instant::now());
        let found = loop {
            let answer = client.cluster_status().await?;
            let is_member = |id: u32| answer.stores.iter().any(|store| name(store).0 == id);
            if let Some(id) = self.ids.iter().find(|id| !is_member(**id)) {
                return Err(Error::Io(format!(
                    "store {id} is not a member: see `flaredb member list`"
                )));
            }
            if answer.regions.is_empty() {
                return Err(Error::Io(format!(
                    "store {} has not joined a cluster yet",
                    answer.answered_by
                )));
            }
            let mut found = obstacles(&answer, &self.ids);
            found.retain(|(region, _)| !self.accept_few_replicas || region.voters.len() > 2);
            if found.is_empty() || !self.wait || started.elapsed() >= shared.timeout {
                break found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut out = Output::list(shared.output, &["REGION", "NAMESPACES", "WHY"]);
        for (RegionInfo { id, namespaces, voters, .. }, why) in &found {
            out.add(Item {
                row: vec![id.to_string(), namespaces.join(", "), cell(why.as_bytes())],
                json: json!({ "region_id": id.to_string(), "namespaces": namespaces, "voters": voters, "why": why }),
                raw: id.to_string().into_bytes(),
            })?;
        }
        if !found.is_empty() || !out.is_text() {
            out.end()?;
        }
        let stores = text::stores(&self.ids);
        if found.is_empty() {
            exit::note(&format!("flaredb: {stores} can stop"));
            return Ok(ExitCode::SUCCESS);
        }
        exit::note(&format!("flaredb: do not stop {stores}: these regions would have no quorum"));
        Ok(ExitCode::from(exit::ERROR))
    }
}

/// The regions that need a vote of the `stopping` stores, each with the reason.
pub(crate) fn obstacles(
    answer: &ClusterStatusResponse,
    stopping: &[u32],
) -> Vec<(RegionInfo, String)> {
    let obstacle = |region: RegionInfo| {
        let problem = |store: u32| match reports(answer, region.id).find(|it| name(it.0).0 == store)
        {
            Some((store, report)) => problem_of(store, report),
            None => Some("does not respond"),
        };
        // A change of voters needs a majority of the old ones, and then of the new ones.
        let adding = region.adding.iter().filter(|it| will_vote(answer, region.id, **it));
        let staying = region.voters.iter().filter(|it| !region.removing.contains(it));
        let next = Vec::from_iter(staying.chain(adding).copied());
        let why = shortfall(&region.voters, stopping, problem).or_else(|| {
            shortfall(&next, stopping, problem).map(|why| format!("after its move, {why}"))
        });
        why.map(|why| (region, why))
    };
    let existing =
        regions::list(answer).into_iter().filter(|it| it.state() != RegionState::Splitting);
    existing.filter_map(obstacle).collect()
}

fn will_vote(answer: &ClusterStatusResponse, region: u64, store: u32) -> bool {
    match plan(answer, region) {
        Some(plan) => {
            plan.members.iter().any(|it| it.store_id == store && it.role() == Role::Voter)
        }
        None => answer.stores.iter().any(|it| name(it).0 == store && !it.non_voting),
    }
}

/// Why a quorum cannot rely on a replica.
fn problem_of(store: &StoreSummary, report: &RegionReport) -> Option<&'static str> {
    let status = store.status.as_ref()?;
    let disk = status.disk.unwrap_or_default();
    let problems = [
        (status.is_stopping, "is shutting down"),
        (status.slow_disk_ms > 0, "has a slow or hung disk"),
        (!report.damage.is_empty(), "is corrupt"),
        (disk.stalled || disk.room > 0, "is out of disk space"),
        (report.resyncing || !report.behind.is_empty(), "is catching up"),
        (!report.quorum, "has no contact with a leader"),
    ];
    problems.into_iter().find_map(|(applies, problem)| applies.then_some(problem))
}

fn shortfall(
    voters: &[u32],
    stopping: &[u32],
    problem: impl Fn(u32) -> Option<&'static str>,
) -> Option<String> {
    let others = Vec::from_iter(voters.iter().filter(|it| !stopping.contains(it)));
    let problems = others.iter().filter_map(|it| Some(format!("; store {it} {}", problem(**it)?)));
    let problems = Vec::from_iter(problems);
    let (left, all) = (others.len() - problems.len(), voters.len());
    (others.len() < all && left <= all / 2)
        .then(|| format!("{left} of {all} voters would remain{}", problems.concat()))
}
