use super::*;
use crate::RaftSettings;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(100);

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn mark(index: u64) -> Mark {
    Mark { term: 3, leader: store(1), index }
}

/// Store 1 leads, stores 2 and 3 vote, and store 4 is a learner.
struct Region {
    now: Instant,
    replicas: BTreeMap<u64, State>,
    marks: BTreeMap<u64, Option<Mark>>,
    silent: Vec<u64>,
    last_offer: Option<Offer>,
}

impl Region {
    fn new() -> Region {
        let (now, timers) = (Instant::now(), RaftSettings::default().election_timers());
        Region {
            now,
            replicas: (1..=4).map(|id| (id, State::new(timers, now))).collect(),
            marks: (1..=4).map(|id| (id, Some(mark(7)))).collect(),
            silent: Vec::new(),
            last_offer: None,
        }
    }

    fn asleep() -> Region {
        let mut region = Region::new();
        region.run(30);
        assert_eq!(region.sleepers(), [1, 2, 3, 4]);
        region
    }

    fn replica(&mut self, id: u64) -> &mut State {
        self.replicas.get_mut(&id).unwrap()
    }

    /// Runs rounds of store heartbeats.
    fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.now += STEP;
            let now = self.now;
            for (id, replica) in &mut self.replicas {
                replica.observe(self.marks[id], now);
                let group = Group {
                    voters: (1..=3).map(store).collect(),
                    replicas: (1..=4).map(store).collect(),
                };
                let offer = replica.poll(now, || (*id == 1).then_some(group));
                if *id == 1 {
                    self.last_offer = offer;
                }
            }
            let Some(offer) = self.last_offer.clone() else { continue };
            for id in 2..=4 {
                if !self.silent.contains(&id) && !self.silent.contains(&1) {
                    let answer =
                        self.replica(id).on_heartbeat(offer.mark, now, || ELECTION_TIMEOUT);
                    let accepted = (answer == Some(true)).then_some(now);
                    self.replica(1).on_answer(store(id), offer.mark, accepted, now);
                }
            }
        }
    }

    fn sleepers(&self) -> Vec<u64> {
        self.replicas.iter().filter(|(_, it)| it.is_asleep()).map(|(id, _)| *id).collect()
    }

    fn ticking(&self) -> Vec<u64> {
        let replicas = self.replicas.iter();
        replicas.filter(|(_, it)| it.needs_ticks(3, self.now)).map(|(id, _)| *id).collect()
    }
}

#[test]
fn followers_sleep_first_and_the_leader_once_nobody_has_declined() {
    let mut region = Region::new();
    region.run(20);
    assert_eq!((region.sleepers(), region.ticking()), (vec![], vec![1, 2, 3, 4]));
    region.run(1);
    assert_eq!((region.sleepers(), region.ticking()), (vec![2, 3, 4], vec![1]));
    assert_eq!(region.last_offer.as_ref().unwrap().confirmed_at, None);
    region.run(100);
    assert_eq!((region.sleepers(), region.ticking()), (vec![1, 2, 3, 4], vec![]));
    assert_eq!(region.last_offer.unwrap().confirmed_at, Some(region.now - STEP));
}

#[test]
fn a_dead_learner_or_minority_does_not_keep_the_region_awake() {
    let mut region = Region::new();
    region.silent = vec![3, 4];
    region.run(30);
    assert_eq!(region.sleepers(), [1, 2]);
}

#[test]
fn a_leader_wakes_without_a_quorum_and_a_learner_does_not_count() {
    let mut region = Region::asleep();
    region.silent = vec![2, 3];
    region.run(5);
    assert_eq!(region.last_offer, None);
    assert!(region.ticking().contains(&1));
    for _ in 0..100 {
        region.run(1);
        assert!(!region.sleepers().contains(&1));
        assert_eq!(region.last_offer.as_ref().and_then(|offer| offer.confirmed_at), None);
    }
}

#[test]
fn followers_of_a_silent_leader_wake_and_campaign_after_their_election_timeout() {
    let mut region = Region::asleep();
    region.silent = vec![1];
    region.run(2);
    assert!(region.sleepers().contains(&2) && region.replicas[&2].has_lease(region.now));
    region.run(2);
    assert!(!region.sleepers().contains(&2) && !region.replicas[&2].has_lease(region.now));
    assert_eq!(region.ticking(), [] as [u64; 0]);
    region.run(1);
    assert_eq!(region.ticking(), [1, 2, 3, 4]);
}

#[test]
fn a_busy_follower_keeps_the_leader_ticking_and_does_not_campaign() {
    let mut region = Region::asleep();
    for _ in 0..50 {
        let now = region.now;
        region.replica(2).wake(now);
        region.run(1);
        assert_eq!((region.sleepers(), region.ticking()), (vec![3, 4], vec![1]));
    }
    assert!(region.replicas[&2].needs_ticks(4, region.now), "a new term ends the lease");
    region.run(15);
    assert_eq!(region.sleepers(), [1, 2, 3, 4]);
}

#[test]
fn a_replica_at_another_mark_keeps_the_leader_awake() {
    for other in [None, Some(mark(6)), Some(Mark { term: 4, ..mark(7) })] {
        let mut region = Region::asleep();
        region.marks.insert(4, other);
        region.run(50);
        assert_eq!(region.sleepers(), [2, 3], "{other:?}");
    }
}

#[test]
fn a_new_entry_wakes_the_leader_and_voids_earlier_answers() {
    let mut region = Region::asleep();
    region.marks.insert(1, Some(mark(8)));
    region.silent = vec![1];
    region.run(1);
    assert_eq!((region.last_offer.is_some(), region.ticking()), (false, vec![1]));
    region.run(20);
    let now = region.now;
    region.replica(1).on_answer(store(2), mark(7), Some(now), now);
    region.run(1);
    assert_eq!(region.last_offer.unwrap().confirmed_at, None);
}

#[test]
fn a_sole_voter_sleeps() {
    let mut now = Instant::now();
    let mut state = State::new(RaftSettings::default().election_timers(), now);
    for _ in 0..30 {
        now += STEP;
        state.observe(Some(mark(7)), now);
        state.poll(now, || Some(Group { voters: vec![store(1)], replicas: [store(1)].into() }));
    }
    assert!(state.is_asleep());
}
