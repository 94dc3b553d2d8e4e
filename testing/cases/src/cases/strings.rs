//! Cases for strings.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "strings",
    kind: "string",
    contents: &[(exact, "GET $key")],
    words: &[("offset", &["0", "1", "7", "-1", "x"]), ("empty", &[""])],
    templates: &[(exact, EXACT)],
};

const EXACT: &[&str] = &[
    "GET $key",
    "GET [$key] [$key]",
    "SET $key $value",
    "SET $key $value",
    "SET $key $value",
    "SET $key $value [NX] [XX] [GET] [KEEPTTL]",
    "SET $key $value [NX] [GET] EX $seconds",
    "SET $key $value PX $ms [XX]",
    "SET $key $value {EXAT $time|PXAT $mstime} [GET]",
    "SET $key $value {EX $seconds PX $ms|[EX] [BAD]}",
    "SET $key $value IFEQ $value [GET]",
    "{SETNX|GETSET|APPEND} $key $value",
    "{SETEX $key $seconds|PSETEX $key $ms} $value",
    "{GETDEL|STRLEN|INCR|DECR} $key",
    "GETEX $key [EX $seconds|PXAT $mstime] [PERSIST]",
    "MGET $key [$key] [$key]",
    "{GET|STRLEN|HGETALL|GETDEL|DEL|MGET $key|EXISTS $key|DEL $key} $empty",
    "{MSET|MSETNX} $key $value $key [$value]",
    "MSETEX {2|2|2|1|3|0|x} $key $value $key $value [NX|XX|GET] [EX $seconds|PXAT 4000000000000] [KEEPTTL]",
    "MSETEX 2 $key $value $key $value [NX|XX] [PX $ms|KEEPTTL]",
    "DELIFEQ $key $value",
    "{INCRBY|DECRBY} $key $int",
    "INCRBYFLOAT float $float",
    "{GETRANGE|SUBSTR} $key $int $int",
    "SETRANGE $key $offset $value",
];
