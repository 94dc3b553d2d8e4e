//! Chooses the target of every leadership transfer that does not name one. No I/O.
//!
//! Invariant: a transfer that only a preferred zone asks for goes to a store without an [`Obstacle`]. Every rule that makes
//! a leader step down is such an obstacle, so the rules cannot pass a leadership back and forth.

use crate::meta::MetaState;
use rdb_types::StoreId;
use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

/// Why a voter should not take over a leadership unless it has to, from the least serious.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// It has been healthy for less than this long.
    Recent(Duration),
    /// Its replica lacks recent entries, or has not applied them.
    Behind,
    /// It is to give up its vote.
    Leaving,
    /// It would step down again. The text follows the store's name.
    Impaired(String),
    /// It does not respond.
    Silent,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Recent(period) => {
                write!(f, "has been healthy for less than {period:?} (`placement.return_after`)")
            }
            Obstacle::Behind => f.write_str("is catching up"),
            Obstacle::Leaving => f.write_str("is giving up its vote"),
            Obstacle::Impaired(text) => f.write_str(text),
            Obstacle::Silent => f.write_str("is unreachable"),
        }
    }
}

/// A voter that could take over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Successor {
    /// Its store.
    pub store: StoreId,
    /// The most serious one.
    pub obstacle: Option<Obstacle>,
    /// See [`MetaState::preference`].
    pub preference: usize,
    /// The number of regions that its store leads, where that matters.
    pub led: usize,
    /// The end of its log, if known.
    pub matched: Option<u64>,
}

impl Successor {
    /// A voter of which only the zone is known.
    pub fn new(tables: &MetaState, store: StoreId) -> Successor {
        let preference = tables.preference(store);
        Successor { store, obstacle: None, preference, led: 0, matched: None }
    }
}

/// The best successor that responds. Of equals, it is the last.
pub fn choose(all: impl IntoIterator<Item = Successor>) -> Option<Successor> {
    let responding = all.into_iter().filter(|it| it.obstacle != Some(Obstacle::Silent));
    responding
        .max_by_key(|it| Reverse((it.obstacle.clone(), it.preference, it.led, Reverse(it.matched))))
}

/// The store in a better zone to which a leader should hand over.
pub fn preferred(tables: &MetaState, leader: StoreId, all: Vec<Successor>) -> Option<StoreId> {
    let best = choose(all).filter(|it| it.obstacle.is_none())?;
    (best.preference < tables.preference(leader)).then_some(best.store)
}

/// Why no voter in the first preferred zone can take over. `None` if one can.
pub fn why_unmet(all: &[Successor]) -> Option<String> {
    let best = all.iter().filter(|it| it.preference == 0).min_by_key(|it| &it.obstacle);
    match best {
        None => Some("no store there has a vote".to_owned()),
        Some(it) => Some(format!("store {} {}", it.store, it.obstacle.as_ref()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Obstacle::{Behind, Leaving, Recent, Silent};
    use rdb_proto::raft::{ClusterRow, StoreRow};

    const RECENT: Option<Obstacle> = Some(Recent(Duration::from_secs(30)));

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    /// Stores 1 to 4 are in zones a to d. The first two are preferred.
    fn tables() -> MetaState {
        let row = |zone: &str| StoreRow { zone: zone.to_owned(), ..Default::default() };
        let mut tables = MetaState {
            cluster: Some(ClusterRow::default()),
            stores: (1..).map(store).zip(["a", "b", "c", "d"].map(row)).collect(),
            ..Default::default()
        };
        tables.prefer_zones(&["a", "b"].map(String::from)).unwrap();
        tables
    }

    /// Stores 1 to 3.
    fn voters(obstacles: [Option<Obstacle>; 3]) -> Vec<Successor> {
        let voter = |(id, obstacle)| Successor { obstacle, ..Successor::new(&tables(), store(id)) };
        (1..).zip(obstacles).map(voter).collect()
    }

    #[test]
    fn a_leader_moves_to_a_better_zone_only_without_an_obstacle() {
        let full = || Some(Obstacle::Impaired("has a full disk".to_owned()));
        for (obstacles, forced, voluntary) in [
            ([None, None, None], 1, 1),
            ([RECENT, None, None], 2, 2),
            ([Some(Silent), Some(Behind), None], 3, 0),
            ([RECENT, RECENT, RECENT], 1, 0),
            ([full(), Some(Leaving), Some(Behind)], 3, 0),
            ([full(), Some(Silent), Some(Silent)], 1, 0),
            ([Some(Silent), Some(Silent), Some(Silent)], 0, 0),
        ] {
            let all = voters(obstacles);
            assert_eq!(choose(all.clone()).map(|it| it.store), StoreId::new(forced), "{all:?}");
            assert_eq!(preferred(&tables(), store(4), all), StoreId::new(voluntary));
        }
        assert_eq!(preferred(&tables(), store(2), voters([RECENT, None, None])), None);
    }

    #[test]
    fn an_unmet_preference_has_a_reason() {
        assert_eq!(why_unmet(&voters([None, RECENT, None])), None);
        let all = voters([Some(Behind), None, None]);
        assert_eq!(why_unmet(&all).unwrap(), "store 1 is catching up");
        assert_eq!(why_unmet(&all[1..]).unwrap(), "no store there has a vote");
    }

    #[test]
    fn unknown_and_repeated_zones_are_rejected() {
        let mut tables = tables();
        for (zones, why) in [
            (vec!["a", "e"], "the zones are a, b, c, d"),
            (vec![""], "no store is in zone"),
            (vec!["c", "c"], "twice"),
            (vec!["a"; 9], "at most 8"),
        ] {
            let zones = Vec::from_iter(zones.into_iter().map(String::from));
            assert!(tables.prefer_zones(&zones).unwrap_err().message.contains(why), "{why}");
            assert_eq!(tables.preferred_zones(), ["a", "b"]);
        }
    }
}
