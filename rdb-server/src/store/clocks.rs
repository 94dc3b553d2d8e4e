//! Polls the other stores for their time, disk space, round-trip time and roster, and advances the cluster's clocks on request.
//!
//! Polling runs every second, and faster while the local clock is unconfirmed, so that a majority confirms it
//! before an election needs it. [`rdb_runtime::clock`] and [`rdb_runtime::disk_space`] interpret the responses. An
//! operator advances all clocks with a tick in the meta region, which every store follows.

use super::StoreCore;
use crate::peer::PeerContext;
use crate::peer_manager::PeerManager;
use rdb_proto::raft::{
    self, ClockReading, ClockReadingRequest, command, command_outcome, peer_request, peer_response,
};
use rdb_raft::transport::Lane;
use rdb_runtime::clock::SkewState;
use rdb_runtime::clock::skew::Report;
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{RegionId, StoreId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between polling rounds.
const PERIOD: Duration = Duration::from_secs(1);
/// The interval between rounds while the clock is unconfirmed.
const UNCONFIRMED_PERIOD: Duration = Duration::from_millis(100);
/// A slower response says little about the other clock.
const TIMEOUT: Duration = Duration::from_millis(rdb_runtime::clock::skew::LONGEST_TRIP_MS);

/// The latest time that timestamps may be advanced to: 2100-01-01. They can represent times until 2163, and never go
/// back.
const LATEST_UNIX_MS: u64 = 4_102_444_800_000;
/// How often the meta region's time is checked while nothing is applied.
const META_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Advances the timestamps of all stores to `to_unix_ms`, for use after a majority's clocks were wrong. Returns once
/// the meta region has committed it. Each store's clock follows when it applies the entry. A time in the past changes
/// nothing.
///
/// # Errors
/// The time is too far in the future, the store is still joining, or the meta region has no quorum.
pub(crate) async fn advance(
    manager: &PeerManager,
    to_unix_ms: u64,
    deadline: Instant,
) -> Result<(), Error> {
    if to_unix_ms > LATEST_UNIX_MS {
        let why = format!("{to_unix_ms} is beyond the year 2100; expected milliseconds since 1970");
        return Err(Error::invalid("to_unix_ms", why).outcome(Outcome::NotApplied));
    }
    let meta = manager.peer(RegionId::META);
    let meta = meta.ok_or_else(|| Error::joining().outcome(Outcome::NotApplied))?;
    let clock = &manager.context().clock;
    let timestamp = Timestamp::pack(to_unix_ms, 0, clock.store());
    let tick = raft::Command {
        kind: Some(command::Kind::Tick(raft::Tick {
            timestamp: timestamp.0,
            ..Default::default()
        })),
    };
    if let command_outcome::Outcome::Error(error) = meta.command(tick, deadline).await? {
        return Err(Error::from_wire(error));
    }
    meta.barrier(deadline).await?;
    clock.record_advance(to_unix_ms);
    clock.observe(timestamp);
    tracing::warn!(to_unix_ms, "advanced the timestamps of all stores at an operator's request");
    Ok(())
}

impl StoreCore {
    /// Spawns a task that keeps this store's clock ahead of the meta region's time, which only [`advance`] sets.
    pub(super) fn follow_meta_clock(&self) {
        let (manager, namespaces) = (self.manager.clone(), self.namespaces.clone());
        self.tasks.spawn_vital(async move {
            loop {
                let applied_index = namespaces.applied_index();
                if let Some(meta) = manager.peer(RegionId::META) {
                    let timestamp = meta.cell().with(|summary| summary.last_timestamp);
                    let clock = &manager.context().clock;
                    if let Some(ahead_ms) = clock.excessive_skew_ms(timestamp) {
                        tracing::warn!(
                            ahead_ms,
                            "advanced this store's timestamps because the cluster's clocks were advanced"
                        );
                    }
                    clock.record_advance(timestamp.unix_ms());
                    clock.observe(timestamp);
                }
                namespaces.changed(applied_index, META_POLL_INTERVAL).await;
            }
        });
    }

    /// Spawns a task that compares this store's clock with those of the other members.
    pub(super) fn compare_clocks(&self) {
        self.manager.context().clock.joined(self.cluster.others().len() + 1);
        self.tasks.spawn_vital(compare(self.manager.clone()));
    }
}

async fn compare(manager: Arc<PeerManager>) {
    let context @ PeerContext { clock, cluster, .. } = manager.context();
    loop {
        let others = cluster.others();
        clock.set_others(&others);
        let probe = |store: &StoreId| probe(context, *store);
        futures::future::join_all(others.iter().map(probe)).await;
        // Compare even if no store responded: the wall clock may have been stepped.
        clock.compare();
        let pause = match clock.skew_state() {
            SkewState::Unconfirmed(_) => UNCONFIRMED_PERIOD,
            SkewState::Fine | SkewState::Skewed(_) => PERIOD,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Probes one store and records its response at once, so that an unreachable store delays no other's.
async fn probe(context: &PeerContext, store: StoreId) {
    let PeerContext { clock, disk_levels, leadership, contacts, cluster, transport, .. } = context;
    let roster_revision = cluster.roster_revision();
    let request = peer_request::Body::ClockReading(ClockReadingRequest {
        roster_revision,
        measures_disk: false,
    });
    let sent_ms = clock.monotonic_ms();
    let sent = Instant::now();
    let answer = transport.call(store, Lane::Control, RegionId(0), request, TIMEOUT).await;
    contacts.probed(store, answer.is_ok().then(|| sent.elapsed()));
    match answer {
        Ok(peer_response::Body::ClockReading(reading)) => {
            disk_levels.record_remote(store, Level::from_wire(reading.disk_level));
            leadership.record(store, Some(&reading));
            let ClockReading { unix_ms, wall_unix_ms, lead_ms, .. } = reading;
            clock.record_advance(reading.advanced_ms);
            clock.record_reading(store, sent_ms, Report { unix_ms, wall_unix_ms, lead_ms });
            clock.compare();
            if let Some(roster) = reading.roster {
                cluster.adopt_roster(roster);
            }
            cluster.record_moved(reading.moved);
        }
        Ok(_) => tracing::debug!(store = store.get(), "unexpected response to a clock probe"),
        Err(error) => {
            leadership.record(store, None);
            tracing::debug!(store = store.get(), %error, "clock probe failed");
        }
    }
}
