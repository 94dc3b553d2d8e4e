//! Every row on a disk belongs to one of the store's replicas, or to the store itself.
//!
//! A deleted replica leaves only its vote and the store's record of it.

use rdb_region::layout::eventual as layout;
use rdb_runtime::store_keys;
use rdb_server::store::StoreCore;
use rdb_storage::{Family, KeyRange, View};
use rdb_types::{NamespaceId, RegionId};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const NAME: &str = "no rows outlast their replica";

/// The region id at the start of a key, without the top bit.
fn region(key: &[u8]) -> Option<RegionId> {
    Some(RegionId(u64::from_be_bytes(*key.first_chunk()?) & u64::MAX >> 1))
}

fn namespace(key: &[u8]) -> Option<NamespaceId> {
    Some(NamespaceId(u32::from_be_bytes(*key.first_chunk()?)))
}

/// Checks a store whose replicas match the map.
pub(crate) fn check(core: &StoreCore, disk: &dyn View) -> Result<(), String> {
    let (mut regions, mut homes) = (BTreeSet::new(), BTreeMap::new());
    for peer in core.manager().peers() {
        regions.insert(peer.id());
        peer.cell().with(|it| homes.extend(it.namespaces.keys().map(|id| (*id, peer.home()))));
    }
    let is_open = |key: &[u8]| region(key).is_some_and(|id| regions.contains(&id));
    let is_owned = |key: &[u8]| {
        let home = key.get(8..).and_then(namespace).and_then(|id| homes.get(&id));
        home.is_some() && home.copied() == region(key)
    };
    let (states, ids) = (store_keys::row("eventual/"), layout::ids(RegionId(0)));
    let belongs = |family, key: &[u8]| match family {
        Family::Data => {
            namespace(key).is_some_and(|id| id < NamespaceId::DEFAULT || homes.contains_key(&id))
        }
        Family::Expiry | Family::OriginLog | Family::Conflicts => is_owned(key),
        // A generation's number comes between the home and the namespace.
        Family::RequestIds => key.len() > 16 && is_owned(&[&key[..8], &key[16..]].concat()),
        Family::RaftLog => is_open(key),
        Family::RaftState => is_open(key) || key.ends_with(b"vote"),
        Family::Region if key.starts_with(&states) => is_owned(&key[states.len()..]),
        Family::Region if key.starts_with(&ids[..ids.len() - 8]) => is_open(&key[ids.len() - 8..]),
        Family::Region => is_open(key) || region(key) == Some(RegionId(0)),
    };
    for family in Family::ALL {
        for row in disk.scan(family, &KeyRange::prefix(&[]), false) {
            let (key, _) = row.map_err(|error| error.to_string())?;
            if !belongs(family, &key) {
                let (store, key) = (core.me(), key.escape_ascii());
                return Err(format!(
                    "store {store} has regions {regions:?}, and row {key} in {family:?}"
                ));
            }
        }
    }
    Ok(())
}
