//! Tests protobuf round trips and the rejection of invalid messages.

use super::*;
use crate::log_id as id;
use prost::Message;

/// Encodes and decodes a message, to get what another store would read.
fn round_trip<M: Message + Default>(message: M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

fn some_membership() -> Membership {
    let node =
        |n: u64| StoreNode { store_uuid: format!("uuid {n}"), address: format!("host-{n}:1") };
    let nodes: BTreeMap<u64, StoreNode> = (1..=4).map(|n| (n, node(n))).collect();
    Membership::new(vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])], nodes).unwrap()
}

fn entries() -> Vec<Entry> {
    vec![
        Entry { log_id: id(3, 8), payload: EntryPayload::Blank },
        Entry { log_id: id(3, 9), payload: EntryPayload::Normal(Command("bytes".into())) },
        Entry { log_id: id(4, 10), payload: EntryPayload::Normal(Command("".into())) },
        Entry { log_id: id(4, 11), payload: EntryPayload::Membership(some_membership()) },
    ]
}

#[test]
fn ids_votes_entries_and_memberships_round_trip() {
    assert_eq!(log_id(&round_trip(log_id_to_wire(&id(7, 9)))), id(7, 9));
    for original in [Vote::new(0, 0), Vote::new(5, 2), Vote::new_committed(5, 2)] {
        assert_eq!(vote(&round_trip(vote_to_wire(&original))), original);
    }
    for original in entries() {
        assert_eq!(entry(round_trip(entry_to_wire(&original))).unwrap(), original);
    }
    for original in
        [StoredMembership::default(), StoredMembership::new(Some(id(4, 11)), some_membership())]
    {
        assert_eq!(
            stored_membership(&round_trip(stored_membership_to_wire(&original))).unwrap(),
            original
        );
        let meta = crate::SnapshotMeta { last_log_id: Some(id(4, 20)), last_membership: original };
        let wire = round_trip(snapshot_meta_to_wire(&meta, "s"));
        assert_eq!((wire.snapshot_id.as_str(), snapshot_meta(&wire).unwrap()), ("s", meta));
    }
}

#[test]
fn requests_round_trip() {
    for prev_log_id in [None, Some(id(2, 7))] {
        let entries = match prev_log_id {
            None => vec![Entry { log_id: id(1, 0), payload: EntryPayload::Blank }],
            Some(_) => entries(),
        };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(4, 1),
            prev_log_id,
            entries,
            leader_commit: Some(id(3, 9)),
        };
        let view = QuorumView::new();
        view.set(17);
        let wire = round_trip(append_to_wire(&request, &view));
        assert_eq!((wire.quorum_age_ms, wire.accepting_data), (17, true));
        let decoded = append(wire).unwrap();
        assert_eq!(
            (decoded.vote, decoded.prev_log_id, decoded.leader_commit, &decoded.entries),
            (request.vote, request.prev_log_id, request.leader_commit, &request.entries)
        );
        assert_eq!(last_of(&decoded), request.entries.last().map(|entry| entry.log_id));
    }
    for leadership_transfer_from in [None, Some(Vote::new_committed(8, 1))] {
        let (vote, last_log_id) = (Vote::new(9, 3), Some(id(8, 80)));
        let request = VoteRequest::<TypeConfig> { vote, last_log_id, leadership_transfer_from };
        let wire = round_trip(vote_request_to_wire(&request));
        assert_eq!(wire.leadership_transfer, leadership_transfer_from.is_some());
        assert_eq!(vote_request(&wire).unwrap(), VoteRequest::new(vote, last_log_id));
    }
    let reply = VoteResponse::<TypeConfig>::new(Vote::new(9, 3), Some(id(8, 80)), true);
    assert_eq!(vote_reply(&round_trip(vote_reply_to_wire(&reply))).unwrap(), reply);
    let request = TransferLeaderRequest::<TypeConfig>::new(Vote::new_committed(9, 3), 2, None);
    assert_eq!(transfer(&round_trip(transfer_to_wire(&request))).unwrap(), request);
}

#[test]
fn append_replies_round_trip() {
    let (prev, last) = (Some(id(1, 4)), Some(id(2, 9)));
    for result in [
        Ok(last),
        Ok(Some(id(2, 6))),
        Ok(prev),
        Err(AppendError::Conflict { log_id: id(1, 4), hint: None }),
        Err(AppendError::HigherVote(Vote::new(3, 2))),
    ] {
        let wire = round_trip(append_reply_to_wire(&result, last));
        assert_eq!(append_reply(&wire, prev, last).unwrap(), result);
    }
}

#[test]
fn invalid_messages_are_rejected_without_a_panic() {
    let wrong_reply = |wire: raft::AppendReply| {
        append_reply(&wire, None, Some(id(2, 9))).unwrap_err().to_string()
    };
    assert!(wrong_reply(raft::AppendReply { result: 77, ..Default::default() }).contains("77"));
    let conflict = ReplyKind::Conflict as i32;
    assert!(
        wrong_reply(raft::AppendReply { result: conflict, ..Default::default() })
            .contains("conflict")
    );
    let higher = ReplyKind::HigherVote as i32;
    assert!(
        wrong_reply(raft::AppendReply { result: higher, ..Default::default() }).contains("vote")
    );
    let matching = Some(log_id_to_wire(&id(2, 10)));
    let partial = ReplyKind::Partial as i32;
    assert!(
        wrong_reply(raft::AppendReply { result: partial, matching, ..Default::default() })
            .contains("outside")
    );

    assert!(append(raft::AppendRequest::default()).unwrap_err().to_string().contains("vote"));
    let vote = Some(vote_to_wire(&Vote::new(4, 1)));
    let candidate = raft::AppendRequest { vote, ..Default::default() };
    assert!(append(candidate).unwrap_err().to_string().contains("elected"));
    let vote = Some(vote_to_wire(&Vote::new_committed(4, 1)));
    let hole = vec![entry_to_wire(&entries()[0]), entry_to_wire(&entries()[2])];
    let wire = raft::AppendRequest {
        vote,
        prev: Some(log_id_to_wire(&id(2, 7))),
        entries: hole,
        ..Default::default()
    };
    assert!(append(wire.clone()).unwrap_err().to_string().contains("4.10"));
    assert!(append(raft::AppendRequest { prev: None, ..wire }).is_err());
    let end = Some(raft::LogId { term: 1, node: 0, index: u64::MAX });
    let wire = raft::AppendRequest {
        vote,
        prev: end,
        entries: vec![entry_to_wire(&entries()[0])],
        ..Default::default()
    };
    assert!(append(wire).is_err());

    assert!(entry(raft::Entry::default()).unwrap_err().to_string().contains("log_id"));
    let voter_not_member =
        raft::Membership { configs: vec![raft::Voters { store_ids: vec![1] }], members: vec![] };
    assert!(membership(&voter_not_member).is_err());
    let no_voters = raft::Membership { configs: vec![raft::Voters::default()], members: vec![] };
    assert!(membership(&no_voters).is_err());
    assert!(vote_request(&raft::VoteRequest::default()).is_err());
    assert!(vote_reply(&raft::VoteReply::default()).is_err());
    assert!(transfer(&raft::TransferLeaderRequest::default()).is_err());
    assert!(Command("\u{8}".into()).decode().is_err());
}
