//! Searches for an order of a round's calls in which the [`Model`] gives their replies (Wing and Gong, with memoized states).
//!
//! A call follows those that ended before it began, and the earlier ones of its connection. One whose outcome is unknown takes effect
//! at any later time, or never. The search prefers the states that explain the most calls with the fewest guesses.

use super::model::{Model, comparable};
use super::{Call, describe};
use rdb_cases::Frame;
use std::collections::{BTreeMap, HashSet};

pub(crate) const NAME: &str = "commands are linearizable";
const MAX_STATES: usize = 30_000;

/// A connection's calls with replies, or those without. Each has its position in the history.
type Lane<'a> = Vec<(usize, &'a Call)>;

pub(super) fn check(calls: &[Call], start: Model) -> Result<(), String> {
    let mut lanes = BTreeMap::<_, Lane>::new();
    for (at, call) in calls.iter().enumerate() {
        lanes.entry((call.replies.is_none(), call.connection)).or_default().push((at, call));
    }
    let lanes = Vec::from_iter(lanes.into_values());
    let replies =
        Vec::from_iter(calls.iter().map(|it| Some(comparable(&it.op, it.replies.clone()?))));
    let (mut open, mut seen) =
        (BTreeMap::from([((0, 0), (vec![0; lanes.len()], start))]), HashSet::new());
    let mut furthest = (i64::MIN, String::new());
    while let Some(((score, _), (cursors, model))) = open.pop_last() {
        let heads = lanes.iter().zip(&cursors).filter_map(|(lane, at)| lane.get(*at));
        let pending = Vec::from_iter(heads.filter(|(_, it)| it.replies.is_some()));
        if pending.is_empty() {
            return Ok(());
        }
        if seen.len() > MAX_STATES {
            break;
        }
        let mut push = |gain: i64, cursors: Vec<usize>, model: Model| {
            if seen.insert((cursors.clone(), model.digest())) {
                open.insert((score + gain, seen.len()), (cursors, model));
            }
        };
        let mut next_calls = Vec::new();
        for (number, lane) in lanes.iter().enumerate() {
            let reach = if lane[0].1.replies.is_some() { 1 } else { lane.len() };
            for (cursor, &(at, call)) in lane.iter().enumerate().skip(cursors[number]).take(reach) {
                let precedes = |(before, it): &&(usize, &Call)| {
                    it.ended_ms < call.began_ms
                        || (it.connection == call.connection && *before < at)
                };
                if pending.iter().any(precedes) {
                    break;
                }
                next_calls.push(call);
                let (mut cursors, mut model) = (cursors.clone(), model.clone());
                cursors[number] = cursor + 1;
                match (model.run(&call.op), &replies[at]) {
                    (_, None) => push(-2, cursors, model),
                    (expected, Some(found)) if expected == *found => push(1, cursors, model),
                    (expected, _) if score > furthest.0 => {
                        furthest = (
                            score,
                            format!(
                                "expected {:.600} for {call}",
                                Frame::List(b'*', expected).to_string()
                            ),
                        )
                    }
                    _ => {}
                }
            }
        }
        let is_used =
            |key: &_| next_calls.iter().any(|it| it.op.keys.contains(key) || it.finds_keys());
        model.losses(is_used).into_iter().for_each(|it| push(-2, cursors.clone(), it));
    }
    let verdict = if seen.len() > MAX_STATES { "the search gave up" } else { "no order exists" };
    Err(format!("{verdict}; {}{}", furthest.1, describe(calls)))
}

impl Call {
    fn finds_keys(&self) -> bool {
        self.op
            .commands
            .iter()
            .flat_map(|it| &it.args)
            .any(|it| matches!(&it[..], b"KEYS" | b"SCAN" | b"SORT" | b"SORT_RO"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Op;
    use super::*;
    use crate::resp::words;
    use rdb_cases::{Command, frame::exact};

    /// Each call has a connection, a start time, a command on `k`, and a reply or none. It takes 10 ms.
    fn is_linearizable(calls: &[(usize, u64, &str, &str)]) -> bool {
        let calls = calls.iter().map(|&(connection, began_ms, command, reply)| Call {
            op: Op {
                commands: vec![Command { args: words(command), normalize: exact }],
                keys: ["k".into()].into(),
                ..Op::default()
            },
            connection,
            store: rdb_types::StoreId::new(1).unwrap(),
            began_ms,
            ended_ms: began_ms + 10,
            replies: (!reply.is_empty()).then(|| vec![Frame::Line(b':', reply.to_owned())]),
        });
        check(&Vec::from_iter(calls), Model::new(&Default::default(), false)).is_ok()
    }

    #[test]
    fn only_concurrent_calls_of_different_connections_change_places() {
        let second = |connection, began_ms| {
            is_linearizable(&[(0, 0, "INCR k", "2"), (connection, began_ms, "INCR k", "1")])
        };
        assert_eq!([second(1, 5), second(1, 20), second(0, 0)], [true, false, false]);
    }

    #[test]
    fn an_unknown_call_applies_at_most_once_at_any_later_time() {
        let last = |reply| {
            is_linearizable(&[
                (0, 0, "INCR k", ""),
                (1, 20, "INCR k", "1"),
                (1, 40, "INCR k", reply),
            ])
        };
        assert_eq!(["1", "2", "3", "4"].map(last), [false, true, true, false]);
    }

    #[test]
    fn only_a_key_with_a_short_life_vanishes_and_it_never_returns() {
        let reads = |expire, last| {
            is_linearizable(&[
                (0, 0, "INCR k", "1"),
                (0, 0, expire, "1"),
                (0, 0, "EXISTS k", "0"),
                (0, 0, "EXISTS k", last),
            ])
        };
        assert_eq!(
            [reads("EXPIRE k 1", "0"), reads("EXPIRE k 1", "1"), reads("EXPIRE k 99999", "0")],
            [true, false, false]
        );
    }
}
