//! Per-request information that is common to all operations.

use crate::access::Principal;
use crate::client_buffers::Account;
use crate::positions::Positions;
use bytes::Bytes;
use rdb_proto::raft::OriginPosition;
use rdb_region::session;
use rdb_runtime::error::{Error, Outcome};
use rdb_tls::{Identity, Origin};
use rdb_types::Reason;
use ring::digest::{SHA256, digest};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The upper bound on any request timeout.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The front end through which a request came.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Caller {
    /// A client of the gRPC port.
    Grpc,
    /// A client of the HTTP port.
    Http,
    /// A client of the Redis port.
    Resp,
    /// Code in the same process, such as the simulator. It needs no token.
    Local,
}

impl Caller {
    /// The name in the audit log and the slow log.
    pub fn protocol(&self) -> &'static str {
        match self {
            Caller::Grpc => "grpc",
            Caller::Http => "http",
            Caller::Resp => "resp",
            Caller::Local => "local",
        }
    }
}

/// The credentials that a caller presented, without the secret.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The connection that the request came on, with its TLS identity. Unrelated to the origin of an eventual write.
    pub origin: Option<Arc<Origin>>,
    /// The [`hash`] of the bearer token, or the slow hash of a password or chosen secret that has been verified.
    pub secret_hash: Option<[u8; 32]>,
    /// The user whose password has been verified. On a Redis connection, the login outlasts that password.
    pub user: Option<Arc<Login>>,
}

/// Identifies a user.
#[derive(Debug)]
pub struct Login {
    /// Its name.
    pub name: String,
    /// Tells it from a later user of that name.
    pub created_at_ms: u64,
}

impl Credentials {
    /// `authorization` is the value of that header. Schemes other than `Bearer` are ignored.
    pub fn new(origin: Option<Arc<Origin>>, authorization: Option<&[u8]>) -> Credentials {
        let parts = authorization.and_then(|value| value.split_at_checked("Bearer ".len()));
        let secret = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"Bearer "));
        let secret_hash = secret.map(|(_, secret)| hash(secret.trim_ascii()));
        Credentials { origin, secret_hash, user: None }
    }

    /// The same connection with this token.
    pub fn with_secret(&self, secret: &[u8]) -> Credentials {
        Credentials { origin: self.origin.clone(), secret_hash: Some(hash(secret)), user: None }
    }

    /// Whether the caller has logged in as the user `default`.
    pub fn is_default_user(&self) -> bool {
        self.user.as_ref().is_some_and(|it| it.name == rdb_region::meta::auth::DEFAULT_USER)
    }

    /// The subject of the client certificate.
    pub fn identity(&self) -> Option<&Identity> {
        self.origin.as_ref()?.identity()
    }
}

/// Rejects plaintext on a store that has TLS. Front ends call this before they route a request.
pub fn require_tls(has_tls: bool, origin: Option<&Origin>) -> Result<(), Error> {
    if !has_tls || origin.is_some_and(Origin::is_encrypted) {
        return Ok(());
    }
    let text = "this port requires TLS, but the connection is plaintext: use https://, or give flaredb and rdb-server --tls-ca";
    Err(Error::new(Reason::Refused, text).outcome(Outcome::NotApplied))
}

/// How recent the data must be that a read of a strong namespace returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recency {
    /// As its consistency level says.
    #[default]
    Latest,
    /// Within the namespace's `max_staleness`, if it has that policy. A forwarded read is not bounded but linearizable.
    Bounded {
        /// The end of the caller's last write. The read includes all that was committed by then.
        written_at: Option<Instant>,
    },
}

/// The caller, deadline and session of a request.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The protocol.
    pub caller: Caller,
    /// What identifies the caller.
    pub credentials: Credentials,
    /// See [`rdb_proto::PROBE_HEADER`].
    pub is_probe: bool,
    /// The store that received the request has admitted and counted it, and audits its denials.
    pub is_forwarded: bool,
    /// The caller of a forwarded request, if it has grants to check.
    pub principal: Option<Principal>,
    /// If `None`, `consistency.request_timeout` applies.
    pub deadline: Option<Instant>,
    /// Empty if the request has no session.
    pub session: Bytes,
    /// The connection's buffer account, which is charged for a batch stream's buffered responses.
    pub account: Option<Arc<Account>>,
    /// Collects the positions of its eventual writes, if the caller may wait for their replication.
    pub positions: Option<Arc<Positions>>,
    /// Applies to gets, scans and snapshots of the Redis server.
    pub recency: Recency,
}

impl RequestContext {
    /// Creates a context without a session. If `deadline` is `None`,
    /// `consistency.request_timeout` applies.
    pub fn new(caller: Caller, deadline: Option<Instant>) -> RequestContext {
        RequestContext {
            caller,
            credentials: Credentials::default(),
            is_probe: false,
            positions: None,
            is_forwarded: false,
            principal: None,
            deadline,
            session: Bytes::new(),
            account: None,
            recency: Recency::Latest,
        }
    }

    /// The context of work that is done for another store, or for several clients.
    pub fn forwarded(deadline: Instant) -> RequestContext {
        RequestContext { is_forwarded: true, ..RequestContext::new(Caller::Local, Some(deadline)) }
    }

    /// Attaches a session token, or fails if it is malformed. An empty token means no session.
    ///
    /// A get or scan observes everything that the session has seen, unless its read options carry
    /// their own token. A put or delete is ordered after the session's earlier writes.
    pub fn with_session(self, session: Bytes) -> Result<RequestContext, Error> {
        if !session.is_empty() {
            session::decode(&session)?;
        }
        Ok(RequestContext { session, ..self })
    }

    /// Attaches the buffer account of the caller's connection.
    pub fn with_account(self, account: Option<Arc<Account>>) -> RequestContext {
        RequestContext { account, ..self }
    }

    /// Attaches the caller's credentials.
    pub fn with_credentials(self, credentials: Credentials) -> RequestContext {
        RequestContext { credentials, ..self }
    }

    /// Marks the request as a probe.
    pub fn with_probe(self, is_probe: bool) -> RequestContext {
        RequestContext { is_probe, ..self }
    }

    /// Has the positions of its eventual writes collected.
    #[must_use]
    pub fn with_positions(self, positions: Arc<Positions>) -> RequestContext {
        RequestContext { positions: Some(positions), ..self }
    }

    /// The context for the commit of a job that has been admitted and authorized.
    #[must_use]
    pub fn for_commit(&self, deadline: Instant) -> RequestContext {
        RequestContext { positions: self.positions.clone(), ..RequestContext::forwarded(deadline) }
    }

    /// Records accepted writes.
    pub fn record_positions(&self, written: impl IntoIterator<Item = OriginPosition>) {
        if let Some(positions) = &self.positions {
            written.into_iter().for_each(|it| positions.add(it));
        }
    }

    /// The positions that have been recorded.
    pub fn positions(&self) -> Vec<OriginPosition> {
        self.positions.as_ref().map(|it| it.all()).unwrap_or_default()
    }

    /// The session token, which may be empty.
    pub fn session(&self) -> &Bytes {
        &self.session
    }
}

/// Random secrets have too much entropy to be guessed from a fast hash. For chosen ones, see [`crate::passwords`].
pub fn hash(secret: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret).as_ref());
    hash
}
