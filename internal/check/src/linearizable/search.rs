//! Looks for an order of one key's calls: Wing and Gong's search, with memoised states as Lowe
//! describes it ("Testing for linearizability", 2017), and fewer choices.
//!
//! The invocations and returns of the unordered calls form a linked list, sorted by time. The next call in the order must
//! be invoked before the first return in that list, or the call that returned would have to precede it. Such calls are
//! *open*. The search picks one, unlinks it and continues. It relinks the call when it backtracks.
//!
//! A **state** is the set of ordered calls, the content of the register, and how many unknown calls
//! of each class were used. No state is explored twice: its future depends on nothing else.
//!
//! Four rules prune the search without changing the verdict:
//!
//! 1. *An open call that changes nothing and agrees with the register is ordered at once.* Given any
//!    order that continues from here, that call can be moved to its front: it agrees with the register
//!    here, it is open here, and as it changes nothing, no other call notices.
//! 2. *An unknown call is used only right before a certain call that could not be ordered without
//!    it.* Take any order, and in it the unknown calls that lie between two certain calls; let the
//!    register be at `s` before them. If the certain call can be ordered at `s` already, then either
//!    it is a write, which hides what they did: leave them out. Or it must see `v = s`, and does so
//!    without them, too: leave them out. Or it must see anything but `v`: move them after it, as an
//!    unknown call can always happen later. If it must see `v` and `s` differs, then all that is
//!    needed is a *chain* of unknown calls from `s`, or from the last one that sets the register
//!    whatever it held, through contents each different, to `v`: the rest can be left out. If it
//!    must see anything but `v = s`, then the first one that leaves `v` is needed, and the rest can
//!    move after the certain call. Repeat with the next certain call; after the last one nothing
//!    is needed. What remains is an order that this search considers.
//! 3. *A state that used no fewer unknown calls of any class than another with the same set and
//!    register is dropped.* Whatever follows from it follows from the other.
//! 4. *A state is dropped when some call still has to see a content that the register does not hold
//!    and nothing left could give it.* Where all values written are distinct, this is what keeps the
//!    search from overwriting a value that a remaining call must read.

use super::memo::{Known, Supply};
use super::model::{Action, Content, Event, Maybe, Model};

/// Limits the search of one key. Work is counted instead of timed, so a verdict never depends on the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// The number of choices examined. About ten million take a second.
    pub steps: u64,
    /// The approximate memory for visited states, in bytes.
    pub memory_bytes: u64,
}

impl Default for Budget {
    /// At most about half a minute, and an amount of memory that a test machine can spare.
    fn default() -> Self {
        Budget { steps: 200_000_000, memory_bytes: 512 << 20 }
    }
}

/// The result of a search.
#[derive(Debug)]
pub(super) enum Found {
    /// The calls can be ordered.
    Order,
    /// No order exists.
    NoOrder,
    /// The search ran out of budget.
    BudgetExhausted { states: u64 },
}

/// A summary of the states in which a given call is the next to return.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// Each content that the register can have in those states, with the step that wrote it. `None` stands for the
    /// initial content.
    pub(super) contents: Vec<(Content, Option<Step>)>,
    /// The tail of one order that reaches such a state.
    pub(super) tail: Vec<Step>,
}

/// One element of an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A certain call.
    Certain(u32),
    /// The `nth` unknown call of a class.
    Unknown { class: u32, nth: u32 },
}

/// The maximum number of steps in an explanation.
const TAIL_LEN: usize = 10;

/// Looks for an order.
pub(super) fn search(model: &Model, budget: Budget) -> Found {
    run(&mut Search::new(model, budget, None))
}

/// Explores the states in which `call` is the next to return. No order is known to get past that call.
pub(super) fn search_arrivals(model: &Model, budget: Budget, call: u32) -> Arrivals {
    let mut search = Search::new(model, budget, Some(call));
    // The arrivals collected so far are the result, even if the budget runs out.
    let _ = run(&mut search);
    search.arrivals
}

fn run(search: &mut Search<'_>) -> Found {
    if search.arrive() == Arrived::Complete {
        return Found::Order;
    }
    while let Some(frame) = search.frames.last_mut() {
        let depth = frame.path_len;
        search.content = frame.content;
        let choice = (frame.next_choice < frame.choices_end).then_some(frame.next_choice);
        frame.next_choice += 1;
        search.backtrack_to(depth);
        match choice {
            Some(choice) => {
                search.truncate_choices(search.frames[search.frames.len() - 1].choices_end);
                search.take(choice);
                if search.arrive() == Arrived::Complete {
                    return Found::Order;
                }
            }
            None => {
                search.frames.pop();
            }
        }
        if search.exhausted() {
            return Found::BudgetExhausted { states: search.states };
        }
    }
    Found::NoOrder
}

#[derive(Debug, PartialEq, Eq)]
enum Arrived {
    /// Every call is ordered.
    Complete,
    /// A new state. Its choices are on top of the stack.
    New,
    /// A state that was visited before, or is pruned.
    Known,
}

/// A state with choices left to try.
struct Frame {
    content: Content,
    path_len: usize,
    next_choice: usize,
    choices_end: usize,
}

/// A chain of unknown calls, followed by a certain call.
struct Choice {
    call: u32,
    leaves: Content,
    /// The end of the chain in `Search::chains`. It starts where the previous choice's chain ends.
    chain_end: usize,
}

/// The head of the list of unordered calls. Every other entry is an event.
const HEAD: usize = 0;

struct Search<'a> {
    model: &'a Model,
    budget: Budget,

    // The state.
    next: Vec<u32>,
    prev: Vec<u32>,
    ordered: Vec<u64>,
    used: Vec<u32>,
    content: Content,

    // The path to the state, and the remaining alternatives. A frame's choices and chains are stacked above those of
    // earlier frames.
    path: Vec<Step>,
    frames: Vec<Frame>,
    choices: Vec<Choice>,
    chains: Vec<u32>,

    known: Known,
    /// The two list entries of each certain call.
    entries: Vec<(u32, u32)>,
    scarcity: Supply,
    /// The call whose arrivals are collected, if any.
    wanted: Option<u32>,
    arrivals: Arrivals,
    steps: u64,
    states: u64,
}

impl<'a> Search<'a> {
    fn new(model: &'a Model, budget: Budget, wanted: Option<u32>) -> Self {
        let len = model.events.len() + 1;
        let mut entries = vec![(0, 0); model.certain.len()];
        for (entry, event) in (1_u32..).zip(&model.events) {
            match *event {
                Event::Invoked(call) => entries[call as usize].0 = entry,
                Event::Returned(call) => entries[call as usize].1 = entry,
            }
        }
        let last = len as u32 - 1;
        Search {
            model,
            budget,
            next: (1..=last).chain([HEAD as u32]).collect(),
            prev: [last].into_iter().chain(0..last).collect(),
            ordered: vec![0; model.certain.len().div_ceil(64)],
            used: vec![0; model.classes.len()],
            content: model.start,
            path: Vec::with_capacity(model.certain.len()),
            frames: Vec::new(),
            choices: Vec::new(),
            chains: Vec::new(),
            known: Known::default(),
            entries,
            scarcity: Supply::of(model, wanted),
            wanted,
            arrivals: Arrivals::default(),
            steps: 0,
            states: 0,
        }
    }

    fn exhausted(&self) -> bool {
        self.steps > self.budget.steps || self.known.bytes() > self.budget.memory_bytes
    }

    /// Enters a state: orders the calls that need no choice, then lists the choices.
    fn arrive(&mut self) -> Arrived {
        self.linearize_observers();
        let Some(first_return) = self.first_return() else {
            return Arrived::Complete;
        };
        if self.scarcity.is_unsatisfiable(self.content) {
            return Arrived::Known;
        }
        if self.wanted == Some(first_return) {
            self.record_arrival();
        }
        let bound = self.model.certain[first_return as usize].invoked_before_return;
        let Some(Event::Invoked(first)) = self.event_at(self.next[HEAD]) else {
            return Arrived::Complete; // Unreachable: an invocation precedes its return.
        };
        if !self.known.insert(first, bound, self.content, &self.ordered, &self.used) {
            return Arrived::Known;
        }
        self.states += 1;
        let next_choice = self.choices.len();
        self.list_choices(self.model.certain[first_return as usize].returned_at);
        self.frames.push(Frame {
            content: self.content,
            path_len: self.path.len(),
            next_choice,
            choices_end: self.choices.len(),
        });
        Arrived::New
    }

    /// Applies rule 1: orders every open call that only observes the current content.
    fn linearize_observers(&mut self) {
        loop {
            let mut ordered_any = false;
            let mut entry = self.next[HEAD];
            while let Some(Event::Invoked(call)) = self.event_at(entry) {
                entry = self.next[entry as usize];
                self.steps += 1;
                let agrees = match self.model.certain[call as usize].action {
                    Action::Saw(content) => content == self.content,
                    Action::SawOther(content) => content != self.content,
                    Action::Set(_) | Action::Swap { .. } => false,
                };
                if agrees {
                    self.linearize(call);
                    ordered_any = true;
                }
            }
            // The first return may have moved later, which opens more calls.
            if !ordered_any {
                return;
            }
        }
    }

    /// Pushes this state's choices, the most promising first: those without unknown calls, by return time. `before` is
    /// the position of the first return.
    fn list_choices(&mut self, before: u32) {
        let model = self.model;
        let start = self.choices.len();
        let mut entry = self.next[HEAD];
        while let Some(Event::Invoked(call)) = self.event_at(entry) {
            self.steps += 1;
            match model.certain[call as usize].action {
                Action::Set(to) => self.choose(call, to),
                Action::Swap { from, to } if from == self.content => self.choose(call, to),
                _ => {}
            }
            entry = self.next[entry as usize];
        }
        self.choices[start..].sort_by_key(|choice| model.certain[choice.call as usize].returned_at);
        let mut entry = self.next[HEAD];
        while let Some(Event::Invoked(call)) = self.event_at(entry) {
            // Rule 2. Calls that match the register were already ordered or chosen above.
            match model.certain[call as usize].action {
                Action::Saw(content) => self.choose_with_chains(call, content, content, before),
                Action::Swap { from, to } if from != self.content => {
                    self.choose_with_chains(call, from, to, before);
                }
                Action::SawOther(_) => self.choose_with_departure(call, before),
                Action::Set(_) | Action::Swap { .. } => {}
            }
            entry = self.next[entry as usize];
        }
    }

    /// Adds the choice of `call`, preceded by the chain pushed since the last choice.
    fn choose(&mut self, call: u32, leaves: Content) {
        self.choices.push(Choice { call, leaves, chain_end: self.chains.len() });
    }

    /// Adds a choice of `call` for every chain of unknown calls that produces `wanted`. Searches backwards, depth
    /// first.
    fn choose_with_chains(&mut self, call: u32, wanted: Content, leaves: Content, before: u32) {
        let model = self.model;
        let mut trail: Vec<u32> = Vec::new();
        let mut goals: Vec<(Content, usize)> = vec![(wanted, 0)];
        while let Some((goal, tried)) = goals.last_mut() {
            let Some(&class) = model.producers[goal.0 as usize].get(*tried) else {
                goals.pop();
                trail.pop();
                continue;
            };
            *tried += 1;
            self.steps += 1;
            if self.steps > self.budget.steps {
                return;
            }
            if !self.available(class, before) {
                continue;
            }
            let begins = match model.classes[class as usize].effect {
                Maybe::Set(_) => true,
                Maybe::Swap { from, .. } if from == self.content => true,
                Maybe::Swap { from, .. } => {
                    if !goals.iter().any(|(goal, _)| *goal == from) {
                        trail.push(class);
                        goals.push((from, 0));
                    }
                    false
                }
            };
            if begins {
                self.chains.push(class);
                self.chains.extend(trail.iter().rev());
                self.choose(call, leaves);
            }
        }
    }

    /// Adds a choice of `call`, which must not observe the current content, for each single unknown call that changes
    /// it.
    fn choose_with_departure(&mut self, call: u32, before: u32) {
        let model = self.model;
        for (number, class) in (0_u32..).zip(&model.classes) {
            self.steps += 1;
            let leaves = class.effect.leaves();
            let departs = match class.effect {
                Maybe::Set(_) => leaves != self.content,
                Maybe::Swap { from, .. } => from == self.content,
            };
            if departs && self.available(number, before) {
                self.chains.push(number);
                self.choose(call, leaves);
            }
        }
    }

    /// Whether the class has an unused call that was invoked before the first return.
    fn available(&self, class: u32, before: u32) -> bool {
        let nth = self.used[class as usize] as usize;
        self.model.classes[class as usize].invoked.get(nth).is_some_and(|(at, _)| *at < before)
    }

    fn take(&mut self, choice: usize) {
        let chain_start = match choice {
            0 => 0,
            later => self.choices[later - 1].chain_end,
        };
        let Choice { call, leaves, chain_end } = self.choices[choice];
        for link in chain_start..chain_end {
            let class = self.chains[link];
            let nth = &mut self.used[class as usize];
            self.path.push(Step::Unknown { class, nth: *nth });
            *nth += 1;
            self.scarcity.consume(self.model.classes[class as usize].effect.leaves());
        }
        self.linearize(call);
        self.content = leaves;
    }

    fn truncate_choices(&mut self, len: usize) {
        self.choices.truncate(len);
        self.chains.truncate(self.choices.last().map_or(0, |choice| choice.chain_end));
    }

    fn backtrack_to(&mut self, path_len: usize) {
        while self.path.len() > path_len {
            match self.path.pop() {
                Some(Step::Certain(call)) => self.unlinearize(call),
                Some(Step::Unknown { class, .. }) => {
                    self.used[class as usize] -= 1;
                    self.scarcity.restock(self.model.classes[class as usize].effect.leaves());
                }
                None => return,
            }
        }
    }

    fn linearize(&mut self, call: u32) {
        let (invoked, returned) = self.entries[call as usize];
        for entry in [invoked, returned] {
            let (prev, next) = (self.prev[entry as usize], self.next[entry as usize]);
            self.next[prev as usize] = next;
            self.prev[next as usize] = prev;
        }
        self.ordered[call as usize / 64] |= 1 << (call % 64);
        self.path.push(Step::Certain(call));
        let (sees, leaves) = self.needs_of(call);
        sees.into_iter().for_each(|content| self.scarcity.satisfy(content));
        leaves.into_iter().for_each(|content| self.scarcity.consume(content));
    }

    /// Undoes [`Self::linearize`]. Unlinked entries keep their links to their neighbours.
    fn unlinearize(&mut self, call: u32) {
        let (invoked, returned) = self.entries[call as usize];
        for entry in [returned, invoked] {
            let (prev, next) = (self.prev[entry as usize], self.next[entry as usize]);
            self.next[prev as usize] = entry;
            self.prev[next as usize] = entry;
        }
        self.ordered[call as usize / 64] &= !(1 << (call % 64));
        let (sees, leaves) = self.needs_of(call);
        sees.into_iter().for_each(|content| self.scarcity.demand(content));
        leaves.into_iter().for_each(|content| self.scarcity.restock(content));
    }

    /// The content that a call must observe, and the one that it writes. The `wanted` call is exempt from the first.
    fn needs_of(&self, call: u32) -> (Option<Content>, Option<Content>) {
        let action = self.model.certain[call as usize].action;
        (action.sees().filter(|_| self.wanted != Some(call)), action.leaves())
    }

    /// The event of a list entry. `None` for the head, which ends the list.
    fn event_at(&self, entry: u32) -> Option<Event> {
        self.model.events.get((entry as usize).checked_sub(1)?).copied()
    }

    /// The call that returns first in the list. `None` if the list is empty.
    fn first_return(&self) -> Option<u32> {
        let mut entry = self.next[HEAD];
        loop {
            match self.event_at(entry)? {
                Event::Returned(call) => return Some(call),
                Event::Invoked(_) => entry = self.next[entry as usize],
            }
        }
    }

    fn record_arrival(&mut self) {
        if self.arrivals.contents.is_empty() {
            let from = self.path.len().saturating_sub(TAIL_LEN);
            self.arrivals.tail = self.path[from..].to_vec();
        }
        let content = self.content;
        if !self.arrivals.contents.iter().any(|(known, _)| *known == content) {
            let changes = |step: &&Step| match **step {
                Step::Certain(call) => self.model.certain[call as usize].action.leaves().is_some(),
                Step::Unknown { .. } => true,
            };
            let changed = self.path.iter().rev().find(changes).copied();
            self.arrivals.contents.push((content, changed));
        }
    }
}
