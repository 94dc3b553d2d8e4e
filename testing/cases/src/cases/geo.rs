//! Cases for geospatial indexes. Each member has places of its own, so that no two are equally far from a centre.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "geo",
    kind: "zset",
    contents: &[],
    words: &[
        ("map", &["g1", "g1", "g1", "g2"]),
        ("place", &["a", "b", "c", "d", "e", "f"]),
        ("x", &["13.4", "15", "15", "-179.5", "2.19", "181", "x"]),
        ("y", &["38.1", "37", "37", "41.43", "-3", "86"]),
        ("length", &["0", "60", "200", "200", "3000", "25000", "-1", "x"]),
        ("unit", &["km", "KM", "km", "mi", "m", "ft", "x"]),
    ],
    templates: &[(rounded, ORDERED), (|reply| unordered(rounded(reply)), UNORDERED)],
};

/// Valkey writes more digits of a coordinate than it takes to identify the number.
fn rounded(reply: Frame) -> Frame {
    match (&reply, String::from_utf8_lossy(reply.bytes()).parse::<f64>()) {
        (Frame::Blob(kind, _) | Frame::Line(kind @ b',', _), Ok(number)) => {
            Frame::Line(*kind, format!("{number:.9e}"))
        }
        _ => reply.map(rounded),
    }
}

const ORDERED: &[&str] = &[
    "GEOADD $map [NX|XX|CH|XX NX] {13.361389|13.5} 38.115556 a 15.087269 {37.502669|37} b [$x $y f|1]",
    "GEOADD $map 2.1909 41.4337 c 179.9 -2.5 d -73.97 {40.77|79} e",
    "GEOADD $key 1 2 place",
    "{GEOPOS|GEOHASH} $map [$place] [$place]",
    "GEODIST $map $place $place [$unit [x]]",
    "{GEORADIUS|GEORADIUS_RO} $map $x $y $length $unit {ASC|DESC|COUNT $count|ANY} [WITHCOORD] [WITHDIST] [WITHHASH]",
    "GEOSEARCH $map {FROMMEMBER $place|FROMLONLAT $x $y} {BYRADIUS|BYBOX $length} $length $unit {ASC|DESC} [COUNT 2] WITHDIST",
    "GEOSEARCHSTORE near $map FROMLONLAT 15 38 BYRADIUS $length km [STOREDIST|WITHDIST] ; ZRANGE near 0 -1 WITHSCORES ; DEL near",
    "{GEORADIUS|GEORADIUS_RO} $map 15 38 $length km STORE g2 [WITHHASH]",
];

const UNORDERED: &[&str] = &[
    "{GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO} $map $place $length $unit [WITHDIST] [COUNT 9 ANY]",
    // Its errors repeat the name, which a store forwards in lower case.
    "geosearch $map [FROMMEMBER a] [FROMLONLAT 1 2] [BYRADIUS 9 m] [BYBOX 1 1 m] WITHHASH ASC",
    "GEOSEARCH $map BYPOLYGON {3|3|3|2|4} {1|12} 36.5 16 36.5 {14|1.5} 44 [WITHDIST]",
];
