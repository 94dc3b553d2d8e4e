//! Decides what a read with a session token must wait for.
//!
//! The decision is a pure function of the token and the replica's state. The router does the waiting.
//! [`rdb_types::session`] defines tokens and how they merge.
//!
//! ```text
//! token contains     replica                                   read
//! a higher epoch     has not applied it                        waits for the Raft log
//! eventual writes    is in the same eventual period            waits for the writes
//!                    has the period's fence, covering them     proceeds: every replica has them
//!                    has the fence, not covering them          SESSION_LOST: they were quarantined
//!                    no longer has the fence                   SESSION_LOST: their fate is unknown
//! a revision         has not applied it                        waits for the Raft log
//! ```
//!
//! # Invariants
//!
//! - All replicas that have applied the token's epoch reach the same verdict on a finished period.
//! - The new token in a `SESSION_LOST` keeps all other requirements of the old one, and never causes another
//!   `SESSION_LOST` for the same writes.

use crate::state::{FENCES_KEPT, Fence, NamespaceState};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rdb_runtime::error::Error;
use rdb_types::{
    ClusterTag, Epoch, Mode, NamespaceId, Reason, RegionId, StoreId, VersionVector, WatchToken,
};

pub use rdb_types::SessionToken;

/// Metadata key of the replacement token (base64) in a `SESSION_LOST` error.
const REPLACEMENT_TOKEN_KEY: &str = "session";

/// A session token presented by a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Token {
    /// A token from a receipt.
    Session(SessionToken),
    /// A token from a watch.
    Watch(WatchToken),
}

/// Decodes a client's token. Returns `None` for empty input.
///
/// # Errors
/// The token is malformed.
pub fn decode(bytes: &[u8]) -> Result<Option<Token>, Error> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let watch = || WatchToken::decode(bytes).map(Token::Watch);
    let token = SessionToken::decode(bytes).map(Token::Session).or_else(watch);
    token.map(Some).ok_or_else(|| {
        Error::invalid(
            "session",
            "this is not a session token; pass the token from a receipt or a watch message, or omit it",
        )
    })
}

/// Like [`decode`], but also rejects a token that another cluster issued.
///
/// # Errors
/// The token is malformed or foreign.
pub fn decode_in(cluster: ClusterTag, bytes: &[u8]) -> Result<Option<Token>, Error> {
    let token = decode(bytes)?;
    let foreign = match &token {
        Some(Token::Session(token)) => token.is_foreign_to(cluster),
        Some(Token::Watch(token)) => {
            token.0.iter().any(|cursor| cursor.seen.is_foreign_to(cluster))
        }
        None => false,
    };
    if foreign {
        return Err(Error::invalid(
            "session",
            "another cluster issued this token; check the endpoints with `flaredb status`, or omit the token",
        ));
    }
    Ok(token)
}

/// Like [`decode_in`], returning the part that applies to a read in `region`, if there is one.
///
/// # Errors
/// The token is malformed or foreign.
pub fn decode_for(
    cluster: ClusterTag,
    region: RegionId,
    bytes: &[u8],
) -> Result<Option<SessionToken>, Error> {
    Ok(match decode_in(cluster, bytes)? {
        Some(Token::Session(token)) => Some(token),
        Some(Token::Watch(token)) => token.cursor(region).map(|cursor| cursor.seen.clone()),
        None => None,
    })
}

/// A replica's state for one namespace in a region.
#[derive(Clone, Copy, Debug)]
pub struct LocalState<'h> {
    /// The region.
    pub region: RegionId,
    /// The namespace.
    pub namespace: NamespaceId,
    /// The namespace's replicated state, or `None` if it is not installed yet.
    pub state: Option<&'h NamespaceState>,
    /// The region's revision.
    pub revision: u64,
    /// The eventual writes that can be read here.
    pub vector: &'h VersionVector,
}

/// Whether a read may proceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The replica has everything that the session has seen.
    Ready,
    /// The replica must catch up first.
    Wait(Missing),
    /// The session has seen writes that were quarantined, or that are too old to verify.
    Lost {
        /// The replacement token.
        fresh: SessionToken,
        /// The number of lost writes, or `None` if unknown.
        writes: Option<u64>,
    },
}

/// State that the session has seen and this replica has not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    /// A mode switch.
    Epoch(Epoch),
    /// Writes in the Raft log.
    Revision(u64),
    /// Eventual writes accepted by other replicas.
    Writes(VersionVector),
}

/// Checks a token against the replica's state. A token from another region imposes nothing. A token from another
/// namespace imposes only its revision.
pub fn evaluate(token: &SessionToken, local: LocalState<'_>) -> Verdict {
    if token.region() != local.region {
        return Verdict::Ready;
    }
    if token.namespace() == local.namespace {
        let state = local.state;
        if token.epoch() > state.map_or(Epoch::FIRST, |state| state.epoch) {
            return Verdict::Wait(Missing::Epoch(token.epoch()));
        }
        let fences = state.map_or(&[][..], |state| &state.fences);
        let last_seal = state.map_or(Epoch(0), NamespaceState::last_seal);
        let (mut lost, mut writes) = (false, Some(0));
        let required = token.for_read(fences.iter().map(|fence| fence.epoch));
        for (since, seen) in required.times() {
            let ended = since < last_seal || state.is_some_and(|state| state.mode == Mode::Strong);
            if !ended {
                continue;
            }
            let beyond = fence_ending_period(since, fences).map(|fence| fence.vector.missing(seen));
            // Each move of a replica adds a fence, so old ones are soon gone.
            let complete_since = state.and_then(|state| state.complete_since);
            let beyond = beyond.or(complete_since.filter(|first| since >= *first).map(|_| 0));
            lost |= beyond != Some(0);
            writes = writes.zip(beyond).map(|(sum, beyond)| sum + beyond);
        }
        if lost {
            let fresh = match state.map(|state| state.mode) {
                Some(Mode::Strong) => {
                    SessionToken::new(token.region(), token.namespace(), token.epoch())
                        .at_revision(token.revision())
                }
                _ => token.clone().without_periods_before(last_seal),
            };
            return Verdict::Lost { fresh, writes };
        }
        if let Some(seen) = required.writes(last_seal)
            && !local.vector.covers(seen)
            // In a strong namespace, the writes were compared with the fence above.
            && state.is_none_or(|state| state.mode == Mode::Eventual)
        {
            return Verdict::Wait(Missing::Writes(seen.clone()));
        }
    }
    if token.revision() > local.revision {
        return Verdict::Wait(Missing::Revision(token.revision()));
    }
    Verdict::Ready
}

/// Returns the fence that ended the eventual period after seal `since`, if it is still retained.
fn fence_ending_period(since: Epoch, fences: &[Fence]) -> Option<&Fence> {
    let before = fences.iter().position(|fence| fence.epoch == since);
    match before {
        Some(at) => fences.get(at + 1),
        // The first period, provided that no fence has been dropped yet.
        None if since == Epoch(0) && fences.len() < FENCES_KEPT => fences.first(),
        None => None,
    }
}

/// The error for a read that timed out before this replica caught up with its session.
pub fn not_seen(store: StoreId, local: LocalState<'_>, missing: &Missing) -> Error {
    let stale_error = |replica_position: String, session_position: String| {
        Error::new(
            Reason::StaleReplica,
            format!(
                "store {store} has seen {replica_position}, and this session {session_position}; ask another one or try again"
            ),
        )
        .with("region", local.region)
    };
    match missing {
        Missing::Epoch(epoch) => {
            let local_epoch = local.state.map_or(Epoch::FIRST, |state| state.epoch);
            stale_error(format!("epoch {local_epoch}"), format!("epoch {epoch}"))
                .with("epoch", local_epoch)
        }
        Missing::Revision(revision) => {
            stale_error(format!("revision {}", local.revision), format!("revision {revision}"))
                .with("revision", revision)
        }
        Missing::Writes(seen) => stale_error(local.vector.to_string(), seen.to_string())
            .with("missing", local.vector.missing(seen)),
    }
}

/// The error for a read whose session has seen writes that were later quarantined.
pub fn lost(region: RegionId, name: &str, fresh: &SessionToken, writes: Option<u64>) -> Error {
    let error = match writes {
        Some(writes) => Error::new(
            Reason::SessionLost,
            format!(
                "{writes} of the writes that this session has seen were quarantined when namespace {name:?} became strong without the store that held them: `flaredb conflicts` lists them. Continue with the session token in this response"
            ),
        )
        .with("lost", writes),
        None => Error::new(
            Reason::SessionLost,
            format!(
                "namespace {name:?} has switched modes too often since this session was last used to verify that the writes it has seen still exist. Continue with the session token in this response"
            ),
        ),
    };
    error
        .with("namespace", name)
        .with("region", region)
        .with(REPLACEMENT_TOKEN_KEY, BASE64_STANDARD.encode(fresh.encode()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: RegionId = RegionId(2);
    const NAMESPACE: NamespaceId = NamespaceId(5);

    fn vector(parts: &[(u64, u64)]) -> VersionVector {
        let store = |id| StoreId::new(id).unwrap();
        parts.iter().map(|(id, at)| (store(*id), *at)).collect()
    }

    fn state(mode: Mode, epoch: u64, fences: &[(u64, &[(u64, u64)])]) -> NamespaceState {
        let fences = fences
            .iter()
            .map(|(epoch, parts)| Fence { epoch: Epoch(*epoch), vector: vector(parts) });
        NamespaceState {
            epoch: Epoch(epoch),
            fences: fences.collect(),
            ..NamespaceState::new(mode)
        }
    }

    fn token(epoch: u64) -> SessionToken {
        SessionToken::new(REGION, NAMESPACE, Epoch(epoch))
    }

    fn verdict_for(
        token: &SessionToken,
        state: &NamespaceState,
        revision: u64,
        local_vector: &[(u64, u64)],
    ) -> Verdict {
        let local = LocalState {
            region: REGION,
            namespace: NAMESPACE,
            state: Some(state),
            revision,
            vector: &vector(local_vector),
        };
        evaluate(token, local)
    }

    #[test]
    fn a_replica_that_is_behind_waits_for_its_log_first() {
        let seen = token(4).at_revision(9).with_writes(Epoch(3), &vector(&[(1, 5)]));
        let behind = state(Mode::Eventual, 2, &[]);
        assert_eq!(
            verdict_for(&seen, &behind, 9, &[(1, 9)]),
            Verdict::Wait(Missing::Epoch(Epoch(4)))
        );
        let caught_up = state(Mode::Eventual, 4, &[(3, &[(1, 2)])]);
        assert_eq!(
            verdict_for(&seen, &caught_up, 9, &[(1, 4)]),
            Verdict::Wait(Missing::Writes(vector(&[(1, 5)])))
        );
        assert_eq!(
            verdict_for(&seen, &caught_up, 8, &[(1, 5)]),
            Verdict::Wait(Missing::Revision(9))
        );
        assert_eq!(verdict_for(&seen, &caught_up, 9, &[(1, 5)]), Verdict::Ready);
    }

    #[test]
    fn higher_local_epoch_is_accepted_and_abort_ends_no_period() {
        // The writes were seen before a seal that began and was aborted.
        let seen = token(1).with_writes(Epoch(0), &vector(&[(1, 5)]));
        for epoch in [1, 2, 3] {
            let mut state = state(Mode::Eventual, epoch, &[]);
            state.sealing =
                (epoch == 2).then(|| crate::state::Sealing { participants: Default::default() });
            assert_eq!(verdict_for(&seen, &state, 0, &[(1, 5)]), Verdict::Ready);
            assert!(matches!(
                verdict_for(&seen, &state, 0, &[(1, 4)]),
                Verdict::Wait(Missing::Writes(_))
            ));
        }
    }

    #[test]
    fn ended_period_is_compared_with_its_own_fence() {
        let seen = token(1).with_writes(Epoch(0), &vector(&[(1, 5), (3, 2)]));
        let covers: &[(u64, u64)] = &[(1, 6), (3, 2)];
        let leaves_out: &[(u64, u64)] = &[(1, 6), (3, 1)];
        // Later periods continue the sequence numbers past quarantined writes, so their vectors prove nothing.
        let later: &[(u64, u64)] = &[(1, 9), (3, 9)];
        for (mode, epoch) in [(Mode::Strong, 3), (Mode::Eventual, 4)] {
            let covered = state(mode, epoch, &[(3, covers)]);
            assert_eq!(verdict_for(&seen, &covered, 0, covers), Verdict::Ready);
            let left_out = state(mode, epoch, &[(3, leaves_out)]);
            assert_eq!(
                verdict_for(&seen, &left_out, 0, later),
                Verdict::Lost { fresh: token(1), writes: Some(1) }
            );
        }
        let twice = state(Mode::Strong, 6, &[(3, leaves_out), (6, later)]);
        assert!(matches!(verdict_for(&seen, &twice, 0, later), Verdict::Lost { .. }));
        let second_period_token = token(4).with_writes(Epoch(3), &vector(&[(3, 9)]));
        assert_eq!(verdict_for(&second_period_token, &twice, 0, later), Verdict::Ready);
    }

    #[test]
    fn replacement_token_keeps_other_periods() {
        let seen = token(4)
            .at_revision(7)
            .with_writes(Epoch(0), &vector(&[(3, 2)]))
            .with_writes(Epoch(3), &vector(&[(1, 8)]));
        let left_out = state(Mode::Eventual, 4, &[(3, &[(1, 6)])]);
        let Verdict::Lost { fresh, .. } = verdict_for(&seen, &left_out, 7, &[(1, 7)]) else {
            panic!("not lost");
        };
        let expected = token(4).at_revision(7).with_writes(Epoch(3), &vector(&[(1, 8)]));
        assert_eq!(fresh, expected);
        assert!(matches!(
            verdict_for(&fresh, &left_out, 7, &[(1, 7)]),
            Verdict::Wait(Missing::Writes(_))
        ));
        // The latest writes are also checked once their period has ended.
        let sealed = state(Mode::Strong, 6, &[(3, &[(1, 6)]), (6, &[(1, 8)])]);
        assert_eq!(verdict_for(&fresh, &sealed, 7, &[]), Verdict::Ready);
    }

    #[test]
    fn a_dropped_fence_is_no_loss_if_no_seal_since_left_a_store_out() {
        let ends: Vec<_> = (5..).take(FENCES_KEPT).map(|seal| (3 * seal, &[(1, 9)][..])).collect();
        let old = |since| token(since + 1).with_writes(Epoch(since), &vector(&[(1, 5)]));
        let state =
            NamespaceState { complete_since: Some(Epoch(6)), ..state(Mode::Strong, 36, &ends) };
        assert_eq!(verdict_for(&old(6), &state, 0, &[]), Verdict::Ready);
        assert!(matches!(verdict_for(&old(3), &state, 0, &[]), Verdict::Lost { .. }));
    }

    #[test]
    fn dropped_fence_is_reported_as_a_loss_once() {
        let ends: Vec<(u64, &[(u64, u64)])> =
            (1..=FENCES_KEPT as u64).map(|seal| (3 * seal, &[(1, 9)][..])).collect();
        let full = state(Mode::Strong, 3 * FENCES_KEPT as u64, &ends);
        // The fence that ended these periods can no longer be identified.
        for since in [0, 1] {
            let seen = token(1).with_writes(Epoch(since), &vector(&[(1, 1)]));
            let Verdict::Lost { fresh, writes } = verdict_for(&seen, &full, 0, &[]) else {
                panic!("not lost");
            };
            assert_eq!(writes, None);
            assert_eq!(verdict_for(&fresh, &full, 0, &[]), Verdict::Ready);
        }
        let seen = token(4).with_writes(Epoch(3), &vector(&[(1, 9)]));
        assert_eq!(verdict_for(&seen, &full, 0, &[]), Verdict::Ready);
    }

    #[test]
    fn no_token_is_answered_with_the_same_loss_for_ever() {
        // No store ever issued these tokens.
        let forged = [
            token(3).with_writes(Epoch(3), &vector(&[(1, 99)])),
            token(3).with_writes(Epoch(u64::MAX), &vector(&[(1, 99)])),
        ];
        let local = state(Mode::Strong, 3, &[(3, &[(1, 9)])]);
        for forged in forged {
            if let Verdict::Lost { fresh, .. } = verdict_for(&forged, &local, 0, &[(1, 9)]) {
                let again = verdict_for(&fresh, &local, 0, &[(1, 9)]);
                assert!(!matches!(again, Verdict::Lost { .. }), "{again:?}");
            }
        }
    }

    #[test]
    fn other_regions_token_is_ignored_and_other_namespaces_requires_revision() {
        let local = state(Mode::Eventual, 1, &[]);
        let elsewhere = SessionToken::new(RegionId(3), NAMESPACE, Epoch(9)).at_revision(9);
        assert_eq!(verdict_for(&elsewhere, &local, 0, &[]), Verdict::Ready);
        let other = SessionToken::new(REGION, NamespaceId(6), Epoch(9))
            .at_revision(9)
            .with_writes(Epoch(0), &vector(&[(1, 1)]));
        assert_eq!(verdict_for(&other, &local, 8, &[]), Verdict::Wait(Missing::Revision(9)));
        assert_eq!(verdict_for(&other, &local, 9, &[]), Verdict::Ready);
    }

    #[test]
    fn a_namespace_that_is_not_installed_yet_is_in_its_first_epoch() {
        let local = LocalState {
            region: REGION,
            namespace: NAMESPACE,
            state: None,
            revision: 0,
            vector: &VersionVector::new(),
        };
        assert_eq!(evaluate(&token(1), local), Verdict::Ready);
        assert_eq!(evaluate(&token(2), local), Verdict::Wait(Missing::Epoch(Epoch(2))));
    }

    #[test]
    fn session_lost_carries_the_replacement_token() {
        let error = lost(REGION, "cart", &token(3), Some(2));
        let fresh = BASE64_STANDARD.decode(&error.metadata[REPLACEMENT_TOKEN_KEY]).unwrap();
        assert_eq!(decode(&fresh).unwrap(), Some(Token::Session(token(3))));
        assert_eq!(error.metadata["lost"], "2");
        assert_eq!(error.retry_after(true), None, "the same token is refused again");
    }
}
