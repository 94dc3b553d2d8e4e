//! Translates a store's `[raft]` configuration into openraft's, with the rationale for each
//! setting.
//!
//! In every configuration, pre-vote is enabled, a restarted leader does not resume leadership, and
//! log reversion is rejected.

use openraft::{Config, SnapshotPolicy};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The configurable Raft settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The lower bound of the random delay between the expiry of the leader's lease and an election.
    pub election_min: Duration,
    /// The upper bound of that delay, and the length of the lease. A follower therefore starts an
    /// election after between `election_max + election_min` and `2 * election_max` without a leader.
    pub election_max: Duration,
    /// The number of applied entries that triggers a new snapshot.
    pub snapshot_after: u64,
    /// The number of entries kept in the log behind a snapshot, so that a briefly absent replica can catch up from the
    /// log.
    pub keep_after_snapshot: u64,
    /// The maximum number of entries in one message to a follower.
    pub max_batch_entries: u64,
}

impl Default for RaftSettings {
    /// Suits a LAN. After a leader fails, writes resume in half a second at the median.
    fn default() -> Self {
        RaftSettings {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
            snapshot_after: 10_000,
            keep_after_snapshot: 5_000,
            max_batch_entries: 512,
        }
    }
}

impl RaftSettings {
    /// The timers from which the network derives its timeouts.
    pub fn election_timers(&self) -> ElectionTimers {
        ElectionTimers { min: self.election_min, max: self.election_max }
    }

    /// The interval between the heartbeats of stores. A follower can miss one within its lease.
    pub fn store_heartbeat(&self) -> Duration {
        (self.heartbeat * 2).min(self.election_max / 3)
    }
}

/// `election_min` and `election_max`, and the times that follow from them.
#[derive(Clone, Copy, Debug)]
pub struct ElectionTimers {
    min: Duration,
    max: Duration,
}

impl ElectionTimers {
    /// The range of time for which a follower waits for its leader before it starts an election.
    pub(crate) fn wait(self) -> RangeInclusive<Duration> {
        self.max + self.min..=self.max * 2
    }

    /// The time after a leader's heartbeat during which a follower supports no other candidate.
    pub(crate) fn lease(self) -> Duration {
        self.max
    }

    /// The timeout of a heartbeat or a vote request.
    pub(crate) fn response_timeout(self) -> Duration {
        *self.wait().end()
    }

    /// How long a candidate lets a rival go first, if their pre-vote took `round_trip`.
    ///
    /// The random election delay prevents a split vote only if it is large compared with the round
    /// trip. Otherwise the candidate waits for the latest moment at which the rival can start,
    /// and for its vote request to arrive.
    pub(crate) fn head_start(self, round_trip: Duration) -> Option<Duration> {
        let spread = self.max.saturating_sub(self.min);
        (round_trip > spread / 3).then(|| spread + round_trip)
    }
}

/// Invalid or inconsistent settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("raft settings: {0}")]
pub struct SettingsError(String);

/// The timeout of one snapshot install. openraft's default of 200 ms is too short to write a large snapshot to disk.
/// The snapshot sender detects stalls itself.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of entries purged together. Each purge is a range delete, whose tombstone slows later reads of the log's
/// start, so purges should be rare.
const PURGE_BATCH_ENTRIES: u64 = 256;

/// Builds openraft's configuration. `name` appears in logs.
///
/// # Errors
/// The settings are invalid or inconsistent. The message names the setting and the problem.
pub fn raft_config(name: &str, settings: &RaftSettings) -> Result<Arc<Config>, SettingsError> {
    let RaftSettings {
        heartbeat,
        election_min,
        election_max,
        snapshot_after,
        keep_after_snapshot,
        max_batch_entries,
    } = settings;
    for (what, duration) in
        [("heartbeat", heartbeat), ("election_min", election_min), ("election_max", election_max)]
    {
        if duration.as_millis() == 0 || duration.subsec_nanos() % 1_000_000 != 0 {
            return Err(SettingsError(format!(
                "{what} is {duration:?}; it must be positive and in whole milliseconds"
            )));
        }
    }
    for (what, number) in [("snapshot_after", snapshot_after), ("max_batch", max_batch_entries)] {
        if *number == 0 {
            return Err(SettingsError(format!("{what} is 0; it must be at least 1")));
        }
    }
    // A follower that misses a single heartbeat, or gets it late, must not call an election.
    if *election_min < *heartbeat * 2 {
        return Err(SettingsError(format!(
            "election_min is {election_min:?} and heartbeat {heartbeat:?}; election_min must be at least twice heartbeat"
        )));
    }
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: name.to_owned(),
        heartbeat_interval: ms(*heartbeat),
        // A follower that has just acknowledged entries needs no heartbeat.
        heartbeat_min_interval: (*heartbeat >= Duration::from_millis(20))
            .then(|| ms(*heartbeat * 3 / 4)),
        election_timeout_min: ms(*election_min),
        election_timeout_max: ms(*election_max),

        // Off by default. Without it, a partitioned replica returns with a higher term and deposes a healthy leader.
        enable_pre_vote: Some(true),
        // By default, a restarted leader campaigns at once and without a pre-vote, which can disturb its successor.
        enable_leader_restore: Some(false),
        // A replica whose log went backwards has lost acknowledged entries, and must not be silently refilled.
        allow_log_reversion: Some(false),
        // The network suspends the heartbeats of a leader without a quorum; see `network::heartbeats`.
        quorum_loss_probe_interval: None,

        // Each advance of the commit index queues a command, and a full channel also blocks votes and appends.
        // A snapshot resync can pause the state machine for minutes.
        state_machine_channel_size: Some(1 << 20),

        install_snapshot_timeout: ms(INSTALL_SNAPSHOT_TIMEOUT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(*snapshot_after),
        max_in_snapshot_log_to_keep: *keep_after_snapshot,
        // At most `keep_after_snapshot`, or a small log would be purged all at once.
        purge_batch_size: PURGE_BATCH_ENTRIES.min((*keep_after_snapshot).max(1)),
        // openraft uses this only to report a replica as lagging. It affects no decision.
        replication_lag_threshold: snapshot_after.saturating_add(*keep_after_snapshot),

        // This bounds the number of tiny entries. The log store's reads bound a message in bytes.
        max_payload_entries: *max_batch_entries,
        // Only a fallback, because the network supplies its own backoff. See `NetworkSettings`.
        backoff: Some("50ms, 100ms, 200ms ..500ms".to_owned()),
        ..Config::default()
    };
    let config = config.validate().map_err(|error| SettingsError(error.to_string()))?;
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_override_unsafe_openraft_defaults() {
        let config = raft_config("region 2", &RaftSettings::default()).unwrap();
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.allow_log_reversion, Some(false));
        assert!(config.install_snapshot_timeout >= 60_000);
        assert_eq!(
            (config.heartbeat_interval, config.election_timeout_min, config.election_timeout_max),
            (50, 150, 300)
        );
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        let refused = |change: fn(&mut RaftSettings)| {
            let mut settings = RaftSettings::default();
            change(&mut settings);
            raft_config("x", &settings).unwrap_err().to_string()
        };
        assert!(refused(|s| s.heartbeat = Duration::ZERO).contains("heartbeat"));
        assert!(
            refused(|s| s.heartbeat = Duration::from_micros(1500)).contains("whole milliseconds")
        );
        assert!(refused(|s| s.election_min = Duration::from_millis(60)).contains("twice"));
        assert!(refused(|s| s.election_max = s.election_min).contains("election"));
        assert!(refused(|s| s.snapshot_after = 0).contains("snapshot_after"));
        assert!(refused(|s| s.max_batch_entries = 0).contains("max_batch"));
    }
}
