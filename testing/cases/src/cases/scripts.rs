//! Cases for Lua.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "scripts",
    kind: "none",
    contents: &[],
    words: WORDS,
    templates: &[(
        error_code,
        &[
            "EVAL $script 1 $key $value",
            "EVAL $script 1 $key $value",
            "EVAL $script 1 $key $value",
            "EVAL $library 0",
            "EVAL $library 0",
            "EVAL $on_numbers 0 $number $number",
            "EVAL $on_numbers 0 $number $number",
            "EVAL $on_json 0 $json",
            "EVAL $on_struct 0 $field $field $field $value",
            "EVAL $resp3 0 {GET $key|MGET $key none|TYPE $key|INCR $key|STRLEN $key}",
            "{EVAL|EVAL_RO} {$script|$shebang} 1 $key $value",
            "EVALSHA_RO ffffffffffffffffffffffffffffffffffffffff 0",
            "EVAL $script {1|-1|x|100}",
            "EVALSHA ffffffffffffffffffffffffffffffffffffffff $int",
        ],
    )],
};

#[rustfmt::skip]
const WORDS: Words = &[
    ("script", SCRIPTS),
    ("library", LIBRARIES),
    ("shebang", &[
        "#!lua\nreturn redis.call('set', KEYS[1], ARGV[1])", "#!lua flags=\nreturn 1", "#!lua flags=no-writes\nreturn redis.call('get', KEYS[1])",
        "#!lua flags=allow-oom,no-writes\nreturn redis.call('del', KEYS[1])", "#!lua flags=no-cluster flags=allow-stale\nreturn 1",
        "#!lua flags=x\nreturn 1", "#!lua name=x\nreturn 1", "#!python\nreturn 1", "#!lua",
    ]),
    ("resp3", &["redis.setresp(3) return redis.pcall(unpack(ARGV))", "redis.setresp(3) return type(redis.pcall(unpack(ARGV)))"]),
    ("number", &[
        "0", "-0", "1", "-1", "5", "31", "33", "-32", "-33", "127", "128", "-129", "256", "65535", "65536", "-32769", "2147483648",
        "-2147483649", "4294967296", "1.5", "2.5", "0.1", "-1e-7", "0.0001", "0.00003", "1798328230123", "7365952430583808",
        "9007199254740991", "99999999999999.9", "1e15", "4611686018427387904", "9223372036854775808", "1e21", "1.5e300",
    ]),
    ("on_numbers", &[
        "return {redis.call('echo', ARGV[1] + 0), redis.call('echo', ARGV[2] * 0x1000), {double = tonumber(ARGV[2])}}",
        "return cjson.encode({tonumber(ARGV[1]), {[ARGV[2] + 0.25] = 1}})",
        "cjson.encode_number_precision(3) local s = cjson.encode(tonumber(ARGV[1])) cjson.encode_number_precision(14) return s",
        "local s = cmsgpack.pack(tonumber(ARGV[1]), {tonumber(ARGV[2])}) return {s, tostring((cmsgpack.unpack(s)))}",
        "local t = {} for i, f in ipairs{'tobit', 'bnot', 'bswap', 'band', 'bor', 'bxor', 'lshift', 'rshift', 'arshift', 'rol', 'ror', 'tohex'} do t[i] = bit[f](ARGV[1], ARGV[2]) end return t",
    ]),
    ("json", &[
        "null", " [1, 2.5e3, -0, true, false, null, []] ", "{\"a\": {\"b\": [{}]}}", "\"\\u00e9\\ud83d\\ude00\\u0000\\/\\b\\n\u{ff}\u{7f}\"", "\"\\ud800\"",
        "\"\\x\"", "\"a", "0x10", "+1", "01", "1.", ".5", "-", "inf", "tru", "[1,]", "[,1]", "[1 2]", "{\"a\" 1}", "{1: 2}", "{\"a\": 1,}", "1 2", "",
    ]),
    ("on_json", &[
        "return cjson.encode(cjson.decode(ARGV[1]))",
        "local ok, value = pcall(cjson.decode, ARGV[1]) return {ok, type(value)}",
        "local json = cjson.new() json.decode_invalid_numbers(false) return type(json.decode(ARGV[1]))",
    ]),
    ("field", &["", " ", ">", "<", "!", "!4", "!3", "b", "B", "h", "H", "i", "I3", "i7", "l", "L", "T", "f", "d", "x", "c", "c2", "s", "?"]),
    ("on_struct", &[
        "return struct.pack(table.concat(ARGV, '', 1, 3), '-200', '77', '3')",
        "return struct.size(table.concat(ARGV, '', 1, 3))",
        "local t = {struct.unpack(table.concat(ARGV, '', 1, 3), ARGV[4])} for i = 1, #t do t[i] = tostring(t[i]) end return t",
    ]),
];

const LIBRARIES: &[&str] = &[
    "return {{map = {a = {set = {b = true}}}}, {double = 1.5}, {double = '1'}, {big_number = '1\\n2'}, {map = {}}}",
    "return {verbatim_string = {format = 'txt', string = 'text'}}",
    "redis.setresp(3) return {true, false}",
    "redis.setresp(4)",
    "return {redis.REDIS_VERSION:sub(1, 2), math.floor(redis.REDIS_VERSION_NUM / 65536), redis.LOG_WARNING, redis.REPL_ALL, server.call == redis.call}",
    "redis.set_repl(redis.REPL_ALL) redis.log(redis.LOG_DEBUG, 'x') return {redis.acl_check_cmd('get', 'a'), (pcall(redis.set_repl, 7))}",
    "return {redis.error_reply('x'), redis.error_reply('-A b'), redis.error_reply(1), redis.status_reply()}",
    "error({1})",
    "error({err = 'MINE it failed'})",
    "return {cjson.encode({1, nil, 3}), cjson.encode({[10] = 1}), cjson.encode({[0] = cjson.null}), cjson.encode({})}",
    "return cjson.encode({[11] = 1})",
    "local json = cjson.new() return {{json.encode_sparse_array(true)}, json.encode({[11] = 1}), {cjson.encode_sparse_array()}}",
    "local json = cjson.new() json.encode_max_depth(1) json.decode_max_depth(2) return {pcall(json.encode, {{}}) or 0, json.decode('[[1]]'), (pcall(json.decode, '[[[]]]'))}",
    "local json = cjson.new() json.encode_invalid_numbers('null') return {json.encode(math.huge), (pcall(cjson.encode, math.huge))}",
    "return {type(select(2, pcall(cjson.encode, type))), type(select(2, pcall(cmsgpack.unpack, '\\193'))), type(select(2, pcall(bit.bor)))}",
    "return {xpcall(function() cjson.decode('{') end, type)}",
    "local t = {} t[1] = t return cmsgpack.pack(t, {}, {a = 1}, {[2] = 1}, type, true, nil, math.huge)",
    "local t = {} for i, n in ipairs{31, 32, 255, 256, 65536} do t[i] = cmsgpack.pack(('x'):rep(n)):sub(1, 6) end return t",
    "local t = {} for i = 1, 16 do t[i] = i end return {cmsgpack.pack(t), cmsgpack.unpack(cmsgpack.pack(t))}",
    "local t = cmsgpack.unpack('\\222\\0\\2\\161a\\192\\161b\\203\\66\\122\\42\\5\\242\\0\\0\\0') return cjson.encode(t)",
    "local s = '\\1\\2\\3' return {{cmsgpack.unpack_one(s, 1)}, {cmsgpack.unpack_limit(s, 5, 1)}, {cmsgpack.unpack_limit(s, 0, 0)}}",
    "return cmsgpack.unpack('\\146\\1')",
    "return {struct.pack('Bc0s', 2, 'ab', 'c'), struct.unpack('Bc0s', '.\\2abc\\0', 2)}",
    "math.randomseed(7) return {math.random(1000), math.random(-5, 5), tostring(math.random())}",
    "return {{string.match('say ab', '([\"\\']?)(%w+)%1')}, {string.find('aa', '()%1')}, {string.find('a\\0b', '\\0')}, {('a^b'):gsub('^a', '%0%0', 1)}}",
    "local t = {} for i = 1, 7000 do t[i] = 'key' .. i end return redis.call('exists', unpack(t))",
    "local t = {3, 1, 2} table.insert(t, 1, 9) table.sort(t) return {table.remove(t, 1), table.remove(t), table.concat(t, ','), table.foreachi(t, math.max)}",
    "local n = 0 for _ in pairs(bit) do n = n + 1 end return {n, type(rawget(_G, 'redis')), type(next(struct))}",
    "redis.call = nil",
    "rawset(_G, 'x', 1)",
    "setmetatable(_G, {})",
    "getmetatable('').__index = {}",
    "table.insert(string, 1)",
];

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
