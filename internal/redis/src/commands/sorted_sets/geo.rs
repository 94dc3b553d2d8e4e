//! Geospatial commands. An index is a sorted set whose scores are the hashes of [`points`].

mod points;
mod search;

use super::{parse_score, set, zadd};
use crate::args::word;
use crate::command::{Command, ONE, TWO, read, write};
use crate::db::Db;
use crate::reply::{Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use points::Point;
use rdb_types::collection::Kind;

pub(crate) static COMMANDS: &[Command] = &[
    write("geoadd", -5, ONE, geoadd),
    read("geodist", -4, ONE, geodist),
    read("geohash", -2, ONE, |db, args| each(db, args, |it| it.map(|it| it.text().into()).into())),
    read("geopos", -2, ONE, |db, args| {
        each(db, args, |it| it.map_or(Reply::NilArray, coordinates))
    }),
    read("geosearch", -7, ONE, search::run),
    write("geosearchstore", -8, TWO, search::run),
    read("georadius_ro", -6, ONE, search::run),
    read("georadiusbymember_ro", -5, ONE, search::run),
    write("georadius", -6, ONE, search::run).with_keys(destination),
    write("georadiusbymember", -5, ONE, search::run).with_keys(destination),
];

/// The key after the last `STORE` or `STOREDIST`.
fn destination(args: &[Bytes]) -> &[Bytes] {
    let (mut rest, mut key) = (args.iter().skip(5), None);
    while rest.any(|it| matches!(&*word(it), "store" | "storedist")) {
        key = rest.next();
    }
    key.map_or(&[], std::slice::from_ref)
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Outcome<Point> {
    let (x, y) = (parse_score(longitude)?, parse_score(latitude)?);
    Point::new(x, y)
        .map_or_else(|| err(format_args!("invalid longitude,latitude pair {x:.6},{y:.6}")), Ok)
}

/// The length of a unit in metres.
fn parse_unit(name: &[u8]) -> Outcome<f64> {
    match &*word(name) {
        "m" => Ok(1.0),
        "km" => Ok(1000.0),
        "ft" => Ok(0.3048),
        "mi" => Ok(1609.34),
        _ => err("unsupported unit provided. please use M, KM, FT, MI"),
    }
}

fn coordinates(point: Point) -> Reply {
    Reply::Array(vec![Reply::Double(point.longitude), Reply::Double(point.latitude)])
}

fn distance_reply(distance: f64) -> Reply {
    Reply::text(format_args!("{distance:.4}"))
}

fn positions(db: &mut Db, key: &Bytes, members: &[Bytes]) -> Outcome<Vec<Option<Point>>> {
    let set = db.open(key, Kind::SortedSet)?;
    let score =
        |member: &Bytes| set.as_ref().map_or(Ok(None), |set| set::score_of(db, set, member));
    members.iter().map(|member| Ok(score(member)?.map(Point::of_score))).collect()
}

fn each(db: &mut Db, args: &[Bytes], reply: fn(Option<Point>) -> Reply) -> Outcome {
    Ok(Reply::Array(positions(db, &args[1], &args[2..])?.into_iter().map(reply).collect()))
}

fn geodist(db: &mut Db, args: &[Bytes]) -> Outcome {
    let unit = match &args[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return syntax_error(),
    };
    Ok(match positions(db, &args[1], &args[2..4])?[..] {
        [Some(one), Some(other)] => distance_reply(one.distance(other) / unit),
        _ => Reply::Nil,
    })
}

fn geoadd(db: &mut Db, args: &[Bytes]) -> Outcome {
    let options =
        args[2..].iter().take_while(|it| matches!(&*word(it), "nx" | "xx" | "ch")).count();
    let has = |name| args[2..2 + options].iter().any(|it| word(it) == name);
    let ((triples, []), false) = (args[2 + options..].as_chunks(), has("nx") && has("xx")) else {
        return syntax_error();
    };
    let mut rewritten = args[..2 + options].to_vec();
    for [longitude, latitude, member] in triples {
        rewritten
            .extend([parse_point(longitude, latitude)?.score().to_string().into(), member.clone()]);
    }
    zadd(db, &rewritten, false)
}
