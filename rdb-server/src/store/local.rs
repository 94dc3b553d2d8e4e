//! The store-wide services that the API uses.

use super::{StoreCore, clocks};
use crate::peer::PeerContext;
use crate::peer_manager::PeerManager;
use crate::security::Security;
use rdb_diagnostics::slow_log::SlowLog;
use rdb_diagnostics::usage::Usage;
use rdb_proto::raft;
use rdb_runtime::error::Error;
use std::sync::Arc;
use tokio::time::Instant;

/// A handle to this store that gives no access to its peers. Regions are reached through [`crate::region`].
#[derive(Clone)]
pub(crate) struct LocalStore {
    manager: Arc<PeerManager>,
}

impl LocalStore {
    pub(crate) fn new(core: &StoreCore) -> LocalStore {
        LocalStore { manager: core.manager().clone() }
    }

    /// The clock, configuration, engine and transport.
    pub(crate) fn context(&self) -> &PeerContext {
        self.manager.context()
    }

    pub(crate) fn slow_log(&self) -> &SlowLog {
        self.manager.slow_log()
    }

    pub(crate) fn usage(&self) -> &Usage {
        self.manager.usage()
    }

    /// The store's certificates.
    pub(crate) fn security(&self) -> &Security {
        self.manager.security()
    }

    /// The mode mismatches that the store tracks.
    pub(crate) fn mismatches(&self) -> Vec<raft::ModeMismatch> {
        self.manager.mismatches().to_wire()
    }

    /// See [`clocks::advance`].
    pub(crate) async fn advance_clock(
        &self,
        to_unix_ms: u64,
        deadline: Instant,
    ) -> Result<(), Error> {
        clocks::advance(&self.manager, to_unix_ms, deadline).await
    }
}
