//! Per-request information that is common to all operations.

use crate::client_buffers::Account;
use bytes::Bytes;
use rdb_region::session;
use rdb_runtime::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The upper bound on any request timeout.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The origin of a request. Callers are not authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Caller {
    /// A client of the gRPC port.
    Grpc,
    /// A client of the HTTP port.
    Http,
    /// Code in the same process, such as the simulator.
    Local,
}

/// The caller, deadline and session of a request.
#[derive(Clone, Debug)]
pub struct RequestContext {
    pub(super) caller: Caller,
    pub(super) deadline: Option<Instant>,
    /// Empty if the request has no session.
    pub(super) session: Bytes,
    /// Where the responses that a batch stream buffers are charged.
    pub(super) account: Option<Arc<Account>>,
}

impl RequestContext {
    /// Creates a context without a session. If `deadline` is `None`,
    /// `consistency.request_timeout` applies.
    pub fn new(caller: Caller, deadline: Option<Instant>) -> RequestContext {
        RequestContext {
            caller,
            deadline,
            session: Bytes::new(),
            account: None,
        }
    }

    /// Attaches a session token, or fails if it is malformed. An empty token means no session.
    ///
    /// A get or scan observes everything that the session has seen, unless its read options carry
    /// their own token. A put or delete is ordered after the session's earlier writes.
    pub(crate) fn with_session(self, session: Bytes) -> Result<RequestContext, Error> {
        if !session.is_empty() {
            session::decode(&session)?;
        }
        Ok(RequestContext { session, ..self })
    }

    /// Attaches the buffer account of the caller's connection.
    pub(crate) fn with_account(self, account: Option<Arc<Account>>) -> RequestContext {
        RequestContext { account, ..self }
    }

    pub(crate) fn session(&self) -> &Bytes {
        &self.session
    }
}
