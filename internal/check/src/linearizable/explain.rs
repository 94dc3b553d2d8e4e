//! Selects and formats the calls that show why a key's history is not linearizable.

use std::fmt;

use super::model::Model;
use super::search::{Arrivals, Budget, Found, Step, search, search_arrivals};
use crate::history::{Call, Held, Op, Outcome, Value};

/// The maximum number of calls shown in each section.
const SHOWN: usize = 8;

/// Evidence that a history is not linearizable: the first call to return that cannot be explained, and its context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The key with the violation.
    pub key: u64,
    /// The call to blame. The calls that returned before it can be ordered, but not together with it.
    pub stuck: Call,
    /// Whether `stuck` is known to be the first such call. False if the budget ran out while looking for an earlier
    /// one.
    pub is_first: bool,
    /// The register's possible values just before `stuck`, over all orders of the calls that returned earlier. A call
    /// in `concurrent` or `unknown` may still change the value.
    pub possible: Vec<Option<Value>>,
    /// The most recently invoked calls that could have written the value that `stuck` observed.
    pub writers: Vec<Call>,
    /// The tail of one valid order of the calls that returned earlier.
    pub order: Vec<Call>,
    /// The most recently invoked calls that overlap `stuck`.
    pub concurrent: Vec<Call>,
    /// The most recent calls of unknown outcome that were invoked before `stuck` returned. No order exists, whether and
    /// whenever they applied.
    pub unknown: Vec<Call>,
    /// The number of calls on the key.
    pub calls_of_key: usize,
}

/// Finds the call to blame and collects its context. `calls` are those of one key, and are known not to be
/// linearizable.
pub(super) fn explain(key: u64, calls: &[&Call], budget: Budget) -> Explanation {
    let prefixes = Prefixes::of(calls);
    let (len, is_first) = prefixes.shortest_impossible(budget);
    let stuck = prefixes.returns[len - 1];
    let call = calls[stuck];
    let prefix = prefixes.first(len);
    let model = Model::with_all_values(&prefix.iter().collect::<Vec<_>>());
    let number = model.certain.iter().position(|certain| certain.origin == stuck);
    let arrivals = match number {
        Some(number) => search_arrivals(&model, budget, number as u32),
        None => Arrivals::default(), // Unreachable: a call that returned is certain.
    };

    let end_ns = call.returned_ns.unwrap_or(u64::MAX);
    let wanted = match (call.op, call.outcome) {
        (_, Outcome::Read(held)) => Some(held),
        (Op::Cas { from, .. }, Outcome::Done) => Some(from),
        _ => None,
    };

    let before = || {
        let others = calls.iter().filter(|other| !std::ptr::eq(**other, call));
        others.filter(|other| other.invoked_ns <= end_ns)
    };
    let writers = before()
        .filter(|other| {
            let applies = matches!(other.outcome, Outcome::Done | Outcome::Unknown);
            let leaves = match other.op {
                Op::Cas { from, to } if from == Some(to) => None,
                Op::Write(to) | Op::Cas { to, .. } => Some(Some(to)),
                Op::Delete => Some(None),
                Op::Read => None,
            };
            applies && leaves.is_some() && leaves == wanted
        })
        .copied();
    let changes = |other: &Call| other.op != Op::Read && other.outcome == Outcome::Unknown;
    let unknown = before().filter(|other| changes(other)).copied();
    let concurrent = before()
        .filter(|other| other.outcome != Outcome::Unknown && other.outcome != Outcome::NotApplied)
        .filter(|other| other.returned_ns.is_none_or(|end| end >= call.invoked_ns))
        .copied();

    let origin_of = |step: &Step| match *step {
        Step::Certain(call) => calls[model.certain[call as usize].origin],
        Step::Unknown { class, nth } => {
            calls[model.classes[class as usize].invoked[nth as usize].1]
        }
    };
    let left_by = |step: &Option<Step>| match step.as_ref().map(|step| origin_of(step).op) {
        Some(Op::Write(to) | Op::Cas { to, .. }) => Some(to),
        Some(Op::Delete | Op::Read) | None => None,
    };
    let mut possible: Vec<_> = arrivals.contents.iter().map(|(_, step)| left_by(step)).collect();
    possible.sort_unstable();

    Explanation {
        key,
        stuck: call.clone(),
        is_first,
        possible,
        writers: last_invoked(writers),
        order: arrivals.tail.iter().map(|step| origin_of(step).clone()).collect(),
        concurrent: last_invoked(concurrent),
        unknown: last_invoked(unknown),
        calls_of_key: calls.len(),
    }
}

/// The prefixes of a history, one for each return. If a prefix cannot be ordered, no longer one can.
struct Prefixes<'a> {
    calls: &'a [&'a Call],
    /// The calls that certainly took effect, in the order in which they returned.
    returns: Vec<usize>,
}

impl<'a> Prefixes<'a> {
    fn of(calls: &'a [&'a Call]) -> Self {
        let certain = |index: &usize| {
            !matches!(calls[*index].outcome, Outcome::Unknown | Outcome::NotApplied)
        };
        let mut returns: Vec<usize> = (0..calls.len()).filter(certain).collect();
        returns.sort_by_key(|index| calls[*index].returned_ns.unwrap_or(u64::MAX));
        Self { calls, returns }
    }

    /// The history after `len` returns, where `len >= 1`. Calls still in flight become unknown. Calls not yet invoked
    /// cannot help, so they are marked as not applied. Indexes are preserved.
    fn first(&self, len: usize) -> Vec<Call> {
        let end_ns = self.calls[self.returns[len - 1]].returned_ns.unwrap_or(u64::MAX);
        let mut prefix: Vec<Call> = self.calls.iter().copied().cloned().collect();
        for later in &self.returns[len..] {
            prefix[*later].outcome = Outcome::Unknown;
        }
        for call in prefix.iter_mut().filter(|call| call.invoked_ns > end_ns) {
            call.outcome = Outcome::NotApplied;
        }
        prefix
    }

    /// Binary-searches for the shortest prefix that cannot be ordered; the whole history is one such prefix. Returns
    /// its number of returns, and whether it is known to be the shortest.
    fn shortest_impossible(&self, budget: Budget) -> (usize, bool) {
        // About ten prefixes are searched. Together they should cost no more than the verdict's budget.
        let budget = Budget { steps: budget.steps / 16, ..budget };
        let (mut possible, mut impossible) = (0, self.returns.len());
        let mut sure = true;
        while impossible - possible > 1 {
            let middle = possible + (impossible - possible) / 2;
            let prefix = self.first(middle);
            match search(&Model::of(&prefix.iter().collect::<Vec<_>>()), budget) {
                Found::Order => possible = middle,
                Found::NoOrder => impossible = middle,
                Found::BudgetExhausted { .. } => {
                    possible = middle;
                    sure = false;
                }
            }
        }
        (impossible, sure)
    }
}

fn last_invoked<'a>(calls: impl Iterator<Item = &'a Call>) -> Vec<Call> {
    let mut calls: Vec<Call> = calls.cloned().collect();
    calls.sort_by_key(|call| call.invoked_ns);
    calls.split_off(calls.len().saturating_sub(SHOWN))
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "key {}, {} calls. No order explains this call:", self.key, self.calls_of_key)?;
        writeln!(f, "    {}", Line(&self.stuck))?;
        if self.is_first {
            f.write_str("  All calls that returned before it can be ordered")?;
        } else {
            f.write_str("  Perhaps an earlier one cannot be explained either")?;
        }
        if self.possible.is_empty() {
            f.write_str(".\n")?;
        } else {
            let possible: Vec<String> =
                self.possible.iter().map(|held| Held(*held).to_string()).collect();
            let possible = possible.join(" or ");
            write!(f, "; when its turn comes, the register holds {possible}")?;
            if !self.concurrent.is_empty() || !self.unknown.is_empty() {
                f.write_str(", or what the overlapping and unknown calls below leave there")?;
            }
            f.write_str(".\n")?;
        }
        match (self.stuck.op, self.stuck.outcome, self.writers.is_empty()) {
            (Op::Cas { from, .. }, Outcome::CasLost, _) => {
                writeln!(f, "  It lost, so the register cannot have held {}.", Held(from))?;
            }
            (_, _, true) => writeln!(f, "  Nothing before it could have written what it saw.")?,
            (_, _, false) => section(f, "What it saw may come from", &self.writers)?,
        }
        section(f, "An order that explains the calls before it ends with", &self.order)?;
        section(f, "Calls that overlap it", &self.concurrent)?;
        section(f, "Calls of unknown outcome, which may apply at any time", &self.unknown)
    }
}

fn section(f: &mut fmt::Formatter<'_>, title: &str, calls: &[Call]) -> fmt::Result {
    if calls.is_empty() {
        return Ok(());
    }
    let at_most = if calls.len() >= SHOWN { " (the last ones)" } else { "" };
    writeln!(f, "  {title}{at_most}:")?;
    calls.iter().try_for_each(|call| writeln!(f, "    {}", Line(call)))
}

/// Displays a call on one line.
struct Line<'a>(&'a Call);

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { process, op, outcome, invoked_ns, returned_ns, .. } = self.0;
        let returned = match (outcome, returned_ns) {
            (Outcome::Unknown, _) | (_, None) => "?".to_owned(),
            (_, Some(returned_ns)) => At(*returned_ns).to_string(),
        };
        let what = format!("{op} {outcome}");
        write!(f, "{} .. {returned}  process {process}: {what}", At(*invoked_ns))
    }
}

/// Displays a time. Small values print as they are, for histories that count lines or steps instead of nanoseconds.
struct At(u64);

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            small @ 0..1_000_000 => write!(f, "{small}"),
            ns => write!(f, "{}.{:06} ms", ns / 1_000_000, ns % 1_000_000),
        }
    }
}
