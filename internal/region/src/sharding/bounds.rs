//! Checks the keys of a read or a write against both bounds of a shard, or against its slots.
//!
//! A request is routed by one of its keys. If all of them are beyond the end, a split has moved them, and the router follows
//! `Kind::OutOfRange`. Any other key outside the shard means that no single shard can serve the request: `Kind::CrossGroup`.

use super::{check_key, check_range_end};
use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::txn_op::Op;
use rdb_proto::kv::{Compare, TxnRequest};
use rdb_proto::raft::{Listings, Shard, WriteOp, write_op};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::Sharding;
use rdb_types::collection::{self, parse_row_key};

/// The keys of a shard. The default holds all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Inclusive.
    pub start: Bytes,
    /// Exclusive, or empty if there is none.
    pub end: Bytes,
    /// That of its namespace.
    pub sharding: Sharding,
    /// See [`Sharding::shard_number`].
    pub number: u32,
}

impl Bounds {
    /// The bounds in a shard's row or state.
    pub fn of(shard: &Shard) -> Bounds {
        Bounds {
            start: shard.start.clone(),
            end: shard.end.clone(),
            sharding: shard.sharding(),
            number: shard.number,
        }
    }

    /// Whether other shards have some of the keys after the start.
    pub fn is_partial(&self) -> bool {
        !self.end.is_empty() || self.sharding.interleaves()
    }

    /// It does not name the bound, which the caller may have no grant to read.
    fn spans_shards(&self) -> Error {
        let (unit, advice) = (self.sharding.unit(), self.sharding.advice(None));
        let text = format!(
            "in a sharded namespace, a command or transaction must stay in one {unit}, but these keys are in different shards: {advice}"
        );
        Error::invalid("key", text).kind(Kind::CrossGroup).outcome(Outcome::NotApplied)
    }

    /// Checks what no split changes: the start and the slots. The key may be that of a collection's row. The empty key is no
    /// user's: it stands for the whole shard, or for a write without keys.
    pub fn check_start(&self, key: &[u8]) -> Result<(), Error> {
        let has = |key: &[u8]| self.sharding.shard_number(key) == self.number;
        let has_owner =
            || parse_row_key(&Bytes::copy_from_slice(key)).is_some_and(|(owner, _)| has(&owner));
        let is_inside = key.is_empty() || (*key >= *self.start && (has(key) || has_owner()));
        if is_inside { Ok(()) } else { Err(self.spans_shards()) }
    }

    /// Checks one key.
    pub fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        self.check_start(key).and_then(|()| check_key(&self.end, key))
    }

    fn check_range(&self, keys: (Bytes, Option<Bytes>)) -> Result<(), Error> {
        self.check_slots(&keys).and_then(|()| self.check_bounds(keys))
    }

    fn check_bounds(&self, (start, end): (Bytes, Option<Bytes>)) -> Result<(), Error> {
        match check_range_end(&self.end, end.as_deref()) {
            Err(moved) if start >= self.end => Err(moved),
            Ok(()) if start >= self.start => Ok(()),
            _ => Err(self.spans_shards()),
        }
    }

    fn check_slots(&self, (start, end): &(Bytes, Option<Bytes>)) -> Result<(), Error> {
        let is_own = self.sharding.number_of_range(start, end.as_deref()) == Some(self.number);
        if is_own { Ok(()) } else { Err(self.spans_shards()) }
    }

    /// Checks the keys of all compares and operations.
    pub fn check_txn(&self, txn: &TxnRequest) -> Result<(), Error> {
        let all = txn.compare.iter().map(Compare::bounds).chain(txn.ops().map(Op::bounds));
        let mut all = all.peekable();
        if all.peek().is_none() {
            return Ok(());
        }
        all.try_for_each(|keys| self.check_slots(&keys))?;
        self.check_bounds(txn.bounds())
    }

    /// Checks all keys of a write.
    pub fn check_write(&self, op: &WriteOp) -> Result<(), Error> {
        if *self == Bounds::default() {
            return Ok(());
        }
        match crate::legacy::looser_bounds(self, op) {
            Some(looser) => looser.check_op(op, false),
            None => self.check_op(op, true),
        }
    }

    fn check_op(&self, op: &WriteOp, checks_listings: bool) -> Result<(), Error> {
        if *self == Bounds::default() {
            return Ok(());
        }
        if let Some(txn) = op.txn() {
            self.check_txn(&txn)?;
            let may_list = checks_listings && op.kind() == write_op::Kind::Collections;
            let listed = may_list.then(|| Listings::decode(op.value.clone()).unwrap_or_default());
            let mut listings = listed.into_iter().flat_map(|it| it.listings);
            let checked = listings.try_for_each(|it| self.check_range((it.start, it.end)));
            return checked.map_err(|_| self.spans_shards());
        }
        let is_row = op.restored_kind == collection::Kind::Row as u32;
        let owner = is_row.then(|| parse_row_key(&op.key)).flatten().map(|(owner, _)| owner);
        self.check_key(owner.as_ref().unwrap_or(&op.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::kv::TxnOp;
    use rdb_proto::raft::Listing;

    fn rejection(keys: &'static str, listings: Vec<Listing>, checks_start: bool) -> Option<Kind> {
        rejection_by(
            Bounds { start: "g".into(), end: "m".into(), ..Bounds::default() },
            keys,
            listings,
            checks_start,
        )
    }

    fn rejection_by(
        bounds: Bounds,
        keys: &'static str,
        listings: Vec<Listing>,
        checks_start: bool,
    ) -> Option<Kind> {
        let txn = TxnRequest::of(keys.split_whitespace().map(TxnOp::delete));
        let value = [txn.encode_to_vec(), Listings { listings }.encode_to_vec()].concat().into();
        let kind = write_op::Kind::Collections.into();
        let op = WriteOp { kind, value, checks_start, ..WriteOp::default() };
        bounds.check_write(&op).err()?.kind
    }

    #[test]
    fn only_keys_that_have_all_moved_are_routed_again() {
        let (crosses, moved) = (Some(Kind::CrossGroup), Some(Kind::OutOfRange));
        let all = ["", "g l", "a", "a h", "h m", "m z"].map(|it| rejection(it, Vec::new(), true));
        assert_eq!(all, [None, None, crosses, crosses, crosses, moved]);
        assert_eq!(rejection("h", vec![Listing::default()], true), crosses);
    }

    /// Of two shards, the first has `b` and `c`, and the second `a` and `d`.
    #[test]
    fn a_shard_of_slots_checks_every_key_and_listing() {
        let bounds = || Bounds { sharding: Sharding::of(2), number: 1, ..Bounds::default() };
        let check = |keys, listings| rejection_by(bounds(), keys, listings, true).is_none();
        assert_eq!(
            ["", "a x{a} d", "b", "a c d"].map(|it| check(it, Vec::new())),
            [true, true, false, false]
        );
        let listing = |start: &'static str, end: &'static str| {
            vec![Listing { start: start.into(), end: Some(end.into()), ..Listing::default() }]
        };
        assert!(
            check("a", listing("{a}", "{a~"))
                && !check("a", listing("{b}", "{b~"))
                && !check("a", listing("a", "b"))
        );
        assert!(bounds().check_key(b"a").is_ok() && bounds().check_key(b"b").is_err());
    }

    #[test]
    fn an_entry_of_an_earlier_release_applies_as_it_did() {
        assert_eq!(rejection("a h", vec![Listing::default()], false), None);
        assert!(rejection("h m", Vec::new(), false).is_some());
    }
}
