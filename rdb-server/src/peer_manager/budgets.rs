//! Divides the store's budgets for watch history, log caches and Raft logs among its replicas.
//!
//! Once a second, the largest holders are cut to a common limit (max-min fairness). A budget can therefore be exceeded by one
//! second's writes. Nothing is reserved for a replica, so one that is closed holds no share.
//!
//! Invariant: a replica that is the only one awake may hold as much as one region ever can.

use super::PeerManager;
use crate::peer::Peer;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;
/// The sleeping replicas together keep a budget divided by this, whatever the others need.
const ASLEEP_DIVISOR: u64 = 4;

/// The bytes that a store's replicas may hold together.
#[derive(Clone, Copy, Debug)]
struct Budget {
    total: u64,
    /// A replica that is awake may always hold this much.
    min_each: u64,
}

/// The limits of each replica, apart from a region's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limits {
    awake: u64,
    asleep: u64,
}

impl Budget {
    fn history(memory_bytes: u64) -> Budget {
        Budget { total: (memory_bytes / 16).clamp(128 * MIB, 1024 * MIB), min_each: 2 * MIB }
    }

    fn log_cache(memory_bytes: u64) -> Budget {
        Budget { total: (memory_bytes / 64).clamp(32 * MIB, 256 * MIB), min_each: MIB / 4 }
    }

    fn log(disk_bytes: u64) -> Budget {
        Budget { total: (disk_bytes / 16).max(2048 * MIB), min_each: 8 * MIB }
    }

    /// Divides the budget, given what the replicas hold.
    fn divide(self, awake: Vec<u64>, asleep: Vec<u64>) -> Limits {
        let kept = asleep.iter().sum::<u64>().min(self.total / ASLEEP_DIVISOR);
        let used = awake.iter().sum::<u64>().min(self.total - kept);
        Limits {
            awake: fair_limit(self.total - kept, awake).max(self.min_each),
            asleep: fair_limit(self.total - used, asleep),
        }
    }

    /// Divides the budget among `peers`. `apply` gets the size to shrink to now, and the limit for growth.
    fn enforce(self, peers: &[Arc<Peer>], held: fn(&Peer) -> u64, apply: fn(&Peer, u64, u64)) {
        let (asleep, awake): (Vec<_>, Vec<_>) = peers.iter().partition(|peer| peer.is_asleep());
        let sizes = |peers: &[&Arc<Peer>]| peers.iter().map(|peer| held(peer)).collect();
        let limits = self.divide(sizes(&awake), sizes(&asleep));
        awake.iter().for_each(|peer| apply(peer, limits.awake, limits.awake));
        // A replica can wake before the next pass.
        asleep.iter().for_each(|peer| apply(peer, limits.asleep, limits.awake));
    }
}

/// The highest limit at which the holders fit into `total`, even if the largest grows to it.
fn fair_limit(total: u64, mut held: Vec<u64>) -> u64 {
    held.sort_unstable();
    let mut left = total;
    for (index, bytes) in held.iter().enumerate() {
        let holders = (held.len() - index) as u64;
        if holders == 1 || *bytes > left / holders {
            return left / holders;
        }
        left -= bytes;
    }
    total
}

impl PeerManager {
    /// Keeps the replicas within the store's budgets. Never returns.
    pub(crate) async fn enforce_budgets(self: Arc<Self>) {
        let memory_bytes = self.memory_limit_bytes.unwrap_or(0);
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (peers, disk_bytes) =
                (self.peers(), self.disk.last().map_or(0, |it| it.total_bytes));
            Budget::history(memory_bytes).enforce(
                &peers,
                |peer| peer.cell().history().bytes() as u64,
                |peer, now, limit| peer.cell().history().limit_bytes(size(now), size(limit)),
            );
            Budget::log_cache(memory_bytes).enforce(
                &peers,
                |peer| peer.log().cached_bytes() as u64,
                |peer, now, limit| peer.log().limit_cache(size(now), size(limit)),
            );
            Budget::log(disk_bytes).enforce(
                &peers,
                |peer| peer.log().stored_bytes(),
                |peer, now, _| peer.log().limit_size(now),
            );
        }
    }
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Budget = Budget { total: 100, min_each: 2 };

    #[test]
    fn the_largest_holders_are_cut_to_one_limit() {
        for (held, limit) in [
            (vec![], 100),
            (vec![5, 10], 95),
            (vec![10, 80, 70], 45),
            (vec![10, 20, 90], 70),
            (vec![60; 10], 10),
            (vec![60; 200], 2),
        ] {
            assert_eq!(BUDGET.divide(held.clone(), vec![]).awake, limit, "{held:?}");
        }
    }

    #[test]
    fn sleeping_replicas_give_way_down_to_a_quarter() {
        let divide = |awake| BUDGET.divide(vec![awake], vec![50, 50]);
        assert_eq!(divide(0), Limits { awake: 75, asleep: 50 });
        assert_eq!(divide(40), Limits { awake: 75, asleep: 30 });
        assert_eq!(divide(99), Limits { awake: 75, asleep: 12 });
    }

    #[test]
    fn one_busy_region_gets_a_regions_maximum_on_the_smallest_machine() {
        for (budget, busy, meta) in [
            (Budget::history(0), 64 * MIB, 0),
            (Budget::log_cache(0), 8 * MIB, 8 * MIB),
            (Budget::log(0), 1024 * MIB, 128 * MIB),
        ] {
            assert!(budget.divide(vec![busy, meta], vec![busy; 200]).awake >= busy, "{budget:?}");
        }
    }
}
