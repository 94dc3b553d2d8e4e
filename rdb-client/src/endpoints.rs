//! Chooses the endpoint for each attempt.
//!
//! Each namespace has a preferred endpoint: its leader, the nearest store if it is eventual, or the
//! store that responded after a failover. Followers forward requests, so a wrong preference costs
//! only a hop.
//!
//! Invariants: the configured endpoints come first, in order. The list only grows, so positions
//! stay valid.

use crate::node::Node;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Discovery adds no endpoints once the list has this many.
const MAX_ENDPOINTS: usize = 128;
/// The maximum number of namespaces and shards with a preferred endpoint. Exceeding it clears all preferences.
const MAX_NAMESPACES: usize = 16_384;
/// The latency assumed for an unmeasured endpoint. It ranks after measured endpoints and before unfit ones.
const UNMEASURED: Duration = Duration::from_secs(3600);

pub(crate) struct Endpoints {
    state: RwLock<State>,
}

struct State {
    nodes: Vec<Arc<Node>>,
    preferred: BTreeMap<String, usize>,
}

impl Endpoints {
    pub(crate) fn new(nodes: Vec<Arc<Node>>) -> Endpoints {
        Endpoints { state: RwLock::new(State { nodes, preferred: BTreeMap::new() }) }
    }

    pub(crate) fn len(&self) -> usize {
        self.state.read().nodes.len()
    }

    pub(crate) fn node(&self, position: usize) -> Option<Arc<Node>> {
        self.state.read().nodes.get(position).cloned()
    }

    /// Picks the endpoint for the next attempt, given those that the call has tried. With `nearest`, endpoints other
    /// than the preferred one are ranked by latency.
    pub(crate) fn pick(
        &self,
        namespace: &str,
        nearest: bool,
        tried: &[usize],
        now: Instant,
    ) -> (usize, Arc<Node>) {
        let state = self.state.read();
        let preferred = state.preferred.get(namespace).copied();
        let distance = |at: usize| match nearest {
            true if state.nodes[at].is_unfit(now) => Duration::MAX,
            true => state.nodes[at].smoothed_latency().unwrap_or(UNMEASURED),
            false => Duration::ZERO,
        };
        let avoided_until = |at: usize| state.nodes[at].avoided_until(now);
        let count = state.nodes.len();
        let position = pick(count, preferred, tried, avoided_until, distance);
        (position, state.nodes[position].clone())
    }

    /// Whether a healthy endpoint is left that this call has not tried.
    pub(crate) fn has_untried(&self, tried: &[usize], now: Instant) -> bool {
        let state = self.state.read();
        (0..state.nodes.len())
            .any(|at| !tried.contains(&at) && state.nodes[at].avoided_until(now).is_none())
    }

    /// Clears the preference of `namespace` if it is `position`.
    pub(crate) fn clear_preference(&self, namespace: &str, position: usize) {
        let mut state = self.state.write();
        if state.preferred.get(namespace) == Some(&position) {
            state.preferred.remove(namespace);
        }
    }

    /// Makes `position` the preferred endpoint of `namespace`.
    pub(crate) fn prefer(&self, namespace: &str, position: usize) {
        if self.state.read().preferred.get(namespace) == Some(&position) {
            return;
        }
        let mut state = self.state.write();
        if state.preferred.len() >= MAX_NAMESPACES {
            state.preferred.clear();
        }
        state.preferred.insert(namespace.to_owned(), position);
    }

    /// Prefers the lowest-latency endpoint for an eventual namespace, if it is clearly faster than the current one.
    pub(crate) fn prefer_nearest(&self, namespace: &str, now: Instant) {
        let nearest = {
            let state = self.state.read();
            let healthy = (0..state.nodes.len())
                .filter(|&at| state.nodes[at].avoided_until(now).is_none())
                .filter_map(|at| Some((state.nodes[at].distance(now)?, at)));
            let current = state.preferred.get(namespace).copied();
            nearest(healthy.collect(), current)
        };
        if let Some(nearest) = nearest {
            self.prefer(namespace, nearest);
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<Node>> {
        self.state.read().nodes.clone()
    }

    /// The position of `host:port`, if it is known.
    pub(crate) fn position_of(&self, address: &str) -> Option<usize> {
        self.state.read().nodes.iter().position(|node| node.address() == address)
    }

    /// Adds a discovered endpoint and returns its position, or `None` if the list is full.
    pub(crate) fn add(&self, node: Arc<Node>) -> Option<usize> {
        let mut state = self.state.write();
        if let Some(at) = state.nodes.iter().position(|known| known.address() == node.address()) {
            return Some(at);
        }
        if state.nodes.len() >= MAX_ENDPOINTS {
            return None;
        }
        state.nodes.push(node);
        Some(state.nodes.len() - 1)
    }
}

/// Returns the fastest endpoint, but keeps the current one if its latency is at most 50% higher. This keeps measurement
/// noise from moving calls.
fn nearest(measured: Vec<(Duration, usize)>, current: Option<usize>) -> Option<usize> {
    let (quickest, at) = measured.iter().min().copied()?;
    let current = measured.iter().find(|(_, at)| Some(*at) == current);
    match current {
        Some((time, current)) if *time <= quickest + quickest / 2 => Some(*current),
        _ => Some(at),
    }
}

/// Ranks endpoints: untried before tried, then healthy before avoided, then by preference, latency and list order.
/// Among avoided endpoints, the one whose backoff ends first wins. If all were tried, the most recent is not picked
/// again.
fn pick(
    count: usize,
    preferred: Option<usize>,
    tried: &[usize],
    avoided_until: impl Fn(usize) -> Option<Instant>,
    distance: impl Fn(usize) -> Duration,
) -> usize {
    (0..count)
        .min_by_key(|&at| {
            let last = count > 1 && tried.last() == Some(&at);
            (last, tried.contains(&at), avoided_until(at), preferred != Some(at), distance(at), at)
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pick_ranks_endpoints() {
        let now = Instant::now();
        let later = |ms| Some(now + Duration::from_millis(ms));
        let healthy = |_: usize| None;
        let pick =
            |count, preferred, tried: &[usize], avoided: &dyn Fn(usize) -> Option<Instant>| {
                pick(count, preferred, tried, avoided, |_| Duration::ZERO)
            };
        let down = |which: &'static [usize]| move |at: usize| which.contains(&at).then_some(now);
        // Each case is (preferred, tried, chosen), with three healthy endpoints.
        for (preferred, tried, chosen) in [
            (None, &[][..], 0),
            (Some(2), &[][..], 2),
            (Some(2), &[2][..], 0),
            (Some(2), &[2, 0][..], 1),
            (None, &[0, 1, 2][..], 0),
            (Some(2), &[0, 1, 2][..], 0),
            (Some(1), &[1, 0, 2][..], 1),
        ] {
            assert_eq!(pick(3, preferred, tried, &healthy), chosen, "{preferred:?} {tried:?}");
        }
        assert_eq!(pick(3, Some(2), &[], &down(&[2])), 0);
        assert_eq!(pick(3, None, &[], &down(&[0, 1])), 2);
        let all_down = |at: usize| later([30, 10, 20][at]);
        assert_eq!(pick(3, Some(0), &[], &all_down), 1, "the soonest to be trusted again");
        assert_eq!(pick(1, None, &[0], &healthy), 0, "a single endpoint is never left");
    }

    #[test]
    fn nearest_endpoint_is_preferred_with_hysteresis() {
        let ms = Duration::from_millis;
        let healthy = |_: usize| None;
        let distance = |at: usize| [ms(9), ms(1), ms(4)][at];
        // Preferred, then by distance.
        for (preferred, tried, chosen) in
            [(None, &[][..], 1), (None, &[1][..], 2), (Some(0), &[][..], 0), (Some(0), &[0][..], 1)]
        {
            assert_eq!(
                pick(3, preferred, tried, healthy, distance),
                chosen,
                "{preferred:?} {tried:?}"
            );
        }
        let measured = |times: [u64; 3]| times.into_iter().map(ms).zip(0..).collect();
        assert_eq!(nearest(measured([10, 12, 30]), None), Some(0));
        assert_eq!(nearest(measured([10, 12, 30]), Some(1)), Some(1));
        assert_eq!(nearest(measured([10, 12, 30]), Some(2)), Some(0));
        assert_eq!(nearest(Vec::new(), Some(2)), None);
    }
}
