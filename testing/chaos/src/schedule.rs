//! Derives the sequence of faults from a seed, independently of what the machine supports.
//!
//! Every kind occurs once before any repeats, so a short run covers as many as possible.

use crate::faults::{Fault, Kind};
use rdb_testkit::rng::Rng;
use std::time::Duration;

/// An endless sequence of faults.
pub struct Schedule {
    rng: Rng,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    longest: Duration,
}

impl Schedule {
    /// Creates a schedule of `kinds`, which must not be empty. `longest` caps the faults whose duration is adjustable.
    pub fn new(seed: u64, kinds: &[Kind], longest: Duration) -> Schedule {
        Schedule { rng: Rng::new(seed), kinds: kinds.to_vec(), deck: Vec::new(), longest }
    }
}

impl Iterator for Schedule {
    type Item = (Kind, Box<dyn Fault>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.rng.shuffle(&mut self.deck);
        }
        let kind = self.deck.pop()?;
        // Each fault gets its own RNG, so the number of values it draws does not affect later faults.
        let mut rng = Rng::new(self.rng.draw());
        Some((kind, kind.make(&mut rng, self.longest)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plans(seed: u64, count: usize) -> Vec<(Kind, String)> {
        Schedule::new(seed, &Kind::ALL, Duration::from_secs(60))
            .take(count)
            .map(|(kind, fault)| (kind, fault.plan()))
            .collect()
    }

    #[test]
    fn seed_determines_the_schedule() {
        assert_eq!(plans(5, 40), plans(5, 40));
        assert_ne!(plans(5, 40), plans(6, 40));
    }

    #[test]
    fn every_kind_occurs_before_any_repeats() {
        let mut kinds: Vec<Kind> =
            plans(9, Kind::ALL.len()).into_iter().map(|(kind, _)| kind).collect();
        kinds.sort();
        assert_eq!(kinds, Kind::ALL);
    }

    #[test]
    fn durations_respect_the_cap() {
        let longest = Duration::from_secs(8);
        let open = [Kind::FreezeLeader, Kind::CutLeader, Kind::CutAll];
        let all = Schedule::new(3, &open, longest).take(60);
        assert!(all.into_iter().all(|(_, fault)| fault.lasts() <= longest));
        let frozen = Schedule::new(3, &[Kind::FreezeLeader], Duration::from_secs(60)).take(60);
        let longest = frozen.map(|(_, fault)| fault.lasts()).max();
        assert!(longest > Some(Duration::from_secs(30)), "{longest:?}");
    }
}
