//! Holds a store back from a data directory of an earlier release, for as long as [`crate::cluster::upgrade`] decides.
//!
//! Invariant: no file of the directory changes here, except its lock.

use super::{StartError, waiting};
use crate::cluster::upgrade::{Obstacle, Seen, obstacle};
use crate::config::{Config, EngineKind};
use crate::store::discovery::{LOG_INTERVAL, PROBE_TIMEOUT, Progress, ROUND_INTERVAL};
use crate::store::joining::SendJoin;
use futures::{StreamExt, stream};
use prost::Message;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{BootstrapConfig, JoinRequest, RegionRow, Roster, Upgrading};
use rdb_runtime::store_keys;
use rdb_storage::{DataDir, Family};
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Returns once the store may open its directory. `address` is the one that it advertises.
pub(super) async fn wait_for_cluster(
    config: &Config,
    ports: (&TcpListener, &TcpListener),
    address: &str,
    progress: &watch::Sender<Progress>,
) -> Result<(), StartError> {
    let (path, me) = (&config.store.data_dir, u32::from(config.store.id));
    if config.store.engine != EngineKind::Rocksdb {
        return Ok(());
    }
    let identity = DataDir::inspect(path, me)?.filter(|it| it.has_old_format());
    let Some(cluster_id) = identity.and_then(|it| it.cluster_id) else { return Ok(()) };
    let (mut addresses, voters) = members(config)?;
    addresses.remove(address);
    if addresses.is_empty() {
        return Ok(());
    }
    // Offline commands must not run meanwhile, and LOCK must name this process.
    let _locked = DataDir::open(path, me)?;
    let upgrading = Upgrading { cluster_id: cluster_id.to_string(), store_id: me };
    // This is no news for the operator yet.
    progress.send_if_modified(|it| {
        it.why = "this store is looking for the members of its cluster, to upgrade".to_owned();
        it.upgrading = Some(upgrading.clone());
        false
    });
    let wait = async |send| {
        let upgraded_member = progress.borrow().upgraded_member.clone();
        tokio::select! {
            () = probe_until_clear(&send, &upgrading, &addresses, &voters, progress) => {}
            () = upgraded_member.notified() => {}
        }
        Ok(())
    };
    waiting::serve(config, ports, progress, wait).await?;
    tracing::info!("the cluster runs this release; upgrading the data directory");
    Ok(())
}

/// The addresses of the other members, and the voters of the meta region.
fn members(config: &Config) -> Result<(BTreeSet<String>, BTreeSet<u32>), StartError> {
    let keys = [
        store_keys::row("plan"),
        store_keys::row("roster"),
        rdb_region::layout::region(RegionId::META),
    ];
    let rows = DataDir::read_rows(
        &config.store.data_dir,
        Family::Region,
        keys.each_ref().map(|it| &it[..]),
    );
    // A start can repair some of what a read-only open cannot, or else the store rebuilds itself.
    let rows = rows
        .inspect_err(|error| tracing::warn!(%error, "cannot read the members before the upgrade"));
    let [bootstrap, roster, meta] = rows.unwrap_or_default();
    let bootstrap: BootstrapConfig = decode(bootstrap).unwrap_or_default();
    if bootstrap.regions.len() > 2 {
        return Err(StartError::Disk(
            "this cluster was created with the test flag --bootstrap-split, which no longer exists: take a backup with the previous release, and restore it into a new cluster".to_owned(),
        ));
    }
    let (me, roster) = (config.store.id, decode::<Roster>(roster));
    // A store that knows of its removal has nobody to wait for. The start then fails with that reason.
    if roster.iter().flat_map(|it| &it.removed).any(|it| it.store_id == u32::from(me)) {
        return Ok(Default::default());
    }
    let members = roster.map_or(bootstrap.members, |it| it.members);
    // A store that cannot start must not count toward the majority, or lose its way back.
    crate::security::check_peers(config, &members).map_err(StartError::Disk)?;
    let membership = decode(meta).and_then(|it: RegionRow| it.membership?.membership);
    let voters = match membership.and_then(|it| it.configs.into_iter().next_back()) {
        Some(voters) => voters.store_ids.into_iter().filter_map(|id| id.try_into().ok()).collect(),
        None => members.iter().map(|it| it.store_id).collect(),
    };
    let known = members.into_iter().filter(|it| it.store_id != u32::from(me)).map(|it| it.address);
    let peers = config.cluster.peers.iter().filter(|(id, _)| **id != me).map(|(_, it)| it);
    Ok((known.chain(peers.chain(&config.cluster.join).cloned()).collect(), voters))
}

fn decode<T: Message + Default>(row: Option<Vec<u8>>) -> Option<T> {
    T::decode(row?.as_slice()).ok()
}

/// Each address has its own pace, so that one which drops packets delays no other.
async fn probe_until_clear(
    send: &SendJoin,
    me: &Upgrading,
    addresses: &BTreeSet<String>,
    voters: &BTreeSet<u32>,
    progress: &watch::Sender<Progress>,
) {
    let probe = async |address: &String, is_first: bool| {
        if !is_first {
            sleep(ROUND_INTERVAL).await;
        }
        let ask = async |wire_version| {
            let request = JoinRequest { probe: true, wire_version, ..JoinRequest::default() };
            timeout(PROBE_TIMEOUT, send(address, request)).await.ok()?.ok()
        };
        let Some(mut reply) = ask(WIRE_VERSION).await else { return Seen::Nothing };
        // A store names its cluster only in reply to its own version.
        if reply.wire_version != WIRE_VERSION {
            reply = ask(reply.wire_version.max(1)).await.unwrap_or(reply);
        }
        Seen::of(&reply, &me.cluster_id)
    };
    let mut answers = stream::SelectAll::new();
    for address in addresses {
        let rounds = stream::iter(0_u64..);
        answers.push(
            rounds
                .then(move |round| async move { (address, probe(address, round == 0).await) })
                .boxed(),
        );
    }
    let mut seen = BTreeMap::from_iter(addresses.iter().map(|it| (it.clone(), Seen::Pending)));
    let mut logged_at = None::<Instant>;
    while let Some((address, answer)) = answers.next().await {
        seen.insert(address.clone(), answer);
        match obstacle(me.store_id, voters, &seen) {
            None => return,
            Some(Obstacle::Probing) => {}
            Some(Obstacle::Stores(why)) => {
                if logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
                    logged_at = Some(Instant::now());
                    tracing::warn!("{why}");
                }
                progress.send_modify(|it| it.why = why);
            }
        }
    }
}
