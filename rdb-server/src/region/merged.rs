//! Keeps the guarantee of a session whose token names a shard that has merged, or another shard of slots.
//!
//! A client sends a merged shard's token until its first response from that range. An HTTP or gRPC client that keeps a single
//! token sends that of the shard that responded last.
//!
//! Invariant: such a read sees every write that its session could have seen, or fails.

use super::read::{CATCH_UP_TIMEOUT, Waits};
use super::route::Route;
use super::{Region, Regions};
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::shards;
use rdb_region::session::{self, SessionToken, Token};
use rdb_region::sharding::merging::may_have_lost_writes;
use rdb_runtime::error::Error;
use rdb_types::{Epoch, Mode, NamespaceId, Reason};
use tokio::time::Instant;

impl Region {
    /// Waits for the writes that a session's token cannot name. `is_current` says that the read has passed a barrier.
    pub(super) async fn cover_merged_shards(
        &self,
        route: &Route,
        row: &NamespaceRow,
        merged: Option<&SessionToken>,
        is_current: bool,
        waits: &mut Waits,
    ) -> Result<(), Error> {
        let (peer, namespace) = (&self.peer, NamespaceId(row.id));
        if !is_current && (merged.is_some() || self.may_have_closed(route, row)) {
            if !waits.caught_up.contains_key(&namespace) {
                let caught_up = self.catch_up_with_replicas(route, row, waits.deadline).await;
                waits.caught_up.insert(namespace, caught_up);
            }
            waits.caught_up[&namespace].clone()?;
        }
        let Some(merged) = merged.filter(|_| shards::is_merged(row)) else { return Ok(()) };
        let lost_by = peer.cell().with(|summary| {
            let state = summary.namespaces.get(&namespace)?;
            may_have_lost_writes(row, state, merged.epoch()).then_some(state.epoch)
        });
        let Some(epoch) = lost_by else { return Ok(()) };
        // The client files the new token under the merged shard, so it is told only once.
        let fresh = SessionToken::new(merged.region(), merged.namespace(), epoch);
        let mut error =
            session::lost(peer.home(), &row.name, &fresh.issued_by(peer.cluster()), None);
        error.message = format!(
            "a mode switch of namespace {:?} may have quarantined writes that this session has seen: `flaredb conflicts` lists them. Continue with the session token in this response",
            row.name
        );
        Err(error)
    }

    /// Whether the shard could have merged without this replica's knowledge. An eventual one closes in a seal of all replicas.
    fn may_have_closed(&self, route: &Route, row: &NamespaceRow) -> bool {
        let (peer, namespace) = (&self.peer, NamespaceId(row.id));
        shards::is_automatic(row)
            && match route.mode {
                Mode::Eventual => route.sealing && peer.eventual().state(namespace).keys == 0,
                Mode::Strong => peer.cell().with(|summary| {
                    summary.namespaces.get(&namespace).is_none_or(|state| state.keys == 0)
                }),
            }
    }

    async fn catch_up_with_replicas(
        &self,
        route: &Route,
        row: &NamespaceRow,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (peer, now) = (&self.peer, Instant::now());
        let limit = CATCH_UP_TIMEOUT.min(deadline.duration_since(now));
        let unknown = || {
            let text = "this session's token does not cover the region of these keys, which may have merged, and this store cannot ask the other replicas what the session has seen; ask another one, try again or start a new session";
            Error::new(Reason::StaleReplica, text).with("region", peer.home())
        };
        if route.mode == Mode::Strong || route.sealing {
            peer.barrier(now + limit / 2).await.map_err(|_| unknown())?;
        }
        if route.mode == Mode::Strong {
            return Ok(());
        }
        let received = self.receive_writes_of_others(row, Epoch(route.epoch), now + limit);
        received.await.ok_or_else(unknown)?
    }

    /// Waits for the eventual writes that the other replicas hold now. Returns `None` if one of them does not say which.
    pub(crate) async fn receive_writes_of_others(
        &self,
        row: &NamespaceRow,
        epoch: Epoch,
        deadline: Instant,
    ) -> Option<Result<(), Error>> {
        let (peer, namespace, now) = (&self.peer, NamespaceId(row.id), Instant::now());
        let limit = CATCH_UP_TIMEOUT.min(deadline.duration_since(now));
        let since = peer.eventual().state(namespace).last_seal;
        let writes = peer.eventual().writes_of_others(namespace, epoch, limit / 2).await?;
        let token = SessionToken::new(peer.home(), namespace, epoch).with_writes(since, &writes);
        Some(self.wait_for_session(row, &token, now + limit).await)
    }
}

/// The oldest part of a token that names a merged shard, unless another part covers the shard of `row`. With slots, it
/// is a single token of another shard.
pub(super) fn merged_token(
    regions: &Regions,
    row: &NamespaceRow,
    session: &[u8],
) -> Option<SessionToken> {
    if !row.sharding().can_split() {
        return SessionToken::decode(session).filter(|it| it.namespace().0 != row.id);
    }
    let mut parts = match shards::is_merged(row).then(|| session::decode(session))?.ok()?? {
        Token::Session(token) => vec![token],
        Token::Watch(token) => token.0.into_iter().map(|cursor| cursor.seen).collect(),
    };
    if parts.iter().any(|it| it.namespace().0 == row.id) {
        return None;
    }
    let tables = regions.tables();
    parts.retain(|it| tables.check_not_merged(&row.name, it.namespace()).is_err());
    parts.into_iter().min_by_key(SessionToken::epoch)
}
