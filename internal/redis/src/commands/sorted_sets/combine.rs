//! Unions, intersections and differences. An input can be a plain set, whose members have the score 1.

use super::format::{Entry, decode_score};
use super::set::SortedSet;
use super::{entries_reply, parse_score, sort};
use crate::args::{at_least, integer, word};
use crate::changes::Needs;
use crate::collection::{Collection, check_result, tag};
use crate::db::Db;
use crate::members;
use crate::reply::{Abort, Outcome, err, syntax_error, wrong_type};
use bytes::Bytes;
use rdb_types::collection::{Kind, member_subkey};
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    Difference,
}

/// The use of the result, which decides the options that are allowed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Reply,
    Store,
    Count,
}

struct Input {
    /// `None` is a missing key.
    collection: Option<Collection>,
    weight: f64,
}

fn member_tag(of: &Collection) -> u8 {
    if of.kind == Kind::Set { tag::SET_MEMBER } else { tag::SORTED_MEMBER }
}

fn score_of(of: &Collection, row: &[u8]) -> Result<f64, Abort> {
    if of.kind == Kind::Set { Ok(1.0) } else { decode_score(row) }
}

/// Infinity times zero, and the sum of opposite infinities, count as zero.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

impl Input {
    fn open(db: &mut Db, key: &Bytes) -> Outcome<Input> {
        let collection = match db.get_any(key)? {
            None => None,
            Some(value) if matches!(value.kind, Kind::Set | Kind::SortedSet) => {
                Some(Collection::of(key, value)?)
            }
            Some(_) => return wrong_type(),
        };
        Ok(Input { collection, weight: 1.0 })
    }

    /// The members and their weighted scores, in no useful order.
    fn entries(&self, db: &Db) -> impl Iterator<Item = Result<Entry, Abort>> {
        self.collection.iter().flat_map(move |of| {
            let rows = db.rows(of, tag::all(member_tag(of)), false).take(of.count as usize);
            rows.map(move |row| {
                let (member, value) = members::member_of(row?);
                Ok((member, or_zero(score_of(of, &value)? * self.weight)))
            })
        })
    }

    /// The weighted score, which can be NaN.
    fn score(&self, db: &Db, member: &[u8]) -> Result<Option<f64>, Abort> {
        let Some(of) = &self.collection else {
            return Ok(None);
        };
        let row = db.row(of, &member_subkey(member_tag(of), member))?;
        row.map(|row| Ok(score_of(of, &row)? * self.weight)).transpose()
    }
}

struct Request {
    operation: Operation,
    inputs: Vec<Input>,
    aggregate: fn(f64, f64) -> f64,
    has_scores: bool,
    /// 0 means none.
    limit: u64,
}

impl Request {
    /// Opens the inputs too, because a wrong type is reported before a wrong option.
    fn parse(db: &mut Db, args: &[Bytes], operation: Operation, purpose: Purpose) -> Outcome<Self> {
        let (name, args) = (word(&args[0]), &args[1 + usize::from(purpose == Purpose::Store)..]);
        let count @ 1.. = integer(&args[0])? else {
            return err(format_args!("at least 1 input key is needed for '{name}' command"));
        };
        let Some((keys, mut options)) = args[1..].split_at_checked(count as usize) else {
            return syntax_error();
        };
        let inputs = keys.iter().map(|key| Input::open(db, key)).collect::<Outcome<_>>()?;
        let sum = |a: f64, b: f64| or_zero(a + b);
        let mut request =
            Request { operation, inputs, aggregate: sum, has_scores: false, limit: 0 };
        let is_weighted = operation != Operation::Difference && purpose != Purpose::Count;
        while let [option, rest @ ..] = options {
            let used = match (&*word(option), rest) {
                ("weights", _) if is_weighted && rest.len() >= keys.len() => {
                    for (input, arg) in request.inputs.iter_mut().zip(rest) {
                        input.weight =
                            parse_score(arg).or_else(|_| err("weight value is not a float"))?;
                    }
                    keys.len()
                }
                ("aggregate", [function, ..]) if is_weighted => {
                    request.aggregate = match &*word(function) {
                        "sum" => sum,
                        "min" => |a, b| if b < a { b } else { a },
                        "max" => |a, b| if b > a { b } else { a },
                        _ => return syntax_error(),
                    };
                    1
                }
                ("withscores", _) if purpose == Purpose::Reply => {
                    request.has_scores = true;
                    0
                }
                ("limit", [limit, ..]) if purpose == Purpose::Count => {
                    request.limit = at_least(0, limit, "LIMIT can't be negative")?;
                    1
                }
                _ => return syntax_error(),
            };
            options = &rest[used..];
        }
        // An intersection reads only its smallest input. The order also decides how a sum is rounded.
        if operation != Operation::Difference {
            request.inputs.sort_by_key(|it| it.collection.as_ref().map_or(0, |it| it.count));
        }
        Ok(request)
    }

    /// The entry that a member of the first input gives in an intersection or difference.
    fn filter(&self, db: &Db, (member, mut score): Entry) -> Result<Option<Entry>, Abort> {
        for input in &self.inputs[1..] {
            match (input.score(db, &member)?, self.operation) {
                (Some(other), Operation::Intersection) => score = (self.aggregate)(score, other),
                (None, Operation::Difference) => {}
                _ => return Ok(None),
            }
        }
        Ok(Some((member, score)))
    }

    /// The entries of the result. Those of a union still repeat their members.
    fn entries(&self, db: &Db) -> impl Iterator<Item = Result<Entry, Abort>> {
        let is_union = self.operation == Operation::Union;
        let read = if is_union { &self.inputs[..] } else { &self.inputs[..1] };
        read.iter().flat_map(move |input| input.entries(db)).filter_map(move |entry| match entry {
            Ok(entry) if !is_union => self.filter(db, entry).transpose(),
            entry => Some(entry),
        })
    }

    /// Stops as soon as the result cannot be stored at `destination`.
    fn result(&self, db: &Db, destination: Option<&Bytes>) -> Result<Vec<Entry>, Abort> {
        let check = |count, bytes| {
            destination.map_or(Ok(()), |key| check_result(key, Kind::SortedSet, count, bytes))
        };
        if self.operation == Operation::Union {
            self.inputs
                .iter()
                .flat_map(|it| &it.collection)
                .try_for_each(|it| check(it.count, 0))?;
        }
        let (mut scores, mut bytes) = (BTreeMap::new(), 0);
        for entry in self.entries(db) {
            let (member, score) = entry?;
            let size = member.len();
            scores
                .entry(member)
                .and_modify(|it| *it = (self.aggregate)(*it, score))
                .or_insert_with(|| {
                    bytes += size;
                    score
                });
            db.check_size(bytes + scores.len() * size_of::<Entry>())?;
            check(scores.len() as u64, bytes)?;
        }
        Ok(scores.into_iter().collect())
    }
}

pub(super) fn reply(db: &mut Db, args: &[Bytes], operation: Operation) -> Outcome {
    let request = Request::parse(db, args, operation, Purpose::Reply)?;
    let mut entries = request.result(db, None)?;
    sort(&mut entries);
    Ok(entries_reply(entries, request.has_scores))
}

pub(super) fn store(db: &mut Db, args: &[Bytes], operation: Operation) -> Outcome {
    db.require(Needs::Atomics)?;
    let entries =
        Request::parse(db, args, operation, Purpose::Store)?.result(db, Some(&args[1]))?;
    Ok(SortedSet::store(db, &args[1], &entries)?.into())
}

pub(super) fn zintercard(db: &mut Db, args: &[Bytes]) -> Outcome {
    let request = Request::parse(db, args, Operation::Intersection, Purpose::Count)?;
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let found = request.entries(db).take(limit).map(|entry| entry.map(|_| 1));
    Ok(found.sum::<Result<u64, _>>()?.into())
}
