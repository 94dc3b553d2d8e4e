//! The rows that hashes, sets and sorted sets share: one for each member, in the order of the members' hashes.
//!
//! That order makes a scan's cursor a number that is valid on every store, and a random member one seek.

use crate::args::{integer, word};
use crate::collection::{Collection, tag};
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

/// A member and the value of its row.
pub(crate) type Member = (Bytes, Bytes);

fn position(tag: u8, hash: u64) -> Vec<u8> {
    [&[tag], &hash.to_be_bytes()[..HASH_BYTES]].concat()
}

pub(crate) fn member_of((subkey, value): (Bytes, Bytes)) -> Member {
    (subkey.slice(MEMBER_AT.min(subkey.len())..), value)
}

/// Every member, in byte order.
pub(crate) fn all(db: &Db, of: &Collection, tag: u8) -> Result<Vec<Member>, Abort> {
    let rows = db.collect_rows(of, tag::all(tag), false, of.count as usize)?;
    let mut members: Vec<Member> = rows.into_iter().map(member_of).collect();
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
    // Each member has the offsets of its name, its value and its end.
    let (mut data, mut members) = (Vec::new(), Vec::<[u32; 3]>::new());
    let (count, framing) = (of.count as usize, parts.len() * "$1\r\n\r\n".len());
    db.check_size(count.saturating_mul(framing))?;
    for row in db.rows(of, tag::all(tag), false).take(count) {
        let ((name, value), start) = (member_of(row?), data.len());
        data.extend_from_slice(&name);
        data.extend_from_slice(if parts.contains(&1) { &value } else { &[] });
        members.push([start, start + name.len(), data.len()].map(|at| at as u32));
        db.check_size(data.len() + count * framing)?;
        // The reply is a second copy. Reserving it early saves work that would have to be repeated.
        if members.len().is_multiple_of(256) {
            db.budget.reserve(
                count * (2 * data.len() / members.len() + framing + size_of::<[u32; 3]>()),
            )?;
        }
    }
    let part =
        |offsets: &[u32; 3], at: usize| &data[offsets[at] as usize..offsets[at + 1] as usize];
    members.sort_unstable_by_key(|offsets| part(offsets, 0));
    Ok(Strings::reply(
        shape,
        members.iter().flat_map(|offsets| parts.clone().map(move |at| part(offsets, at))),
    ))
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
        let count = if of.count <= SMALL { usize::MAX } else { self.count };
        let start = position(tag, self.cursor << UNUSED_BITS).into();
        let (mut members, mut next, mut last, mut bytes) = (Vec::new(), 0, 0, 0);
        let rows = db.rows(of, start..tag::all(tag).end, false).take(of.count as usize);
        for (seen, row) in rows.enumerate() {
            let (member, value) = member_of(row?);
            let hash = xxh3_64(&member) >> UNUSED_BITS;
            if seen >= count && hash != last {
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
