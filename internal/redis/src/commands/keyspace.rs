//! `SCAN`, `KEYS`, `DBSIZE` and `FLUSHDB` in a transaction, within its limits. The server runs them in pages otherwise.

use crate::args::{integer, word};
use crate::db::{Db, PageSize};
use crate::glob::Glob;
use crate::reply::{Outcome, Reply, err, quoted, syntax_error};
use bytes::Bytes;
use rdb_types::collection::Kind;

const MAX_COUNT: i64 = 10_000;
const DEFAULT_COUNT: u32 = 10;
/// The page of a transaction's `SCAN` without `COUNT`. Scripts may rely on getting all matches at once, as far as Lua can `unpack` them.
const WHOLE_PAGE: PageSize = PageSize { examined: 1 << 16, kept: 7_900 };

/// The arguments of `SCAN`.
pub struct Scan {
    /// 0 starts a scan.
    pub cursor: u64,
    /// The keys to return.
    pub pattern: Glob,
    count: Option<u32>,
    /// The only type to return. The caller checks it.
    pub kind: Option<Kind>,
}

impl Scan {
    /// Parses the arguments, including the name.
    pub fn parse(args: &[Bytes]) -> Outcome<Scan> {
        let Ok(cursor) = String::from_utf8_lossy(&args[1]).parse() else {
            return err("invalid cursor");
        };
        let mut scan = Scan { cursor, pattern: Glob::new(&"*".into())?, count: None, kind: None };
        for option in args[2..].chunks(2) {
            match (&*word(&option[0]), &option[1..]) {
                ("match", [pattern]) => scan.pattern = Glob::new(pattern)?,
                ("count", [count]) if integer(count)? > 0 => {
                    scan.count = Some(integer(count)?.min(MAX_COUNT) as u32)
                }
                ("type", [name]) => scan.kind = Some(kind_named(name)?),
                _ => return syntax_error(),
            }
        }
        Ok(scan)
    }

    /// The number of keys to examine.
    pub fn count(&self) -> u32 {
        self.count.unwrap_or(DEFAULT_COUNT)
    }

    /// The reply for a page of keys, of which it keeps those that match.
    pub fn reply(&self, cursor: u64, keys: impl IntoIterator<Item = Bytes>) -> Reply {
        let keys = keys.into_iter().filter(|key| self.pattern.matches(key));
        Reply::Array(vec![Reply::text(cursor), Reply::bulks(keys)])
    }
}

fn kind_named(name: &[u8]) -> Outcome<Kind> {
    let kind = Kind::named(word(name).as_bytes());
    kind.map_or_else(|| err(format_args!("unknown type name {}", quoted(name))), Ok)
}

/// The failure for a cursor that this store does not hold.
pub fn unknown_cursor<T>() -> Outcome<T> {
    err("invalid cursor: it has expired, or belongs to another database; start again from 0")
}

/// Checks the arguments of `FLUSHDB`.
pub fn check_flush_options(args: &[Bytes]) -> Outcome<()> {
    match &args[1..] {
        [] => Ok(()),
        [option] if matches!(&*word(option), "sync" | "async") => Ok(()),
        _ => syntax_error(),
    }
}

pub(crate) fn scan(db: &mut Db, args: &[Bytes]) -> Outcome {
    let scan = Scan::parse(args)?;
    let from = match scan.cursor {
        0 => Bytes::new(),
        cursor => db.cursors.resume(cursor).map_or_else(unknown_cursor, Ok)?,
    };
    let size = scan.count.map_or(WHOLE_PAGE, |count| PageSize::of(count as usize));
    let (page, next) =
        db.page(&scan.pattern.prefix(), from, size, |key| scan.pattern.matches(key))?;
    db.hold(next.as_ref().map_or(0, |key| key.len() + 2 * size_of::<Bytes>()))?;
    let (cursor, mut keys) = (next.map_or(0, |key| db.cursors.add(key, &mut db.rng)), Vec::new());
    for key in page {
        if scan.kind.is_none() || db.get_any(&key)?.map(|value| value.kind) == scan.kind {
            keys.push(key);
        }
    }
    Ok(scan.reply(cursor, keys))
}

pub(crate) fn keys(db: &mut Db, args: &[Bytes]) -> Outcome {
    let pattern = Glob::new(&args[1])?;
    Ok(Reply::bulks(db.keys(&pattern.prefix(), |key| pattern.matches(key))?))
}

pub(crate) fn dbsize(db: &mut Db, _: &[Bytes]) -> Outcome {
    Ok(db.count_keys()?.into())
}

pub(crate) fn flushdb(db: &mut Db, args: &[Bytes]) -> Outcome {
    check_flush_options(args)?;
    db.changes.has_flushed = true;
    for key in db.keys(&Bytes::new(), |_| true)? {
        db.delete(&key)?;
    }
    Ok(Reply::ok())
}
