//! Executes the bootstrap steps that [`crate::cluster`] decides, and registers the store in its cluster.
//!
//! Contacts the other stores, persists the promise and bootstrap config before announcing them, and proposes the
//! meta region's first entries.
//!
//! Invariant: only [`StoreCore::join`] creates the promise and the config, in sequence. If it is cancelled at any
//! await, the row is either written or absent, and the next start resumes from either state.

use super::{StartError, StoreCore};
use crate::cluster::{Step, bootstrap, keeps_promise, roster};
use crate::config::Config;
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{
    self, BootstrapConfig, Member, RegionDescriptor, Roster, command, peer_request,
};
use rdb_raft::transport::Lane;
use rdb_runtime::error::Error;
use rdb_runtime::store_keys as layout;
use rdb_storage::{Durability, Engine, Family, StorageError, WriteBatch};
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a store with an empty directory and no peer list waits before it bootstraps alone. Members dial a down
/// member twice a second, so one that lost its disk learns in this time that it is a member.
const SOLO_BOOTSTRAP_DELAY: Duration = Duration::from_millis(750);

/// How long one join request may take.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after every `--join` address has been tried.
const JOIN_RETRY: Duration = Duration::from_millis(250);

/// Sends a join request to the store at an address.
pub type SendJoin = Box<
    dyn Fn(&str, raft::JoinRequest) -> BoxFuture<'static, Result<raft::JoinReply, String>>
        + Send
        + Sync,
>;

pub(super) fn stored_roster(engine: &dyn Engine) -> Result<Option<Roster>, StorageError> {
    let stored = engine.get(Family::Region, &layout::row("roster"))?;
    let roster = stored.map(Roster::decode).transpose();
    roster.map_err(|error| StorageError::corruption("the list of members", error.to_string()))
}

pub(super) fn stored_bootstrap_config(
    engine: &dyn Engine,
) -> Result<Option<BootstrapConfig>, StorageError> {
    match engine.get(Family::Region, &layout::row("plan"))? {
        None => Ok(None),
        Some(stored) => BootstrapConfig::decode(stored)
            .map(Some)
            .map_err(|error| StorageError::corruption("the bootstrap config", error.to_string())),
    }
}

/// The coordinator that this store has promised to follow. Before bootstrap, the peer list must be consistent with that
/// promise.
pub(super) fn stored_promise(
    engine: &dyn Engine,
    me: &Member,
    list: Option<&BTreeSet<u32>>,
) -> Result<Option<Member>, StartError> {
    let Some(stored) = engine.get(Family::Region, &layout::row("promise"))? else {
        return Ok(None);
    };
    let promised = Member::decode(stored).map_err(|error| {
        StorageError::corruption("the promise to the bootstrap coordinator", error.to_string())
    })?;
    if let Some(list) = list {
        keeps_promise(me, list, &promised).map_err(StartError::Disk)?;
    }
    Ok(Some(promised))
}

/// Checks that `--peer` lists the members of the bootstrap config, so that another cluster's directory with the same
/// store id is not served. Once the members have changed, the list only supplies addresses.
pub(crate) fn same_members(
    bootstrap: &BootstrapConfig,
    roster: Option<&Roster>,
    listed: &BTreeSet<u32>,
) -> Result<(), StartError> {
    if roster.is_some_and(|roster| roster::has_changed(bootstrap, roster)) {
        return Ok(());
    }
    let members: BTreeSet<u32> = bootstrap.members.iter().map(|member| member.store_id).collect();
    if *listed == members {
        return Ok(());
    }
    Err(StartError::Disk(format!(
        "the data directory belongs to cluster {} with the members {members:?}, but --peer lists {listed:?}: use the directory of this cluster, or the --peer list of that one. Stores are added with --join, not --peer. A directory that bootstrapped a cluster by mistake (a start without --peer) and holds no data can be removed",
        bootstrap.cluster_id
    )))
}

/// Rejects `--join` on a directory that formed its own cluster. It would be ignored, and the store would look ready.
pub(super) fn check_not_alone(
    bootstrap: &BootstrapConfig,
    roster: Option<&Roster>,
    config: &Config,
    me: &Member,
) -> Result<(), StartError> {
    let is_alone = bootstrap.members.iter().all(|member| member.store_id == me.store_id)
        && !roster.is_some_and(|roster| roster::has_changed(bootstrap, roster));
    let is_meant = config.cluster.join.is_empty()
        || config.cluster.join.contains(&me.address)
        || (config.cluster.join.len() == 1 && config.cluster.bootstrap_expect.is_some());
    if !is_alone || is_meant {
        return Ok(());
    }
    Err(StartError::Disk(format!(
        "--join needs an empty directory, but this one was started without it and is a cluster of its own ({}): use an empty directory to join, or omit --join to keep its data",
        bootstrap.cluster_id
    )))
}

/// The address that this store advertises. `0.0.0.0` would cut a member off, so it keeps the address that the others know.
pub(super) fn advertised(
    address: String,
    me: StoreId,
    members: &[Member],
    join: &[String],
) -> String {
    match roster::find(members, u32::from(me.get())).filter(|_| roster::is_wildcard(&address)) {
        Some(known) if join.contains(&known.address) => known.address.clone(),
        Some(known) if members.len() > 1 => {
            tracing::warn!(
                known = known.address,
                "other stores cannot dial {address}, so this store advertises its last address; set --advertise-addr"
            );
            known.address.clone()
        }
        _ => address,
    }
}

/// The rows that make a disk a member of a cluster. With `initializes`, the store also initializes the Raft groups.
pub(super) fn membership_rows(
    bootstrap: &BootstrapConfig,
    roster: Option<&Roster>,
    initializes: bool,
) -> WriteBatch {
    let mut batch = WriteBatch::new();
    if let Some(roster) = roster {
        batch.put(Family::Region, layout::row("roster"), roster.encode_to_vec());
    }
    batch.put(Family::Region, layout::row("plan"), bootstrap.encode_to_vec());
    if initializes {
        batch.put(Family::Region, layout::row("bootstraps"), Bytes::from_static(b"1"));
    }
    batch
}

/// Sends a join request to each address until one accepts it. The inner error says why none did, if that may change.
pub(super) async fn ask_members(
    send: &SendJoin,
    addresses: &[String],
    request: &raft::JoinRequest,
) -> Result<Result<(BootstrapConfig, Option<Roster>), String>, Error> {
    let mut failures = Vec::new();
    for address in addresses {
        let (mut reply, asked_at) = (send(address, request.clone()).await, Instant::now());
        // An earlier member may still apply the replacement that this one rejects, because the dead store has come back since.
        let is_in_doubt = !failures.is_empty() && (request.replace != 0 || request.replace_lost);
        let is_rejection = |it: &raft::JoinReply| {
            it.error.clone().is_some_and(|it| Error::from_wire(it).reason == Reason::Refused)
        };
        while is_in_doubt
            && reply.as_ref().is_ok_and(is_rejection)
            && asked_at.elapsed() < JOIN_TIMEOUT
        {
            tokio::time::sleep(JOIN_RETRY).await;
            reply = send(address, request.clone()).await;
        }
        let why = match reply {
            Ok(raft::JoinReply { bootstrap: Some(bootstrap), roster, .. }) => {
                return Ok(Ok((bootstrap, roster)));
            }
            Ok(raft::JoinReply { candidate: Some(_), .. }) => {
                "that store belongs to no cluster yet".to_owned()
            }
            Ok(reply) => match Error::from_wire(reply.error.unwrap_or_default()) {
                error if error.is_transient() || error.reason == Reason::DeadlineExceeded => {
                    error.message
                }
                error => {
                    let message =
                        format!("cannot join the cluster at {address}: {}", error.message);
                    return Err(Error { message, ..error });
                }
            },
            Err(why) => why,
        };
        failures.push(format!("{address}: {why}"));
    }
    Ok(Err(failures.join("; ")))
}

impl StoreCore {
    /// Waits until this store belongs to a cluster, by joining one or by bootstrapping one with the consent of all
    /// initial members.
    pub(super) async fn join(&self) -> Result<BootstrapConfig, Error> {
        let mut last_logged_at = None;
        // The previous process may have died with a join request in flight.
        let is_restart = super::incarnations::stored(self.engine.as_ref())?.count > 1;
        let mut last_failed_at = is_restart.then(Instant::now);
        // The errors of the last round of contact attempts.
        let mut contact_errors = Vec::new();
        let solo_bootstrap_at = Instant::now() + SOLO_BOOTSTRAP_DELAY;
        loop {
            match self.cluster.next_step()? {
                Step::Run(bootstrap) => {
                    // The database is authoritative. The directory's own cluster id may be missing after a crash.
                    self.record_cluster_id(&bootstrap)?;
                    return Ok(bootstrap);
                }
                Step::Promise(coordinator) => {
                    let mut batch = WriteBatch::new();
                    batch.put(Family::Region, layout::row("promise"), coordinator.encode_to_vec());
                    self.committer.commit(batch, Durability::Synced).await?;
                    tracing::info!(planner = coordinator.store_id, disk = %coordinator.store_uuid, address = %coordinator.address, "promised to this coordinator; waiting for it to bootstrap the cluster");
                    self.cluster.promised(coordinator);
                }
                Step::Bootstrap(members)
                    if members.len() == 1 && Instant::now() < solo_bootstrap_at =>
                {
                    // The next iteration sees either a new contact or the timeout.
                    let _ = timeout_at(solo_bootstrap_at, self.cluster.changed()).await;
                }
                Step::Bootstrap(members) => {
                    let id = uuid::Uuid::new_v4();
                    let bootstrap = bootstrap::new_config(id, members, &self.config.load());
                    tracing::info!(cluster = %bootstrap.cluster_id, "bootstrapping a cluster");
                    self.persist_bootstrap_config(bootstrap, None, true).await?;
                }
                Step::Adopt(bootstrap, roster) => {
                    self.persist_bootstrap_config(bootstrap, roster, false).await?
                }
                Step::Join(_) => {
                    let why = match self.ask_to_join().await {
                        Ok(None) => continue,
                        Ok(Some(why)) => {
                            last_failed_at = Some(Instant::now());
                            why
                        }
                        Err(error) if self.may_still_replace(last_failed_at) => error.message,
                        Err(error) => return Err(error),
                    };
                    if last_logged_at
                        .is_none_or(|at: Instant| at.elapsed() > Duration::from_secs(5))
                    {
                        last_logged_at = Some(Instant::now());
                        tracing::warn!(why, "cannot join the cluster yet; retrying");
                    }
                    self.cluster.wait_to_join(why);
                    tokio::time::sleep(JOIN_RETRY).await;
                }
                Step::Ask { missing, coordinator } => {
                    if last_logged_at
                        .is_none_or(|at: Instant| at.elapsed() > Duration::from_secs(5))
                    {
                        last_logged_at = Some(Instant::now());
                        tracing::info!(
                            ?missing,
                            planner = coordinator,
                            heard = ?contact_errors,
                            "waiting for the other initial members: the cluster bootstraps once all of them respond"
                        );
                    }
                    let others = self.cluster.others();
                    let contact_round = async {
                        let contact_round =
                            others.into_iter().map(|store| self.trigger_handshake(store));
                        let answers = futures::future::join_all(contact_round).await;
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        answers
                    };
                    tokio::select! {
                        biased;
                        () = self.cluster.changed() => {}
                        answers = contact_round => contact_errors = answers.into_iter().flatten().collect(),
                    }
                }
            }
        }
    }

    /// Contacts a store to trigger the handshake, which precedes any request. The call itself fails until there is a
    /// cluster. Returns the error text.
    async fn trigger_handshake(&self, store: StoreId) -> Option<String> {
        let request = peer_request::Body::Status(raft::StoreStatusRequest::default());
        let limit = Duration::from_secs(1);
        self.transport
            .call(store, Lane::Control, RegionId(0), request, limit)
            .await
            .err()
            .map(|error| error.to_string())
    }

    /// Whether a request to replace a store, which failed at `failed_at`, may still be applied. A rejection is not final
    /// until then: the other store may have come back after that request was accepted.
    fn may_still_replace(&self, failed_at: Option<Instant>) -> bool {
        self.config.load().cluster.replace.is_some()
            && failed_at.is_some_and(|at| at.elapsed() < JOIN_TIMEOUT)
    }

    /// Asks the stores at the `--join` addresses to add this one. Returns why none did, if that may change.
    async fn ask_to_join(&self) -> Result<Option<String>, Error> {
        let config = self.config.load_full();
        let request = raft::JoinRequest {
            store: Some(self.registration()),
            non_voting: config.cluster.non_voting,
            replace: config.cluster.replace.map_or(0, u32::from),
            wire_version: WIRE_VERSION,
            ..raft::JoinRequest::default()
        };
        match ask_members(&self.send_join, &config.cluster.join, &request).await? {
            Ok((bootstrap, roster)) => {
                self.persist_bootstrap_config(bootstrap, roster, false).await.map(|()| None)
            }
            Err(why) => Ok(Some(why)),
        }
    }

    async fn persist_bootstrap_config(
        &self,
        bootstrap: BootstrapConfig,
        roster: Option<Roster>,
        bootstraps: bool,
    ) -> Result<(), Error> {
        let batch = membership_rows(&bootstrap, roster.as_ref(), bootstraps);
        self.committer.commit(batch, Durability::Synced).await?;
        self.record_cluster_id(&bootstrap)?;
        self.cluster.joined(bootstrap, roster);
        Ok(())
    }

    fn record_cluster_id(&self, bootstrap: &BootstrapConfig) -> Result<(), Error> {
        let Some(data_dir) = &self.data_dir else {
            return Ok(());
        };
        let id = uuid::Uuid::parse_str(&bootstrap.cluster_id).map_err(|error| {
            Error::new(
                Reason::Corruption,
                format!("the cluster's id {:?} is not a UUID: {error}", bootstrap.cluster_id),
            )
        })?;
        data_dir.set_cluster_id(id).map_err(|error| Error::new(Reason::Refused, error.to_string()))
    }

    /// Initializes the cluster metadata if it is empty, and registers this store's address in it.
    pub(super) async fn register(&self, bootstrap: &BootstrapConfig) -> Result<(), Error> {
        let init =
            command::Kind::InitCluster(raft::InitCluster { bootstrap: Some(bootstrap.clone()) });
        // Both commands are idempotent. The second may repeat this store's zone, which is known once the first has opened the region.
        for kind in [Some(init), None] {
            let kind = kind.unwrap_or_else(|| command::Kind::RegisterStore(self.registration()));
            loop {
                match self.meta_command(kind.clone()).await {
                    Ok(()) => break,
                    Err(error) if error.reason == Reason::Refused => return Err(error),
                    Err(error) => {
                        tracing::debug!(%error, "could not write the cluster metadata yet");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        let first = bootstrap.regions.iter().filter_map(|it| self.regions().get(RegionId(it.id)));
        for region in first.filter(|region| region.id() != RegionId::META) {
            if let Err(error) = self.namespaces.reconcile_in(region, deadline).await {
                tracing::debug!(%error, "regions do not know all namespaces yet");
            }
        }
        Ok(())
    }

    /// Updates this store's entry and declared namespaces in the cluster metadata.
    pub(super) async fn register_store(&self) -> Result<(), Error> {
        self.meta_command(command::Kind::RegisterStore(self.registration())).await
    }

    fn registration(&self) -> raft::RegisterStore {
        let facts = self.manager.facts().clone();
        raft::RegisterStore {
            member: Some(facts.member),
            declared: self.manager.declared(),
            wire_version: WIRE_VERSION,
            version: crate::version::VERSION.to_owned(),
            http_address: facts.http_address,
            zone: self.manager.zone(),
            ..Default::default()
        }
    }

    pub(super) async fn meta_command(&self, kind: command::Kind) -> Result<(), Error> {
        let peer = self.manager.open(self.meta_descriptor()?).await?;
        let command = raft::Command { kind: Some(kind) };
        match peer.command(command, Instant::now() + Duration::from_secs(5)).await? {
            raft::command_outcome::Outcome::Error(error) => Err(Error::from_wire(error)),
            _ => Ok(()),
        }
    }

    fn meta_descriptor(&self) -> Result<RegionDescriptor, Error> {
        let bootstrap = self.cluster.bootstrap_config();
        bootstrap
            .and_then(|bootstrap| {
                bootstrap.regions.into_iter().find(|region| region.id == RegionId::META.0)
            })
            .ok_or_else(|| Error::new(Reason::NotReady, "this store belongs to no cluster yet"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replacement_is_not_rejected_while_another_member_may_still_apply_it() {
        for (applied_after_s, is_admitted) in [(2, true), (60, false)] {
            let began = Instant::now();
            let send: SendJoin = Box::new(move |address, _| {
                let bootstrap =
                    (began.elapsed().as_secs() >= applied_after_s).then(BootstrapConfig::default);
                let error = bootstrap
                    .is_none()
                    .then(|| Error::new(Reason::Refused, "it is running").to_wire());
                let reply = (address == "second").then(|| raft::JoinReply {
                    bootstrap,
                    error,
                    ..Default::default()
                });
                Box::pin(std::future::ready(reply.ok_or("no response".to_owned())))
            });
            let request = raft::JoinRequest { replace: 3, ..Default::default() };
            let result = ask_members(&send, &["first".into(), "second".into()], &request).await;
            assert_eq!(result.map(|it| it.is_ok()).ok(), is_admitted.then_some(true));
        }
    }
}
