//! Findings for mode switches under load.

use super::super::screen::{grouped, spent};
use super::super::switching::{Switch, Switched};
use super::{Finding, finding, registers};

pub(super) fn check(switched: &Switched) -> [Finding; 3] {
    [
        switch_round_trip(switched),
        registers("it is linearizable from the seal on", &switched.calls),
        nothing_lost(switched),
    ]
}

fn switch_round_trip(switched: &Switched) -> Finding {
    let switch = |switch: &Result<Switch, String>| match switch {
        Ok(switch) => format!(
            "{} (writes paused for {}, none acknowledged for {})",
            spent(switch.took),
            spent(switch.paused),
            spent(switch.longest_pause)
        ),
        Err(_) => "not reached".to_owned(),
    };
    let [to_strong, back] = &switched.switches;
    let seen = format!("strong after {}, back after {}", switch(to_strong), switch(back));
    let names = ["strong", "eventual"].iter().zip(&switched.switches);
    let mut broken = names.filter_map(|(name, switch)| match switch {
        Err(why) => Some(format!("it did not become {name}: {why}")),
        Ok(switch) if switch.writes == 0 => {
            Some(format!("no write was acknowledged during or after the switch to {name}"))
        }
        Ok(_) => None,
    });
    finding("a namespace switches to strong and back under load", seen, broken.next())
}

fn nothing_lost(switched: &Switched) -> Finding {
    let items = &switched.items;
    let when_strong = switched.missing_when_strong.first().map(|first| {
        format!(
            "{} acknowledged writes were gone when it was strong, {first} for one",
            switched.missing_when_strong.len()
        )
    });
    let at_the_end = switched.found.iter().find_map(|(store, found)| {
        let checked = found.clone().and_then(|found| items.verify(&found));
        checked.err().map(|why| format!("store {store}: {why}"))
    });
    let idle =
        switched.found.is_empty().then(|| "no store was read: this proves nothing".to_owned());
    let seen = format!(
        "{} acknowledged writes checked on each of {} stores",
        grouped(items.acknowledged.len() as u64),
        switched.found.len()
    );
    finding("a switch loses no acknowledged write", seen, when_strong.or(at_the_end).or(idle))
}
