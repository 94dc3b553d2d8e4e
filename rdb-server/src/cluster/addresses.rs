//! Chooses the address at which to dial each store. No I/O.
//!
//! A store's `--peer` address comes first, since it may be a proxy or a newer address. The address that it advertises is
//! also tried once it differs from the bootstrap config. Every second attempt tries a guess instead: an address that
//! another member reported, or one from `--join`. The handshake rejects a wrong guess.

use rdb_proto::raft::{BootstrapConfig, Member};
use std::collections::{BTreeMap, BTreeSet};

/// The failed attempts of all lanes, a few seconds' worth, after which a store may have taken another member's address.
/// Before that, both are more likely to be starting, and the guess would log a warning.
const FAILURES_BEFORE_SWAP: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Addresses {
    configured: BTreeMap<u32, String>,
    join: Vec<String>,
    bootstrap: BTreeMap<u32, String>,
    advertised: BTreeMap<u32, String>,
    reported: BTreeMap<u32, String>,
    /// Stores that have completed a handshake since this one started.
    handshaken: BTreeSet<u32>,
    /// Stores that could not be dialled since their last handshake.
    silent: BTreeSet<u32>,
    /// For stores that could not be reached at some time: the number of failures, and the address to use now.
    fallback: BTreeMap<u32, (usize, String)>,
}

impl Addresses {
    pub(super) fn new(configured: BTreeMap<u32, String>, join: Vec<String>) -> Addresses {
        Addresses { configured, join, ..Addresses::default() }
    }

    /// Records the addresses of the bootstrap config.
    pub(super) fn record_bootstrap_config(&mut self, bootstrap: &BootstrapConfig) {
        for member in &bootstrap.members {
            self.bootstrap.insert(member.store_id, member.address.clone());
            self.record_advertised(member);
        }
    }

    /// Records a store's address from a roster.
    pub(super) fn record_advertised(&mut self, member: &Member) {
        let id = member.store_id;
        let before = self.advertised.insert(id, member.address.clone());
        if before.as_ref() != Some(&member.address)
            && self.known(id).contains(&&member.address)
            && let Some((_, current)) = self.fallback.get_mut(&id)
        {
            current.clone_from(&member.address);
        }
    }

    /// Records a store's address from its handshake.
    pub(super) fn record_handshake(&mut self, member: &Member) {
        self.handshaken.insert(member.store_id);
        self.silent.remove(&member.store_id);
        self.record_advertised(member);
    }

    /// The members whose handshake named another address than `members` does.
    pub(super) fn moved(&self, members: &[Member]) -> Vec<Member> {
        let moved = members.iter().filter_map(|member| {
            let address = self.advertised.get(&member.store_id)?;
            (*address != member.address)
                .then(|| Member { address: address.clone(), ..member.clone() })
        });
        moved.collect()
    }

    /// Records an entry of another store's [`Addresses::moved`].
    pub(super) fn record_reported(&mut self, member: Member) {
        self.reported.insert(member.store_id, member.address);
    }

    pub(super) fn current_address(&self, id: u32) -> Option<&String> {
        let fallback = self.fallback.get(&id).map(|(_, address)| address);
        fallback.or_else(|| self.configured.get(&id).or(self.advertised.get(&id)))
    }

    pub(super) fn dial_failed(&mut self, id: u32, address: &str) {
        // Several lanes report the same failure.
        if self.current_address(id).is_none_or(|current| current != address) {
            return;
        }
        self.silent.insert(id);
        let failures = self.fallback.get(&id).map_or(0, |(count, _)| *count) + 1;
        let (known, guesses) = (self.known(id), self.guesses(id, failures));
        let next = match (guesses.len(), failures % 2) {
            (0, _) => known.get(failures % known.len().max(1)),
            (_, 0) => known.get(failures / 2 % known.len().max(1)),
            (count, _) => guesses.get(failures / 2 % count),
        };
        if let Some(next) = next.map(|next| (*next).clone()) {
            self.fallback.insert(id, (failures, next));
        }
    }

    /// Where the previous process of a store that has started again may still run. Nowhere, if it kept its address, and
    /// was either silent there or never `seen`.
    pub(super) fn of_predecessor(&self, member: &Member, is_seen: bool) -> BTreeSet<String> {
        let id = member.store_id;
        let has_moved = self.advertised.get(&id) != Some(&member.address);
        let may_run = has_moved || (is_seen && !self.silent.contains(&id));
        self.known(id).into_iter().filter(|_| may_run).cloned().collect()
    }

    /// The addresses of `former` members and of the configuration, except where a member responds.
    pub(super) fn of_strangers(&self, former: &[&Member]) -> BTreeSet<String> {
        let former = former.iter().map(|it| &it.address);
        let mut all =
            BTreeSet::from_iter(former.chain(self.configured.values()).chain(&self.join).cloned());
        let responding = self.handshaken.difference(&self.silent);
        for address in responding.filter_map(|store| self.advertised.get(store)) {
            all.remove(address);
        }
        all
    }

    fn known(&self, id: u32) -> Vec<&String> {
        let (configured, advertised) = (self.configured.get(&id), self.advertised.get(&id));
        let is_useful = configured.is_none() || advertised != self.bootstrap.get(&id);
        let advertised = advertised.filter(|_| is_useful);
        configured.into_iter().chain(advertised).collect()
    }

    /// Leaves out the known addresses of this store, and those at which another store was met.
    fn guesses(&self, id: u32, failures: usize) -> Vec<&String> {
        let mut taken = self.known(id);
        taken.extend(self.handshaken.iter().filter_map(|store| self.advertised.get(store)));
        let is_free = |guess: &&String| {
            failures >= FAILURES_BEFORE_SWAP || self.advertised.values().all(|it| it != *guess)
        };
        let guesses = self.reported.get(&id).into_iter().chain(self.join.iter().filter(is_free));
        guesses.filter(|guess| !taken.contains(guess)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(store_id: u32, address: &str) -> Member {
        Member { store_id, address: address.to_owned(), ..Member::default() }
    }

    fn addresses(peer: Option<&str>, join: &[&str]) -> Addresses {
        let configured = peer.map(|peer| (2, peer.to_owned())).into_iter().collect();
        let join = join.iter().map(|it| (*it).to_owned()).collect();
        let mut addresses = Addresses::new(configured, join);
        addresses.record_bootstrap_config(&BootstrapConfig {
            members: vec![member(2, "old")],
            ..BootstrapConfig::default()
        });
        addresses
    }

    /// The addresses of the next attempts to reach store 2, if each fails on two lanes.
    fn attempts(addresses: &mut Addresses, count: usize) -> Vec<String> {
        let attempt = |_| {
            let address = addresses.current_address(2).unwrap().clone();
            addresses.dial_failed(2, &address);
            addresses.dial_failed(2, &address);
            address
        };
        (0..count).map(attempt).collect()
    }

    #[test]
    fn a_peer_address_is_abandoned_only_after_the_store_has_moved() {
        let mut addresses = addresses(Some("proxy"), &[]);
        assert_eq!(attempts(&mut addresses, 2), ["proxy", "proxy"]);
        addresses.record_advertised(&member(2, "new"));
        let tried = attempts(&mut addresses, 4);
        assert_eq!(tried[0], "new");
        assert!(tried[1..].contains(&"proxy".into()) && tried[1..].contains(&"new".into()));
    }

    #[test]
    fn guesses_alternate_with_the_known_address() {
        let mut addresses = addresses(None, &["a", "old", "third", "b"]);
        addresses.record_handshake(&member(3, "third"));
        assert_eq!(attempts(&mut addresses, 4), ["old", "a", "old", "b"]);
        addresses.record_reported(member(2, "reported"));
        assert!(attempts(&mut addresses, 7).contains(&"reported".into()));
    }

    #[test]
    fn the_address_of_another_member_is_a_late_guess() {
        let mut addresses = addresses(None, &["old", "third"]);
        addresses.record_advertised(&member(3, "third"));
        let early = ["old"; FAILURES_BEFORE_SWAP / 2];
        assert_eq!(attempts(&mut addresses, early.len()), early);
        assert!(attempts(&mut addresses, 2).contains(&"third".into()));
    }

    #[test]
    fn a_predecessor_is_looked_for_unless_its_store_was_down_and_has_not_moved() {
        for (address, is_seen, was_down, is_probed) in [
            ("new", true, true, true),
            ("new", false, false, true),
            ("old", true, false, true),
            ("old", true, true, false),
            ("old", false, false, false),
        ] {
            let mut addresses = addresses(None, &["guess"]);
            attempts(&mut addresses, was_down.into());
            let found = addresses.of_predecessor(&member(2, address), is_seen);
            let expected = BTreeSet::from_iter(is_probed.then(|| "old".to_owned()));
            assert_eq!(found, expected, "{address} {is_seen} {was_down}");
        }
    }

    #[test]
    fn only_addresses_that_the_roster_lacks_are_reported() {
        let mut addresses = addresses(None, &[]);
        assert_eq!(addresses.moved(&[member(2, "old")]), []);
        addresses.record_handshake(&member(2, "new"));
        assert_eq!(addresses.moved(&[member(2, "old")]), [member(2, "new")]);
    }
}
