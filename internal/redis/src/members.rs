//! The rows that hashes, sets and sorted sets share: one for each member, in the order of the members' hashes.
//!
//! That order makes a scan's cursor a number that is valid on every store, and a random member one seek.

use crate::args::{integer, word};
use crate::collection::{Collection, tag};
use crate::commands::keys::object::MAX_PACKED_ELEMENT_BYTES;
use crate::db::Db;
use crate::glob::Glob;
use crate::reply::strings::{Shape, Strings};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error};
use crate::storage::MAX_BYTES;
use bytes::Bytes;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rdb_types::collection::MEMBER_AT;
use std::collections::BTreeMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

const HASH_BYTES: usize = MEMBER_AT - 1;
/// A collection of at most this many members is read whole by a scan or a random choice.
const SMALL: u64 = 128;
/// A random choice is made among this many neighbours, which evens out the gaps between hashes.
const NEIGHBOURS: usize = 8;
const MAX_SCAN_COUNT: i64 = 10_000;
/// A large reply checks its size whenever it has grown by this much, because a check takes a lock.
const UNCHECKED_BYTES: usize = 4 << 10;

/// A member and the value of its row.
pub(crate) type Member = (Bytes, Bytes);

fn position(tag: u8, hash: u64) -> Vec<u8> {
    [&[tag], &hash.to_be_bytes()[..HASH_BYTES]].concat()
}

pub(crate) fn member_of((subkey, value): (Bytes, Bytes)) -> Member {
    (subkey.slice(MEMBER_AT.min(subkey.len())..), value)
}

fn name_of(subkey: &[u8]) -> &[u8] {
    subkey.get(MEMBER_AT..).unwrap_or_default()
}

/// Every member, in byte order.
pub(crate) fn all(db: &Db, of: &Collection, tag: u8) -> Result<Vec<Member>, Abort> {
    let mut members =
        db.collect_with(of, tag::all(tag), false, of.count as usize, |subkey, value| {
            (Bytes::copy_from_slice(name_of(subkey)), Bytes::copy_from_slice(value))
        })?;
    members.sort_unstable();
    Ok(members)
}

/// Like [`all`], as the reply for a large collection. `parts` selects from each member and its value.
pub(crate) fn reply_with_all(
    db: &Db,
    (of, tag): (&Collection, u8),
    shape: Shape,
    parts: Range<usize>,
) -> Result<Reply, Abort> {
    let (mut data, mut members) = (Vec::new(), Vec::<Copied>::new());
    let (count, framing) = (of.count as usize, parts.len() * "$1\r\n\r\n".len());
    db.check_size(count.saturating_mul(framing))?;
    let mut checked_bytes = 0;
    db.visit_rows(of, tag::all(tag), false, count, |subkey, value| {
        let (name, start) = (name_of(subkey), data.len());
        data.extend_from_slice(name);
        data.extend_from_slice(if parts.contains(&1) { value } else { &[] });
        let offsets = [start, start + name.len(), data.len()].map(|at| at as u32);
        members.push(Copied { sort_key: 0, offsets });
        if data.len() > checked_bytes + UNCHECKED_BYTES {
            checked_bytes = data.len();
            db.check_size(data.len() + count * framing)?;
        }
        // The reply is a second copy. Reserving it early saves work that would have to be repeated.
        if members.len().is_multiple_of(256) {
            let each = 2 * data.len() / members.len() + framing + size_of::<Copied>();
            db.budget.reserve(count * each)?;
        }
        Ok(())
    })?;
    db.check_size(data.len() + count * framing)?;
    sort(&mut members, &data);
    let data = &data;
    let strings = members.iter().flat_map(|it| parts.clone().map(move |at| it.part(data, at)));
    Ok(Strings::reply(shape, strings))
}

/// A member in the buffer of [`reply_with_all`].
struct Copied {
    /// The first bytes of its name after those that all names share. They decide most comparisons.
    sort_key: u64,
    /// The offsets of its name, its value and its end.
    offsets: [u32; 3],
}

impl Copied {
    fn part<'a>(&self, data: &'a [u8], at: usize) -> &'a [u8] {
        &data[self.offsets[at] as usize..self.offsets[at + 1] as usize]
    }
}

/// Sorts members by name.
fn sort(members: &mut [Copied], data: &[u8]) {
    let first = members.first().map_or(&[][..], |it| it.part(data, 0));
    let shared = members.iter().fold(first.len(), |shared, member| {
        first[..shared].iter().zip(member.part(data, 0)).take_while(|(a, b)| a == b).count()
    });
    for member in members.iter_mut() {
        let bytes = member.part(data, 0)[shared..].iter().chain(&[0; 8]).take(8);
        member.sort_key = bytes.fold(0, |key, byte| key << 8 | u64::from(*byte));
    }
    members.sort_unstable_by(|a, b| {
        a.sort_key.cmp(&b.sort_key).then_with(|| a.part(data, 0).cmp(b.part(data, 0)))
    });
}

/// `count` random members, which are distinct unless `may_repeat`.
pub(crate) fn random(
    db: &mut Db,
    of: &Collection,
    tag: u8,
    count: u64,
    may_repeat: bool,
) -> Result<Vec<Member>, Abort> {
    let count = if may_repeat { count } else { count.min(of.count) };
    let mut bytes = (count.min(MAX_BYTES as u64) as usize) * size_of::<Member>();
    db.check_size(bytes)?;
    if of.count <= SMALL || count >= of.count / NEIGHBOURS as u64 {
        let mut members = all(db, of, tag)?;
        if may_repeat {
            return Ok((0..count).filter_map(|_| members.choose(&mut db.rng).cloned()).collect());
        }
        return Ok(members.partial_shuffle(&mut db.rng, count as usize).0.to_vec());
    }
    // The position makes a repeated member distinct.
    let mut chosen = BTreeMap::new();
    while (chosen.len() as u64) < count {
        let (start, whole) = (Bytes::from(position(tag, db.rng.random())), tag::all(tag));
        let mut rows = db.collect_rows(of, start.clone()..whole.end, false, NEIGHBOURS)?;
        rows.extend(db.collect_rows(of, whole.start..start, false, NEIGHBOURS - rows.len())?);
        let Some((subkey, value)) = rows.choose(&mut db.rng).cloned() else {
            break;
        };
        bytes += subkey.len() + value.len();
        db.check_size(bytes)?;
        chosen.insert((if may_repeat { chosen.len() } else { 0 }, subkey), value);
    }
    Ok(chosen.into_iter().map(|((_, subkey), value)| member_of((subkey, value))).collect())
}

/// The arguments of `HSCAN`, `SSCAN` or `ZSCAN`.
pub(crate) struct Scan {
    /// The hash to continue from, without its unused bits.
    cursor: u64,
    pattern: Option<Glob>,
    count: usize,
    /// Whether `NOVALUES` or `NOSCORES` was given.
    pub(crate) is_members_only: bool,
}

impl Scan {
    /// Parses the cursor alone. Its errors come before those of the key.
    pub(crate) fn cursor(args: &[Bytes]) -> Outcome<u64> {
        String::from_utf8_lossy(&args[2]).parse().or_else(|_| err("invalid cursor"))
    }

    pub(crate) fn parse(args: &[Bytes]) -> Outcome<Scan> {
        let mut scan =
            Scan { cursor: Scan::cursor(args)?, pattern: None, count: 10, is_members_only: false };
        let (name, mut options) = (word(&args[0]), args[3..].iter());
        while let Some(option) = options.next() {
            let mut argument = || options.next().map_or_else(syntax_error, Ok);
            match (&*word(option), &*name) {
                ("match", _) => scan.pattern = Some(Glob::new(argument()?)?),
                ("count", _) => match integer(argument()?)? {
                    ..=0 => return syntax_error(),
                    count => scan.count = count.min(MAX_SCAN_COUNT) as usize,
                },
                ("novalues", "hscan") | ("noscores", "zscan") => scan.is_members_only = true,
                ("novalues", _) => return err("NOVALUES option can only be used in HSCAN"),
                ("noscores", _) => return err("NOSCORES option can only be used in ZSCAN"),
                _ => return syntax_error(),
            }
        }
        Ok(scan)
    }

    /// The next cursor, and the members of this page that match. A page ends between two hashes.
    pub(crate) fn page(
        &self,
        db: &Db,
        of: &Collection,
        tag: u8,
    ) -> Result<(u64, Vec<Member>), Abort> {
        const UNUSED_BITS: u32 = 64 - 8 * HASH_BYTES as u32;
        // Valkey returns a small collection whole, unless it has a long element.
        let mut is_compact = of.count <= SMALL;
        let start = position(tag, self.cursor << UNUSED_BITS).into();
        let (mut members, mut next, mut last, mut bytes) = (Vec::new(), 0, 0, 0);
        let rows = db.rows(of, start..tag::all(tag).end, false).take(of.count as usize);
        for (seen, row) in rows.enumerate() {
            let (member, value) = member_of(row?);
            let hash = xxh3_64(&member) >> UNUSED_BITS;
            is_compact &= member.len().max(value.len()) <= MAX_PACKED_ELEMENT_BYTES;
            if seen >= self.count && !is_compact && hash != last {
                next = hash;
                break;
            }
            last = hash;
            if self.pattern.as_ref().is_none_or(|pattern| pattern.matches(&member)) {
                bytes += member.len() + value.len();
                db.check_size(bytes)?;
                members.push((member, value));
            }
        }
        members.sort_unstable();
        Ok((next, members))
    }

    pub(crate) fn reply(cursor: u64, items: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(vec![Reply::text(cursor), Reply::bulks(items)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_members_sort_like_their_names() {
        let tails = ["b", "", "\0", "\0\0", "12345678b", "12345678", "12345678a", "\u{ff}", "a"];
        for (prefix, count) in [("", 9), ("shared:prefix:", 9), ("only", 1), ("none", 0)] {
            let mut names = Vec::from_iter(tails[..count].iter().map(|it| [prefix, it].concat()));
            let (data, mut end) = (names.concat().into_bytes(), 0);
            let mut members = Vec::from_iter(names.iter().map(|name| {
                end += name.len() as u32;
                Copied { sort_key: 0, offsets: [end - name.len() as u32, end, end] }
            }));
            sort(&mut members, &data);
            names.sort();
            assert!(
                members.iter().map(|it| it.part(&data, 0)).eq(names.iter().map(String::as_bytes))
            );
        }
    }
}
