//! Decides which of a connection's reads accept the namespace's `max_staleness`. The replica decides whether it is fresh
//! enough.
//!
//! Invariant: [`Session::require_latest`] is called after every command that may have written, whatever its outcome. Even
//! an error may show the leader's state.

use super::{Port, Session};
use rdb_request::context::{Recency, RequestContext};
use tokio::time::Instant;

impl Session {
    /// Like [`Session::context`], for a command that only reads.
    pub(in crate::resp) fn read_context(&self) -> RequestContext {
        RequestContext { recency: self.recency(), ..self.context() }
    }

    pub(in crate::resp) fn recency(&self) -> Recency {
        let shared = &self.shared;
        let accepts_bound = self.is_readonly.unwrap_or_else(|| shared.redis.store.settings().allows_stale_reads)
            && self.tracking.is_none()
            && !self.is_watching()
            // Some Cluster clients send READONLY to the primary too.
            && (shared.kind != Port::Cluster || shared.replica_of().is_some());
        self.listing.set_only_reads_locally(accepts_bound && self.written_at.is_none());
        if accepts_bound {
            Recency::Bounded { written_at: self.written_at }
        } else {
            Recency::Latest
        }
    }

    /// Makes later reads include everything that has been committed by now.
    pub(in crate::resp) fn require_latest(&mut self) {
        self.written_at = Some(Instant::now());
        self.listing.set_only_reads_locally(false);
    }
}
