//! Cases for Lua.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "scripts",
    kind: "none",
    contents: &[],
    words: &[("script", SCRIPTS)],
    templates: &[(
        error_code,
        &[
            "EVAL $script 1 $key $value",
            "EVAL $script 1 $key $value",
            "EVAL $script 1 $key $value",
            "EVAL $script {1|-1|x|100}",
            "EVALSHA ffffffffffffffffffffffffffffffffffffffff $int",
        ],
    )],
};

const SCRIPTS: &[&str] = &[
    "return redis.call('get', KEYS[1])",
    "return {redis.call('set', KEYS[1], ARGV[1]), redis.call('strlen', KEYS[1]), redis.call('type', KEYS[1])}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "redis.call('append', 'b', '!') return redis.call('incr', KEYS[1])",
    "local sum = redis.pcall('incrby', KEYS[1], ARGV[1]) return type(sum) == 'table' and sum or sum > 0",
    "return {pcall(redis.call, 'incr', KEYS[1])}",
    "return {1, 2.9, -2.9, true, false, 'x', {{}}, nil, 5}",
    "return redis.call('mget', 'a', 'none', KEYS[1])",
    "return {redis.status_reply('FINE'), redis.sha1hex(ARGV[1]), #ARGV, tonumber('0x10')}",
    "return redis.error_reply('MINE it failed')",
    "return redis.call('set', KEYS[1], 10 * 2)",
    "return {cjson.encode({1, 'two', {a = true}}), cjson.decode('{\"n\": [4, 5]}').n}",
    "return {string.gsub('a b  c', '%s+', '-'), string.find('a.b', '.', 1, true), string.match('k:12', '(%a):(%d+)')}",
    "local t = redis.call('keys', '*') table.sort(t) return t",
    "return missing",
    "leak = 1",
    "return (",
];
