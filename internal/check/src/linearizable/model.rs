//! Reduces the calls on one key to the model that the search needs.
//!
//! These reductions preserve the verdict:
//! - Calls that were not applied, and reads with an unknown outcome, are dropped. They neither changed nor observed the
//!   register.
//! - An unknown compare-and-swap from a value to itself is dropped. It makes no difference whether it took effect.
//! - Values that no call compares with are merged into [`OTHER`]. A call only compares the register with a read's
//!   result or with the `from` of a compare-and-swap, so such values are indistinguishable. All unread writes then
//!   become the same action, which shrinks the search.
//! - Unknown calls with the same action are interchangeable. None has a deadline, so in any order the earliest invoked
//!   can stand in for the others. The search tracks only how often each action was used.

use std::collections::BTreeMap;

use crate::history::{Call, Op, Outcome, Value};

/// The content of the abstract register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Content(pub(super) u32);

/// Every content that no call compares with.
pub(super) const OTHER: Content = Content(0);

/// The effect or observation of a call that certainly took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The register held this, and was not changed: a read, or a swap of a value for itself.
    Saw(Content),
    /// The register did not hold this, and was not changed: a lost compare-and-swap.
    SawOther(Content),
    /// The register holds this afterwards, regardless of its previous content.
    Set(Content),
    /// The register held `from` and holds `to`, which differs.
    Swap { from: Content, to: Content },
}

impl Action {
    /// The content that the action requires.
    pub(super) fn sees(self) -> Option<Content> {
        match self {
            Action::Saw(content) | Action::Swap { from: content, .. } => Some(content),
            Action::SawOther(_) | Action::Set(_) => None,
        }
    }

    /// The content that the action writes.
    pub(super) fn leaves(self) -> Option<Content> {
        match self {
            Action::Set(to) | Action::Swap { to, .. } => Some(to),
            Action::Saw(_) | Action::SawOther(_) => None,
        }
    }
}

/// The possible effect of a call with an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Maybe {
    /// See [`Action::Set`].
    Set(Content),
    /// See [`Action::Swap`]. Has no effect unless the register holds `from`.
    Swap { from: Content, to: Content },
}

impl Maybe {
    /// The register's content if the call takes effect.
    pub(super) fn leaves(self) -> Content {
        match self {
            Maybe::Set(to) | Maybe::Swap { to, .. } => to,
        }
    }
}

/// A call that took effect between its invocation and its return. Times are positions in the order
/// of all events of the key.
#[derive(Debug)]
pub(super) struct Certain {
    pub(super) action: Action,
    pub(super) returned_at: u32,
    /// The number of certain calls invoked before this one returned. They form a prefix of [`Model::certain`].
    pub(super) invoked_before_return: u32,
    /// The index among the key's calls.
    pub(super) origin: usize,
}

/// The unknown calls that have the same effect.
#[derive(Debug)]
pub(super) struct Class {
    pub(super) effect: Maybe,
    /// Each call's invocation time and index among the key's calls, in ascending time.
    pub(super) invoked: Vec<(u32, usize)>,
}

/// The invocation or return of a certain call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Invoked(u32),
    Returned(u32),
}

/// The reduced history of one key.
#[derive(Debug)]
pub(super) struct Model {
    /// In the order of invocation.
    pub(super) certain: Vec<Certain>,
    /// The invocations and returns of `certain`, in time order.
    pub(super) events: Vec<Event>,
    pub(super) classes: Vec<Class>,
    /// For each content, the classes that write it. Unconditional writes come first.
    pub(super) producers: Vec<Vec<u32>>,
    pub(super) start: Content,
}

impl Model {
    /// Translates the calls of one key, all of them valid.
    pub(super) fn of(calls: &[&Call]) -> Self {
        Self::with_contents(Contents::compared_in(calls), calls)
    }

    /// Like [`Self::of`], but does not merge values that are never compared. The search is slower, but can report every
    /// content.
    pub(super) fn with_all_values(calls: &[&Call]) -> Self {
        let mut contents = Contents::compared_in(calls);
        contents.number(None);
        for call in calls {
            if let Op::Write(to) | Op::Cas { to, .. } = call.op {
                contents.number(Some(to));
            }
        }
        Self::with_contents(contents, calls)
    }

    fn with_contents(contents: Contents, calls: &[&Call]) -> Self {
        let mut kept: Vec<(Kept, usize)> = Vec::new();
        for (origin, call) in calls.iter().enumerate() {
            if let Some(what) = contents.translate(call) {
                kept.push((what, origin));
            }
        }

        // At equal times invocations come first: such calls count as concurrent, so that a coarse
        // clock cannot produce a violation.
        const INVOKED: u8 = 0;
        const RETURNED: u8 = 1;
        let mut order: Vec<(u64, u8, usize)> = Vec::with_capacity(2 * kept.len());
        for (index, (what, origin)) in kept.iter().enumerate() {
            let call = calls[*origin];
            order.push((call.invoked_ns, INVOKED, index));
            if matches!(what, Kept::Certain(_)) {
                order.push((call.returned_ns.unwrap_or(u64::MAX), RETURNED, index));
            }
        }
        order.sort_unstable();

        let mut certain: Vec<Certain> = Vec::new();
        let mut number_of = vec![0_u32; kept.len()];
        let mut classes: BTreeMap<Maybe, Vec<(u32, usize)>> = BTreeMap::new();
        let mut events = Vec::with_capacity(order.len());
        for (at, (_, kind, index)) in (0_u32..).zip(order) {
            let (what, origin) = kept[index];
            match what {
                Kept::Maybe(effect) => classes.entry(effect).or_default().push((at, origin)),
                Kept::Certain(action) if kind == INVOKED => {
                    number_of[index] = certain.len() as u32;
                    events.push(Event::Invoked(number_of[index]));
                    let (returned_at, invoked_before_return) = (u32::MAX, 0);
                    certain.push(Certain { action, returned_at, invoked_before_return, origin });
                }
                Kept::Certain(_) => {
                    events.push(Event::Returned(number_of[index]));
                    let invoked = certain.len() as u32;
                    let call = &mut certain[number_of[index] as usize];
                    call.returned_at = at;
                    call.invoked_before_return = invoked;
                }
            }
        }

        // `Maybe::Set` sorts before `Maybe::Swap`, so unconditional producers come first.
        let classes: Vec<Class> =
            classes.into_iter().map(|(effect, invoked)| Class { effect, invoked }).collect();
        let mut producers = vec![Vec::new(); contents.known.len() + 1];
        for (number, class) in (0_u32..).zip(&classes) {
            producers[class.effect.leaves().0 as usize].push(number);
        }
        Model { certain, events, classes, producers, start: contents.of(None) }
    }
}

#[derive(Debug, Clone, Copy)]
enum Kept {
    Certain(Action),
    Maybe(Maybe),
}

/// The contents that calls compare with, numbered from 1.
struct Contents {
    known: BTreeMap<Option<Value>, Content>,
}

impl Contents {
    fn compared_in(calls: &[&Call]) -> Self {
        let mut contents = Self { known: BTreeMap::new() };
        for call in calls {
            match (call.op, call.outcome) {
                (_, Outcome::Read(held)) => contents.number(held),
                (_, Outcome::NotApplied) => {}
                (Op::Cas { from, .. }, _) => contents.number(from),
                _ => {}
            }
        }
        contents
    }

    fn number(&mut self, content: Option<Value>) {
        let next = Content(self.known.len() as u32 + 1);
        self.known.entry(content).or_insert(next);
    }

    fn of(&self, content: Option<Value>) -> Content {
        self.known.get(&content).copied().unwrap_or(OTHER)
    }

    fn translate(&self, call: &Call) -> Option<Kept> {
        let certain = |action| Some(Kept::Certain(action));
        match (call.op, call.outcome) {
            (_, Outcome::NotApplied) | (Op::Read, Outcome::Unknown) => None,
            (_, Outcome::Read(held)) => certain(Action::Saw(self.of(held))),
            (Op::Cas { from, .. }, Outcome::CasLost) => certain(Action::SawOther(self.of(from))),
            (Op::Cas { from, to }, Outcome::Unknown) => (from != Some(to))
                .then(|| Kept::Maybe(Maybe::Swap { from: self.of(from), to: self.of(Some(to)) })),
            (Op::Cas { from, to }, _) if from == Some(to) => certain(Action::Saw(self.of(from))),
            (Op::Cas { from, to }, _) => {
                certain(Action::Swap { from: self.of(from), to: self.of(Some(to)) })
            }
            (Op::Write(to), Outcome::Unknown) => Some(Kept::Maybe(Maybe::Set(self.of(Some(to))))),
            (Op::Delete, Outcome::Unknown) => Some(Kept::Maybe(Maybe::Set(self.of(None)))),
            (Op::Write(to), _) => certain(Action::Set(self.of(Some(to)))),
            // A read has no other outcome: calls are validated first.
            (Op::Delete | Op::Read, _) => certain(Action::Set(self.of(None))),
        }
    }
}
