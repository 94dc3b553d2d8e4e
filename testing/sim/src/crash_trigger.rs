//! Triggers a crash just after a store sends a vote, or when a step of a mode switch takes effect.
//!
//! Random timing rarely hits these windows. Granting a vote without persisting it is a classic election bug. A
//! switch takes only milliseconds, and its driver can crash at any step.

use crate::client_network::ClientNetwork;
use crate::network::{Answer, Envelope, Tap};
use crate::plan::{Step, SwitchDriver};
use crate::process::Ended;
use parking_lot::Mutex;
use rdb_proto::raft::peer_response;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Pending crashes, each triggered by a vote count or a switch step.
pub struct CrashTrigger {
    client_net: ClientNetwork,
    votes_before_crash: Mutex<BTreeMap<StoreId, u32>>,
    steps: Mutex<BTreeSet<(Step, SwitchDriver)>>,
}

impl CrashTrigger {
    /// Creates a trigger with no pending crashes.
    pub fn new(client_net: ClientNetwork) -> CrashTrigger {
        CrashTrigger { client_net, votes_before_crash: Mutex::default(), steps: Mutex::default() }
    }

    /// Lets the store grant `after` more votes, and crashes it right after the next one.
    pub fn after_votes(&self, store: StoreId, after: u32) {
        self.votes_before_crash.lock().insert(store, after);
    }

    /// Crashes the driver of a switch the next time that `step` takes effect.
    pub fn at_step(&self, step: Step, driver: SwitchDriver) {
        self.steps.lock().insert((step, driver));
    }

    /// Cancels all pending crashes.
    pub fn cancel_all(&self) {
        self.votes_before_crash.lock().clear();
        self.steps.lock().clear();
    }

    /// Called when the first replica of `region` applies a step.
    pub fn stepped(&self, step: Step, region: RegionId) {
        for driver in SwitchDriver::ALL {
            if !self.steps.lock().remove(&(step, driver)) {
                continue;
            }
            let led = match driver {
                SwitchDriver::Namespace => RegionId::META,
                SwitchDriver::Region => region,
            };
            let running = self.client_net.running();
            let leader = running.iter().find(|(_, process)| {
                let peer = process.core.manager().peer(led);
                peer.is_some_and(|peer| peer.quorum().is_leader())
            });
            if let Some((_, process)) = leader {
                process.stop(Ended::AtStep);
            }
        }
    }
}

impl Tap for CrashTrigger {
    fn request(&self, _: &mut Envelope) -> Option<Answer> {
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        let Ok(peer_response::Body::Vote(reply)) = answer else {
            return;
        };
        if !reply.granted || !matches!(envelope.body, rdb_proto::raft::peer_request::Body::Vote(_))
        {
            return;
        }
        let voter = envelope.to;
        let mut votes_before_crash = self.votes_before_crash.lock();
        match votes_before_crash.get_mut(&voter) {
            None => return,
            Some(0) => {
                votes_before_crash.remove(&voter);
            }
            Some(after) => {
                *after -= 1;
                return;
            }
        }
        drop(votes_before_crash);
        let running = self.client_net.running();
        if let Some((_, process)) = running.into_iter().find(|(id, _)| *id == voter) {
            process.stop(Ended::AfterVote);
        }
    }
}
