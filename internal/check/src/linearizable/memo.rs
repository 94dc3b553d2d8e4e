//! Prunes the search: tracks visited states (rule 3) and values that remaining calls must observe
//! (rule 4).

use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::BuildHasherDefault;

use super::model::{Content, Model};

/// Tracks, for rule 4, which contents the remaining calls must observe and which they can still produce.
pub(super) struct Supply {
    /// For each content: the number of unordered calls that must observe it, and the number of unused calls, certain or
    /// unknown, that would write it.
    wanted_and_left: Vec<(u32, u32)>,
    /// The number of contents that must be observed but that no remaining call writes.
    ended: u32,
}

impl Supply {
    pub(super) fn of(model: &Model, wanted: Option<u32>) -> Self {
        let contents = model.producers.len();
        let mut supply = Supply { wanted_and_left: vec![(0, 0); contents], ended: 0 };
        for (number, call) in (0_u32..).zip(&model.certain) {
            call.action.leaves().into_iter().for_each(|content| supply.restock(content));
            let sees = call.action.sees().filter(|_| wanted != Some(number));
            sees.into_iter().for_each(|content| supply.demand(content));
        }
        for class in &model.classes {
            for _ in &class.invoked {
                supply.restock(class.effect.leaves());
            }
        }
        supply
    }

    /// Whether some call can never observe the content that it requires.
    pub(super) fn is_unsatisfiable(&self, held: Content) -> bool {
        let held_depleted = self.is_depleted(held);
        self.ended > u32::from(held_depleted)
    }

    fn is_depleted(&self, content: Content) -> bool {
        matches!(self.wanted_and_left[content.0 as usize], (1.., 0))
    }

    pub(super) fn demand(&mut self, content: Content) {
        self.change(content, |(wanted, _)| *wanted += 1);
    }

    pub(super) fn satisfy(&mut self, content: Content) {
        self.change(content, |(wanted, _)| *wanted -= 1);
    }

    pub(super) fn restock(&mut self, content: Content) {
        self.change(content, |(_, left)| *left += 1);
    }

    pub(super) fn consume(&mut self, content: Content) {
        self.change(content, |(_, left)| *left -= 1);
    }

    fn change(&mut self, content: Content, change: impl FnOnce(&mut (u32, u32))) {
        self.ended -= u32::from(self.is_depleted(content));
        change(&mut self.wanted_and_left[content.0 as usize]);
        self.ended += u32::from(self.is_depleted(content));
    }
}

/// The set of visited states.
#[derive(Default)]
pub(super) struct Known {
    /// Maps a set of ordered calls and a content to the usages it was reached with. No usage in the list dominates
    /// another. The hasher has fixed keys, so runs are deterministic.
    states: HashMap<Box<[u64]>, Vec<u32>, BuildHasherDefault<DefaultHasher>>,
    /// Interns usages, which count the unknown calls used per class. There are few, so states refer to them by number.
    usages: HashMap<Box<[u32]>, u32, BuildHasherDefault<DefaultHasher>>,
    by_number: Vec<Box<[u32]>>,
    key: Vec<u64>,
    bytes: u64,
}

/// The approximate size of a state besides its key: the table slot, two allocation headers and the list of usages.
const STATE_OVERHEAD_BYTES: u64 = 96;

impl Known {
    /// Records a state. Returns false if rule 3 prunes it.
    ///
    /// All calls before `first` are ordered, and `first` is not. No call from `bound` on is ordered, because those were
    /// invoked after the first return. So the bitmap words in between identify the set.
    pub(super) fn insert(
        &mut self,
        first: u32,
        bound: u32,
        content: Content,
        ordered: &[u64],
        used: &[u32],
    ) -> bool {
        self.key.clear();
        self.key.push(u64::from(first) << 32 | u64::from(content.0));
        self.key.extend(&ordered[first as usize / 64..(bound as usize).div_ceil(64)]);
        let usage = self.number_of(used);
        let Some(usages) = self.states.get_mut(&self.key[..]) else {
            self.bytes += STATE_OVERHEAD_BYTES + 8 * self.key.len() as u64;
            self.states.insert(self.key.as_slice().into(), vec![usage]);
            return true;
        };
        let at_most = |a: u32, b: u32| {
            let (a, b) = (&self.by_number[a as usize], &self.by_number[b as usize]);
            a.iter().zip(b).all(|(a, b)| a <= b)
        };
        if usages.iter().any(|known| at_most(*known, usage)) {
            return false;
        }
        usages.retain(|known| !at_most(usage, *known));
        usages.push(usage);
        self.bytes += 4;
        true
    }

    /// The approximate memory in use.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn number_of(&mut self, used: &[u32]) -> u32 {
        if let Some(number) = self.usages.get(used) {
            return *number;
        }
        let number = self.by_number.len() as u32;
        self.usages.insert(used.into(), number);
        self.by_number.push(used.into());
        self.bytes += STATE_OVERHEAD_BYTES + 8 * used.len() as u64;
        number
    }
}
