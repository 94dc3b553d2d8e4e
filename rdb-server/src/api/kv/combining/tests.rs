use super::*;
use rdb_request::access::Principal;

#[expect(clippy::disallowed_methods, reason = "there is no store")]
fn member(key: &'static str, value_bytes: usize, deadline: Instant) -> Member {
    let value = vec![0; value_bytes].into();
    let op = WriteOp { key: key.into(), value, ..WriteOp::default() };
    let request = Request {
        admitted: Admitted::unchecked(Principal::Unrestricted, Policy::persistent(deadline)),
        started: deadline,
        labels: vec![(Operation::Put, Some(UsageKind::Write))],
        writes: vec![Ok(op)],
    };
    Member { request, answer: oneshot::channel().0 }
}

#[test]
fn a_request_is_alone_unless_its_namespace_has_another() {
    let combiner = Combiner::default();
    let requests = [1, 1, 2].map(|namespace| combiner.enter(namespace));
    assert_eq!(requests.each_ref().map(|it| it.is_alone), [true, false, true]);
    drop(requests);
    assert!(combiner.0.lock().is_empty());
}

#[test]
fn a_batch_takes_members_until_it_is_full_or_has_started() {
    let (combiner, now) = (Combiner::default(), Instant::now());
    let (lane, other_lane) = (combiner.enter(1), combiner.enter(2));
    let join = |value_bytes, deadline| lane.join(member("k", value_bytes, deadline), 3);
    let (_, first) = join(1, now).expect("no batch is open");
    assert!(other_lane.join(member("k", 1, now), 3).is_some());
    assert!(join(1, now).is_none() && join(1, now + DEADLINE_SPREAD).is_none());
    assert_eq!(first.len(), 2);

    let (_, mut second) = join(1, now).expect("too many writes");
    second.close();
    let _third = join(1, now).expect("the batch has started");
    let _fourth = join(MAX_BATCH_BYTES / 2, now + 2 * DEADLINE_SPREAD).expect("another deadline");
    assert!(join(MAX_BATCH_BYTES / 2, now + 2 * DEADLINE_SPREAD).is_some(), "too many bytes");
}

#[test]
fn large_and_rejected_writes_are_not_combined() {
    let request = |value_bytes| member("k", value_bytes, Instant::now()).request;
    assert!(request(1).may_combine() && !request(MAX_MEMBER_BYTES).may_combine());
    let mut rejected = request(1);
    rejected.writes.push(Err(Error::invalid("key", "the key is empty")));
    assert!(!rejected.may_combine());
}

#[test]
fn a_member_that_repeats_a_key_gets_its_request_back() {
    let (now, (answer, mut answered)) = (Instant::now(), oneshot::channel());
    let repeated = Member { answer, ..member("a", 1, now) };
    let kept = without_repeated_keys(vec![member("a", 1, now), repeated, member("b", 1, now)]);
    let keys = kept.iter().flat_map(|it| it.request.ops()).map(|op| op.key.clone());
    assert_eq!(Vec::from_iter(keys), ["a", "b"]);
    assert!(matches!(answered.try_recv(), Ok((_, None, _))));
}
