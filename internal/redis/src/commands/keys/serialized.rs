//! `DUMP` and `RESTORE`.

use crate::args::{integer, word};
use crate::changes::Needs;
use crate::collection::{Collection, corrupt};
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::dump::{Contents, Payload, Version, put_string};
use crate::elements::{self, Batch, Element, read_page};
use crate::reply::{Failure, Outcome, Reply, err, syntax_error};
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind};
use rdb_types::{Deadline, Expiry};
use std::io;

pub(crate) static COMMANDS: &[Command] = &[
    read("dump", 2, ONE, dump),
    write("restore", -4, ONE, restore),
    // `MIGRATE` sends this from a Redis Cluster.
    write("restore-asking", -4, ONE, restore),
];

const PAGE_BYTES: usize = 256 << 10;
/// A compact encoding may exceed the size limit of its elements by this much.
const BLOB_BYTES: u64 = 4 << 20;

fn dump(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(Reply::Bulk(match db.get_any(&args[1])? {
        None => return Ok(Reply::Nil),
        Some(value) if value.kind.is_collection() => {
            Payload::of(value.kind, &elements_of(db, &args[1], value)?, |oldest| oldest)
        }
        Some(value) => {
            let mut body = vec![0];
            put_string(&mut body, &value.bytes);
            Payload::seal(body, Version::REDIS_5)
        }
    }))
}

fn elements_of(db: &mut Db, key: &Bytes, value: Value) -> Outcome<Vec<Element>> {
    let (header, of) = (
        Header::decode(value.bytes.clone()).ok_or_else(|| corrupt("header"))?,
        Collection::of(key, value)?,
    );
    let (mut all, mut cursor, mut bytes) = (Vec::new(), Some(Bytes::new()), 0);
    while let Some(from) = cursor {
        let (page, next) = read_page(
            of.kind,
            &header,
            |subkeys| db.rows(&of, subkeys, false),
            &from,
            (usize::MAX, PAGE_BYTES),
        )?;
        bytes += page.iter().map(Element::size).sum::<usize>();
        db.check_size(bytes)?;
        all.extend(page);
        cursor = Some(next).filter(|it| !it.is_empty());
    }
    for element in all.iter_mut().take_while(|_| of.deadlines().count > 0) {
        if let Element::Field { name, expires_at_ms, .. } = element {
            let at_ms = db.field(Some(&of), name)?.map_or(0, |(_, deadline)| deadline.at_ms);
            *expires_at_ms = db.now.lead.back().unsigned(at_ms);
        }
    }
    Ok(all)
}

/// Returns whether `REPLACE` and `ABSTTL` were given. The hints for eviction are checked, and ignored.
fn parse_options(options: &[Bytes]) -> Outcome<(bool, bool)> {
    let (mut options, mut replaces, mut is_absolute, mut hint) =
        (options.iter(), false, false, None);
    while let Some(option) = options.next() {
        match &*word(option) {
            "replace" => replaces = true,
            "absttl" => is_absolute = true,
            name @ ("idletime" | "freq")
                if *hint.get_or_insert_with(|| name.to_owned()) == name =>
            {
                match (name, integer(options.next().map_or_else(syntax_error, Ok)?)?) {
                    ("idletime", ..0) => return err("Invalid IDLETIME value, must be >= 0"),
                    ("freq", ..0 | 256..) => {
                        return err("Invalid FREQ value, must be >= 0 and <= 255");
                    }
                    _ => {}
                }
            }
            _ => return syntax_error(),
        }
    }
    Ok((replaces, is_absolute))
}

fn decode(db: &Db, payload: &[u8]) -> Outcome<(Contents, Vec<Element>)> {
    let Some(payload) = Payload::open(payload, db.server.max_value_bytes() + BLOB_BYTES) else {
        return err("DUMP payload version or checksum are wrong");
    };
    let (mut elements, mut bytes, mut fits) = (Vec::new(), 0, Ok(()));
    let contents = payload.value(&mut |element| {
        bytes += element.size();
        elements.push(element);
        fits = db.check_size(bytes);
        if fits.is_ok() { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
    });
    fits?;
    let contents =
        contents.ok().filter(|it| !(matches!(it, Contents::Collection(_)) && elements.is_empty()));
    contents.map_or_else(|| err("Bad data format"), |it| Ok((it, elements)))
}

fn restore(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (key, (replaces, is_absolute)) = (&args[1], parse_options(&args[4..])?);
    db.storage.check_write(key, None)?;
    db.require(if replaces { Needs::Nothing } else { Needs::Atomics })?;
    if !replaces && db.exists(key)? {
        return Err(Failure::Command("BUSYKEY Target key name already exists.".to_owned()));
    }
    let expiry = match integer(&args[2])? {
        ..0 => return err("Invalid TTL value, must be >= 0"),
        0 => None,
        ms if is_absolute => Some(Expiry::At(db.now.date(ms))),
        ms => Some(Expiry::At(Deadline::at(db.now.ms.saturating_add(ms).unsigned_abs()))),
    };
    match decode(db, &args[3])? {
        (Contents::String(value), _) => db.put(key, value, expiry.unwrap_or(Expiry::Default))?,
        (Contents::Collection(kind), elements) => replace(db, key, kind, &elements, expiry)?,
        (Contents::Skipped(why), _) => return err(format_args!("cannot restore the key: {why}")),
    }
    Ok(Reply::ok())
}

/// Loads a collection with one event, instead of those of the commands that do it.
fn replace(
    db: &mut Db,
    key: &Bytes,
    kind: Kind,
    elements: &[Element],
    expiry: Option<Expiry>,
) -> Outcome<()> {
    db.delete(key)?;
    let notifies = std::mem::take(&mut db.changes.notices.is_on);
    let loaded = elements::load(
        db,
        key,
        Batch { kind, elements, is_replacing: false, expiry, has_lifetimes: false },
    );
    db.changes.notices.is_on = notifies;
    loaded
}
