//! Converts openraft types to and from protobuf, for both the network and the disk.
//!
//! Encoding cannot fail. Decoding errors name the invalid field.
//!
//! The `node` field of an encoded log id is always 0, because each term has only one leader. A conflict carries
//! no hint, so the leader finds the follower's position by binary search.

use crate::{
    Command, Entry, EntryPayload, LogId, Membership, QuorumView, StoreNode, StoredMembership,
    TypeConfig, Vote,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use rdb_proto::raft;
use rdb_proto::raft::append_reply::Result as ReplyKind;
use rdb_proto::raft::entry::Payload;
use std::collections::{BTreeMap, BTreeSet};

/// A Raft message that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A required field is absent.
    #[error("{message} has no {field}")]
    Missing {
        /// The protobuf message type.
        message: &'static str,
        /// The name of the field.
        field: &'static str,
    },
    /// A field has an invalid value.
    #[error("{message} is not valid: {why}")]
    Invalid {
        /// The protobuf message type.
        message: &'static str,
        /// The violated rule.
        why: String,
    },
}

impl WireError {
    fn missing(message: &'static str, field: &'static str) -> WireError {
        WireError::Missing { message, field }
    }

    fn invalid(message: &'static str, why: impl ToString) -> WireError {
        WireError::Invalid { message, why: why.to_string() }
    }

    /// Wraps a protobuf decoding error.
    pub(crate) fn undecodable(message: &'static str, why: &prost::DecodeError) -> WireError {
        WireError::invalid(message, why)
    }
}

/// Encodes a log id.
pub fn log_id_to_wire(id: &LogId) -> raft::LogId {
    raft::LogId { term: id.leader_id.term, node: 0, index: id.index }
}

/// Decodes a log id.
pub fn log_id(wire: &raft::LogId) -> LogId {
    super::log_id(wire.term, wire.index)
}

/// Encodes a vote.
pub fn vote_to_wire(vote: &Vote) -> raft::Vote {
    raft::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

/// Decodes a vote.
pub fn vote(wire: &raft::Vote) -> Vote {
    match wire.committed {
        true => Vote::new_committed(wire.term, wire.node),
        false => Vote::new(wire.term, wire.node),
    }
}

fn required_vote(wire: Option<&raft::Vote>, message: &'static str) -> Result<Vote, WireError> {
    wire.map(vote).ok_or(WireError::missing(message, "vote"))
}

/// Decodes the vote of a message that only an elected leader sends.
///
/// # Errors
/// The vote is missing, or is not committed.
pub(crate) fn leader_vote(
    wire: Option<&raft::Vote>,
    message: &'static str,
) -> Result<Vote, WireError> {
    let vote = required_vote(wire, message)?;
    match vote.committed {
        true => Ok(vote),
        false => Err(WireError::invalid(message, format!("its sender was not elected ({vote})"))),
    }
}

/// Encodes a membership.
pub(crate) fn membership_to_wire(membership: &Membership) -> raft::Membership {
    let voters =
        |config: &BTreeSet<u64>| raft::Voters { store_ids: config.iter().copied().collect() };
    let member = |(id, node): (&u64, &StoreNode)| raft::Member {
        // Store ids have ten bits, and larger ones are rejected on input.
        store_id: u32::try_from(*id).unwrap_or(u32::MAX),
        store_uuid: node.store_uuid.clone(),
        address: node.address.clone(),
    };
    raft::Membership {
        configs: membership.get_joint_config().iter().map(voters).collect(),
        members: membership.nodes().map(member).collect(),
    }
}

/// Decodes a membership.
///
/// # Errors
/// A voter is not a member, or a configuration has no voters.
pub fn membership(wire: &raft::Membership) -> Result<Membership, WireError> {
    let configs: Vec<BTreeSet<u64>> =
        wire.configs.iter().map(|config| config.store_ids.iter().copied().collect()).collect();
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(WireError::invalid("Membership", "a configuration has no voters"));
    }
    let nodes: BTreeMap<u64, StoreNode> = wire
        .members
        .iter()
        .map(|member| {
            let node = StoreNode {
                store_uuid: member.store_uuid.clone(),
                address: member.address.clone(),
            };
            (u64::from(member.store_id), node)
        })
        .collect();
    Membership::new(configs, nodes).map_err(|error| WireError::invalid("Membership", error))
}

/// Encodes a membership with the log id that set it.
pub fn stored_membership_to_wire(stored: &StoredMembership) -> raft::StoredMembership {
    raft::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(stored.membership())),
    }
}

/// Decodes a membership with the log id that set it. An absent membership is empty.
///
/// # Errors
/// See [`membership`].
pub fn stored_membership(wire: &raft::StoredMembership) -> Result<StoredMembership, WireError> {
    let membership = wire.membership.as_ref().map(membership).transpose()?.unwrap_or_default();
    Ok(StoredMembership::new(wire.log_id.as_ref().map(log_id), membership))
}

/// Encodes an entry. The command's bytes are shared, not copied.
pub fn entry_to_wire(entry: &Entry) -> raft::Entry {
    let payload = match &entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(command) => Some(Payload::Command(command.0.clone())),
        EntryPayload::Membership(membership) => {
            Some(Payload::Membership(membership_to_wire(membership)))
        }
    };
    raft::Entry { log_id: Some(log_id_to_wire(&entry.log_id)), payload }
}

/// The checksum of an entry's command. Members are left out, because each founder writes the first entry by itself.
pub(crate) fn checksum(entry: &raft::Entry) -> u64 {
    match &entry.payload {
        Some(Payload::Command(command)) => xxhash_rust::xxh3::xxh3_64(command),
        Some(Payload::Membership(_)) | None => 0,
    }
}

/// Decodes an entry.
///
/// # Errors
/// The log id is missing, or the membership is invalid.
pub fn entry(wire: raft::Entry) -> Result<Entry, WireError> {
    let log_id = wire.log_id.as_ref().map(log_id).ok_or(WireError::missing("Entry", "log_id"))?;
    let payload = match wire.payload {
        None => EntryPayload::Blank,
        Some(Payload::Command(bytes)) => EntryPayload::Normal(Command(bytes)),
        Some(Payload::Membership(wire)) => EntryPayload::Membership(membership(&wire)?),
    };
    Ok(Entry { log_id, payload })
}

/// Encodes an append request. `view` carries the leader's quorum state to the follower.
pub(crate) fn append_to_wire(
    request: &AppendEntriesRequest<TypeConfig>,
    view: &QuorumView,
) -> raft::AppendRequest {
    raft::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_wire),
        entries: request.entries.iter().map(entry_to_wire).collect(),
        committed: request.leader_commit.as_ref().map(log_id_to_wire),
        quorum_age_ms: view.quorum_age_ms(),
        accepting_data: view.accepting_data(),
        ..raft::AppendRequest::default()
    }
}

/// Decodes an append request.
///
/// # Errors
/// A field is missing, the sender was never elected, or the entries are not consecutive. Openraft would panic on any of
/// these.
pub fn append(wire: raft::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    const MESSAGE: &str = "AppendRequest";
    let vote = leader_vote(wire.vote.as_ref(), MESSAGE)?;
    let prev_log_id = wire.prev.as_ref().map(log_id);
    let entries = wire.entries.into_iter().map(entry).collect::<Result<Vec<_>, _>>()?;
    let mut expected = prev_log_id.map_or(Some(0), |prev| prev.index.checked_add(1));
    for entry in &entries {
        if Some(entry.log_id.index) != expected {
            let why = format!("entry {} does not follow the one before it", entry.log_id);
            return Err(WireError::invalid(MESSAGE, why));
        }
        expected = entry.log_id.index.checked_add(1);
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit: wire.committed.as_ref().map(log_id),
    })
}

/// The last log id that an append request covers. A successful follower matches up to it.
pub(crate) fn last_of(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Encodes the reply to an append request whose last log id was `last`.
pub(crate) fn append_reply_to_wire(
    result: &AppendResult<TypeConfig>,
    last: Option<LogId>,
) -> raft::AppendReply {
    let reply =
        |result: ReplyKind| raft::AppendReply { result: result as i32, ..Default::default() };
    match result {
        Ok(matching) if *matching == last => reply(ReplyKind::Success),
        Ok(matching) => raft::AppendReply {
            matching: matching.as_ref().map(log_id_to_wire),
            ..reply(ReplyKind::Partial)
        },
        Err(AppendError::Conflict { .. }) => reply(ReplyKind::Conflict),
        Err(AppendError::HigherVote(vote)) => {
            raft::AppendReply { vote: Some(vote_to_wire(vote)), ..reply(ReplyKind::HigherVote) }
        }
    }
}

/// Decodes the reply to an append request for the entries after `prev`, up to `last`.
///
/// # Errors
/// The result is unknown, is `HigherVote` without a vote, is a conflict without `prev`, or is a partial success outside
/// the range sent, which openraft forbids.
pub fn append_reply(
    wire: &raft::AppendReply,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<TypeConfig>, WireError> {
    const MESSAGE: &str = "AppendReply";
    let result =
        ReplyKind::try_from(wire.result).map_err(|error| WireError::invalid(MESSAGE, error))?;
    match result {
        ReplyKind::Success => Ok(Ok(last)),
        ReplyKind::Partial => {
            let matching = wire.matching.as_ref().map(log_id);
            if matching < prev || matching > last {
                return Err(WireError::invalid(
                    MESSAGE,
                    "a partial success outside the range of entries sent",
                ));
            }
            Ok(Ok(matching))
        }
        ReplyKind::Conflict => {
            let prev = prev
                .ok_or(WireError::invalid(MESSAGE, "a conflict with the beginning of the log"))?;
            Ok(Err(AppendError::Conflict { log_id: prev, hint: None }))
        }
        ReplyKind::HigherVote => {
            Ok(Err(AppendError::HigherVote(required_vote(wire.vote.as_ref(), MESSAGE)?)))
        }
    }
}

/// Encodes a vote or pre-vote request.
pub(crate) fn vote_request_to_wire(request: &VoteRequest<TypeConfig>) -> raft::VoteRequest {
    raft::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        transfer_term: request.leadership_transfer_from.map_or(0, |from| from.leader_id.term),
    }
}

/// Decodes a vote or pre-vote request. The
/// receiver fills in `leadership_transfer_from`.
///
/// # Errors
/// The vote is missing.
pub(crate) fn vote_request(wire: &raft::VoteRequest) -> Result<VoteRequest<TypeConfig>, WireError> {
    let vote = required_vote(wire.vote.as_ref(), "VoteRequest")?;
    let last_log_id = wire.last_log_id.as_ref().map(log_id);
    Ok(VoteRequest::new(vote, last_log_id))
}

/// Encodes a vote reply.
pub(crate) fn vote_reply_to_wire(reply: &VoteResponse<TypeConfig>) -> raft::VoteReply {
    raft::VoteReply {
        vote: Some(vote_to_wire(&reply.vote)),
        granted: reply.vote_granted,
        last_log_id: reply.last_log_id.as_ref().map(log_id_to_wire),
    }
}

/// Decodes a vote reply.
///
/// # Errors
/// The vote is missing.
pub(crate) fn vote_reply(wire: &raft::VoteReply) -> Result<VoteResponse<TypeConfig>, WireError> {
    let vote = required_vote(wire.vote.as_ref(), "VoteReply")?;
    Ok(VoteResponse {
        vote,
        vote_granted: wire.granted,
        last_log_id: wire.last_log_id.as_ref().map(log_id),
    })
}

/// Encodes a leadership transfer request.
pub(crate) fn transfer_to_wire(
    request: &TransferLeaderRequest<TypeConfig>,
) -> raft::TransferLeaderRequest {
    raft::TransferLeaderRequest {
        from: Some(vote_to_wire(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_wire),
    }
}

/// Decodes a leadership transfer request.
///
/// # Errors
/// The vote is missing.
pub fn transfer(
    wire: &raft::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, WireError> {
    let from = required_vote(wire.from.as_ref(), "TransferLeaderRequest")?;
    Ok(TransferLeaderRequest::new(from, wire.to, wire.last_log_id.as_ref().map(log_id)))
}

/// Encodes snapshot metadata. Snapshots with the same `snapshot_id` have identical bytes.
pub fn snapshot_meta_to_wire(meta: &super::SnapshotMeta, snapshot_id: &str) -> raft::SnapshotMeta {
    raft::SnapshotMeta {
        snapshot_id: snapshot_id.to_owned(),
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_wire),
        membership: Some(stored_membership_to_wire(&meta.last_membership)),
    }
}

/// Decodes snapshot metadata.
///
/// # Errors
/// The membership is invalid.
pub fn snapshot_meta(wire: &raft::SnapshotMeta) -> Result<super::SnapshotMeta, WireError> {
    let last_membership =
        wire.membership.as_ref().map(stored_membership).transpose()?.unwrap_or_default();
    Ok(super::SnapshotMeta { last_log_id: wire.last_log_id.as_ref().map(log_id), last_membership })
}

#[cfg(test)]
mod tests;
