//! `flaredb member`: lists and removes stores, and changes their roles.
//!
//! The cluster carries out a change by itself. These commands request it and then poll, so interrupting one is harmless.

pub(crate) mod can_stop;
mod unreplicated;

use super::progress::{POLL_INTERVAL, Progress};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::{Args, Subcommand, value_parser};
use rdb_client::Client;
use rdb_proto::admin::{
    MemberInfo, RemoveMemberRequest, RemoveMemberResponse, SetMemberRoleRequest,
};
use rdb_proto::convert::member_state_name;
use rdb_proto::raft::MemberState;
use rdb_server::json;
use rdb_status::text::utc;
use serde_json::json;
use std::process::ExitCode;
use tokio::time::Instant;

const COLUMNS: &[&str] =
    &["STORE", "ADDRESS", "ROLE", "STATE", "VERSION", "ZONE", "REGIONS", "NOTES"];

#[derive(Subcommand, Debug)]
pub(crate) enum Member {
    /// List the stores, their roles and zones, and the progress of changes
    List {
        /// Include removed stores
        #[arg(long)]
        all: bool,
    },
    /// Check that every region keeps its quorum if a store stops
    ///
    /// Otherwise lists the regions that need the store, and exits with code 1. It reserves nothing, so
    /// stop no other store meanwhile.
    CanStop(can_stop::CanStop),
    /// Drain a store and remove it from the cluster
    ///
    /// Returns when the store can be switched off. Exits with code 4 if the removal makes no progress
    /// for --timeout; it then continues in the cluster, and running the command again resumes waiting.
    Remove(Remove),
    /// Make a non-voting store a voter
    Promote(Store),
    /// Make a voter a non-voting store
    Demote(Store),
    /// List the eventual writes that only a removed store's data directory holds
    ///
    /// Needs no cluster. With -n, only that namespace is listed. To write the values back, run
    /// `flaredb member unreplicated DIR -n NS --importable | flaredb import -n NS -`.
    Unreplicated(unreplicated::Unreplicated),
}

#[derive(Args, Debug)]
pub(crate) struct Store {
    /// The store id
    #[arg(value_parser = value_parser!(u32).range(1..=1023))]
    id: u32,
}

#[derive(Args, Debug)]
pub(crate) struct Remove {
    #[command(flatten)]
    store: Store,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Check the removal and describe it, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Proceed without the stores that do not respond. Eventual writes that only the removed store
    /// holds are lost; those of another missing store are quarantined when it returns
    #[arg(long)]
    accept_missing: bool,
    /// Keep the store after all. Possible while its replicas are being moved to other stores
    #[arg(long, conflicts_with_all = ["dry_run", "accept_missing"])]
    cancel: bool,
}

impl Member {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match self {
            Member::List { all } => {
                let mut out = Output::list(shared.output, COLUMNS);
                for member in shared.client()?.list_members().await? {
                    if all || member.state() != MemberState::Removed {
                        out.add(item(&member))?;
                    }
                }
                out.end().map(|()| ExitCode::SUCCESS)
            }
            Member::CanStop(check) => check.run(shared).await,
            Member::Remove(remove) => remove.run(shared).await,
            Member::Promote(store) => set_role(shared, store.id, false).await,
            Member::Demote(store) => set_role(shared, store.id, true).await,
            Member::Unreplicated(list) => list.run(shared),
        }
    }
}

impl Remove {
    async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let id = self.store.id;
        let client = client_without(shared, id).await?;
        if self.cancel {
            let kept = client
                .remove_member(RemoveMemberRequest { cancel_store_id: id, ..Default::default() })
                .await?;
            let stays = format!("store {id} stays in the cluster");
            exit::note(&format!("flaredb: {}", kept.warnings.first().unwrap_or(&stays)));
            return show(shared, item(&kept.member.unwrap_or_default()));
        }
        let request = RemoveMemberRequest {
            store_id: id,
            cancel_store_id: 0,
            dry_run: true,
            accept_missing: self.accept_missing,
        };
        let plan = client.remove_member(request).await?;
        let member = plan.member.clone().unwrap_or_default();
        if member.state() == MemberState::Removed {
            exit::note(&format!("flaredb: store {id} was removed already"));
            return show(shared, item(&member));
        }
        let is_running = member.reachable;
        for line in consequences(&member, &plan) {
            exit::note(&format!("flaredb: {line}"));
        }
        if self.dry_run {
            exit::note("flaredb: dry run: the removal is possible, and nothing was changed");
            let mut item = item(&member);
            item.json["missing"] = json!(plan.missing);
            item.json["warnings"] = json!(plan.warnings);
            return show(shared, item);
        }
        exit::confirm(&format!("remove store {id} permanently"), self.yes)?;
        client.remove_member(RemoveMemberRequest { dry_run: false, ..request }).await?;
        let was_leaving = std::cell::Cell::new(false);
        let has_ended = |member: &MemberInfo| {
            let is_cancelled = was_leaving.replace(member.state() == MemberState::Leaving)
                && member.state() == MemberState::Up;
            is_cancelled || member.state() == MemberState::Removed
        };
        let Some(member) = wait(shared, &client, id, has_ended).await? else {
            let members = client.list_members().await.unwrap_or_default();
            if !self.accept_missing
                && members.iter().any(|it| !it.reachable && it.state() != MemberState::Removed)
            {
                exit::note(
                    "flaredb: if a store that it waits for is not coming back, add --accept-missing",
                );
            }
            if client
                .remove_member(RemoveMemberRequest {
                    cancel_store_id: id,
                    dry_run: true,
                    ..Default::default()
                })
                .await
                .is_ok()
            {
                exit::note(&format!(
                    "flaredb: to keep the store, run `flaredb member remove {id} --cancel`"
                ));
            }
            return Ok(ExitCode::from(exit::UNAVAILABLE));
        };
        if member.state() == MemberState::Up {
            return Err(Error::Io(format!("the removal of store {id} was cancelled")));
        }
        if is_running {
            // A script may go on to reuse the store's ports.
            tokio::time::sleep(rdb_server::server::REMOVAL_LINGER).await;
        }
        exit::note(&format!("flaredb: store {id} is removed and can be switched off"));
        show(shared, item(&member))
    }
}

fn consequences(member: &MemberInfo, plan: &RemoveMemberResponse) -> Vec<String> {
    let (id, address) = (member.store_id, &member.address);
    let mut lines = vec![match (member.state(), member.reachable) {
        (MemberState::Joining, _) => format!(
            "store {id} at {address} has not finished joining, so it holds no writes of its own"
        ),
        (_, true) if plan.missing.contains(&id) => {
            format!("store {id} at {address} will be removed even if draining it fails")
        }
        (_, true) => format!("store {id} at {address} will be drained, so no write is lost"),
        (_, false) => format!(
            "store {id} at {address} was last heard at {}, or earlier if the other stores started then: eventual writes that only it holds will be lost",
            utc(member.silent_since_ms)
        ),
    }];
    lines.extend(plan.missing.iter().filter(|other| **other != id).map(|other| {
        format!("store {other} is missing: eventual writes that only it holds will be quarantined if it returns")
    }));
    lines.extend(plan.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines
}

async fn set_role(shared: &Shared, id: u32, non_voting: bool) -> Result<ExitCode, Error> {
    let client = shared.client()?;
    let request = SetMemberRoleRequest { store_id: id, non_voting };
    for warning in client.set_member_role(request).await?.warnings {
        exit::note(&format!("flaredb: warning: {warning}"));
    }
    let has_role =
        |member: &MemberInfo| member.non_voting == non_voting && member.pending.is_empty();
    match wait(shared, &client, id, has_role).await? {
        Some(member) => show(shared, item(&member)),
        None => Ok(ExitCode::from(exit::UNAVAILABLE)),
    }
}

/// A client that also knows the stores that stay, since the only endpoint may be the store that leaves.
async fn client_without(shared: &Shared, leaving: u32) -> Result<Client, Error> {
    let first = shared.client()?;
    let members = first.list_members().await?;
    let is_leaving = |endpoint: &String| {
        members.iter().any(|it| it.store_id == leaving && it.address == *endpoint)
    };
    let (last, mut endpoints): (Vec<_>, Vec<_>) =
        shared.endpoints.iter().cloned().partition(is_leaving);
    let staying = members
        .iter()
        .filter(|it| it.store_id != leaving && it.reachable && it.state() == MemberState::Up);
    endpoints.extend(staying.map(|member| member.address.clone()).chain(last));
    let client = shared.client_of(endpoints)?;
    if let Some(cluster) = first.cluster_id() {
        client.pin_cluster(cluster)?;
    }
    Ok(client)
}

/// Polls a member until `is_done`, printing its progress. `None`: nothing changed for the timeout.
async fn wait(
    shared: &Shared,
    client: &Client,
    id: u32,
    is_done: impl Fn(&MemberInfo) -> bool,
) -> Result<Option<MemberInfo>, Error> {
    let (mut progress, mut answered_at) = (Progress::new(), Instant::now());
    loop {
        let members = match client.list_members().await {
            Ok(members) => members,
            // A tunnel may be reconnecting.
            Err(error) if error.is_unavailable() && answered_at.elapsed() < shared.timeout => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => {
                exit::note(&format!(
                    "flaredb: the change of store {id} was accepted and continues in the cluster, but its progress is unknown; check it with `flaredb member list --all` on another store"
                ));
                return Err(error.into());
            }
        };
        answered_at = Instant::now();
        let member = members.into_iter().find(|member| member.store_id == id).unwrap_or_default();
        if is_done(&member) {
            return Ok(Some(member));
        }
        if !progress.advances(client, &member.pending, shared.timeout).await {
            let pending = &progress.pending;
            exit::note(&format!(
                "flaredb: the change of store {id} is blocked: {pending}. It continues once that is resolved; follow it with `flaredb member list`"
            ));
            return Ok(None);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(shared: &Shared, item: Item) -> Result<ExitCode, Error> {
    let mut out = Output::one(shared.output, COLUMNS);
    out.add(item)?;
    out.end().map(|()| ExitCode::SUCCESS)
}

fn item(member: &MemberInfo) -> Item {
    let state = member_state_name(member.state());
    let mut notes = member.pending.clone();
    if member.silent_since_ms > 0 {
        notes.insert(0, format!("not heard since {}", utc(member.silent_since_ms)));
    }
    let shown_state = match member.state() {
        MemberState::Up if !member.reachable => "unreachable",
        _ => state,
    };
    let role = if member.non_voting { "non-voting" } else { "voter" };
    let row = [
        &member.store_id.to_string(),
        &member.address,
        role,
        shown_state,
        &member.version,
        &member.zone,
        &if member.regions == 0 { String::new() } else { member.regions.to_string() },
        &notes.join("; "),
    ];
    Item {
        row: row.map(|cell| text::cell(cell.as_bytes())).into(),
        json: json!(json::Member::from(member.clone())),
        raw: member.store_id.to_string().into_bytes(),
    }
}
