//! Tests the isolation between scripts, and their limits. The differential test covers the libraries.

use crate::changes::Changes;
use crate::db::Db;
use crate::memory::Memory;
use crate::reply::{Abort, Reply};
use crate::script_cache::Scripts;
use crate::storage::{Budget, MAX_BYTES, Server};
use crate::table;
use bytes::Bytes;
use std::time::Duration;

/// A server with its own time limit, seed and reservation.
struct Setting {
    memory: Memory,
    timeout: Duration,
    seed: u64,
    reserved_bytes: usize,
    max_reply_bytes: usize,
}

impl Default for Setting {
    fn default() -> Setting {
        let timeout = Duration::from_secs(600);
        Setting {
            memory: Memory::default(),
            timeout,
            seed: 0,
            reserved_bytes: MAX_BYTES,
            max_reply_bytes: MAX_BYTES,
        }
    }
}

impl Server for Setting {
    fn clock_lead(&self) -> rdb_types::Shift {
        rdb_types::Shift(0)
    }

    fn cluster_ms(&self) -> i64 {
        0
    }

    fn seed(&self) -> u64 {
        self.seed
    }

    fn max_value_bytes(&self) -> u64 {
        self.memory.max_value_bytes()
    }

    fn scripts(&self) -> &Scripts {
        self.memory.scripts()
    }

    fn script_timeout(&self) -> Duration {
        self.timeout
    }

    fn info(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }
}

impl Budget for Setting {
    fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    fn reserve(&self, _: usize) -> Result<(), Abort> {
        Ok(())
    }

    fn demand(&self, bytes: usize) -> Abort {
        self.memory.demand(bytes)
    }

    fn check_reply(&self, bytes: usize) -> Result<(), Abort> {
        match bytes > self.max_reply_bytes {
            true => Err(Abort::Rejected(format!("stopped at {} MiB", bytes >> 20))),
            false => Ok(()),
        }
    }
}

impl Setting {
    fn eval(&self, script: &str) -> Result<Reply, Abort> {
        self.eval_with(script, Vec::new())
    }

    fn eval_with(&self, script: &str, arguments: Vec<Bytes>) -> Result<Reply, Abort> {
        let head = ["EVAL", script, "0"].map(|arg| Bytes::copy_from_slice(arg.as_bytes()));
        let args = Vec::from_iter(head.into_iter().chain(arguments));
        let mut changes = Changes::default();
        table::find(&args).unwrap().run(&mut Db::new(self, &self.memory, self, &mut changes), &args)
    }
}

/// The reply or the abort, as text.
fn eval(script: &str) -> String {
    format!("{:?}", Setting::default().eval(script))
}

/// Lists everything that a script can reach or observe.
const FINGERPRINT: &str = "
    local seen, lines = {}, {}
    local function visit(path, value)
      lines[#lines + 1] = path .. '=' .. (type(value) == 'table' and #value or tostring(value))
      if type(value) == 'table' and not seen[value] then
        seen[value] = true
        visit(path .. '^', getmetatable(value))
        for key, item in pairs(value) do visit(path .. '.' .. tostring(key), item) end
      end
    end
    visit('', {_G, getmetatable(''), ('').len, cjson.encode({1 / 3, {}}), math.random(), redis.call('get', 'a'),
      {cjson.encode_sparse_array()}, (pcall(function() return _G.x end)), (pcall(function() return assert(string.x) end))})
    table.sort(lines)
    return table.concat(lines, ' ')";

#[test]
fn a_script_leaves_nothing_for_the_next() {
    let before = eval(FINGERPRINT);
    assert!(before.contains(".pack=function"), "{before}");
    for change in [
        "t.x = 1",
        "t.len = nil t.call = nil t.type = nil t.__index = nil",
        "rawset(t, 'x', 1)",
        "table.insert(t, 1)",
        "table.insert(t, 1, 1)",
        "setmetatable(t, nil)",
        "getmetatable(t).__index.x = 1",
        "select(2, pairs(t)).x = 1",
        "rawget(t, '__index').x = 1",
        "select(2, next(t)).x = 1",
    ] {
        let script = format!(
            "for _, t in ipairs{{_G, _G._G, string, redis, cjson, table, math, bit, struct, cmsgpack, getmetatable('')}} do
               pcall(function() {change} end)
             end"
        );
        assert_eq!(eval(&script), "Ok(Nil)");
        assert_eq!(eval(FINGERPRINT), before, "{change}");
    }
    let settings = "cjson.encode_number_precision(2) cjson.encode_max_depth(1) cjson.encode_sparse_array(true)
        redis.setresp(3) math.randomseed(1) KEYS[1] = 1 setmetatable(ARGV, {}) collectgarbage('stop') error('end')";
    assert!(eval(settings).contains(": end"));
    assert_eq!(eval(FINGERPRINT), before);
}

#[test]
fn random_numbers_follow_the_seed() {
    let draw =
        |seed| Setting { seed, ..Setting::default() }.eval("return math.random(1e9)").unwrap();
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}

#[test]
fn library_calls_stop_at_the_time_limit() {
    let setting = Setting { timeout: Duration::from_millis(20), ..Setting::default() };
    for script in [
        "while true do pcall(function() while true do end end) end",
        "local t = sparse(20) while true do table.remove(t, 1) t[2^20] = 1 end",
        "while true do table.insert({}, -2^21, 1) end",
        "table.sort(sparse(29), function() return false end)",
        "table.foreachi(sparse(29), redis.log)",
        "local t = {} for i = 1, 1e5 do t[i] = '' end while true do table.concat(t) end",
        "string.find(('a'):rep(1e4), '(a-)%1a-a-a-b')",
        "local t = {} for i = 1, 40 do t = {t, t} end pcall(cjson.encode, t)",
        "local t = {} for i = 1, 9 do t[i] = t end pcall(cmsgpack.pack, t)",
    ] {
        let outcome = setting.eval(&format!("{SPARSE} {script}"));
        assert!(matches!(outcome, Err(Abort::TimeLimit(_))), "{script}: {outcome:?}");
    }
}

/// Defines a function that returns a table of length 2^n with few entries.
const SPARSE: &str = "local function sparse(n)
      local t = {}
      for i = 1, 70 do t['k' .. i] = 1 end
      for i = n, 0, -1 do t[2^i] = 1 end
      assert(#t == 2^n)
      return t
    end";

#[test]
fn excessive_input_is_an_error() {
    for (script, part) in [
        ("table.remove(sparse(29), 1)", "out of range"),
        ("table.insert(sparse(29), 1, 1)", "out of range"),
        ("table.concat(sparse(29))", "invalid value"),
        ("('a'):rep(1e5):gsub('', ('%0'):rep(1e5))", "too long"),
        ("local function f() ('a'):gsub('a', f) end f()", "stack overflow"),
        ("cjson.decode(('['):rep(1e5))", "too many nested"),
        ("local t = {} t.t = t cjson.encode(t)", "excessive nesting"),
        ("cmsgpack.unpack(('\\145'):rep(1e5))", "Too many nested"),
        ("cmsgpack.unpack('\\221\\255\\255\\255\\255')", "Missing bytes"),
        ("cmsgpack.unpack(('\\160'):rep(1e4))", "too many return values"),
        ("struct.unpack(('s'):rep(1e4), ('\\0'):rep(1e4))", "too many results"),
        ("local s = ('x'):rep(2^23) pcall(cjson.encode, {s, s, s, s, s})", "memory limit"),
        ("local s = ('x'):rep(2^23) pcall(cmsgpack.pack, s, s, s, s, s)", "memory limit"),
        ("local s = ('x'):rep(2^23) pcall(struct.pack, 'sssss', s, s, s, s, s)", "memory limit"),
    ] {
        let reply = eval(&format!("{SPARSE}; {script}"));
        assert!(reply.contains(part), "{script}: {reply}");
    }
}

#[test]
fn equal_arguments_count_once_towards_the_memory_limit() {
    let count = |arguments| Setting::default().eval_with("return #ARGV", arguments);
    let megabyte = |byte| Bytes::from(vec![byte; 1 << 20]);
    assert!(matches!(count(vec![megabyte(0); 40]), Ok(Reply::Integer(40))));
    let distinct = format!("{:?}", count((0..40).map(megabyte).collect()));
    assert!(distinct.contains("memory limit"), "{distinct}");
}

/// The table of advisories in `docs/reference/security.md` relies on this.
#[test]
fn loaders_environments_and_finalizers_are_out_of_reach() {
    let names =
        "load loadstring loadfile dofile require getfenv setfenv newproxy package io os debug";
    for name in names.split(' ') {
        assert!(eval(&format!("return {name}")).contains("nonexistent global"), "{name}");
    }
}

/// CVE-2025-46817. Only explicit indexes were checked, and the length of a sparse table can be near the largest C int.
#[test]
fn a_default_index_is_checked_like_an_explicit_one() {
    // Lua finds a length by doubling an index from the end of the array part, and then bisecting.
    let (array, end) = ("1, ".repeat(30), 31_u32 << 26);
    let doubled = (0..26).map(|shift| 31 << shift);
    let bisected = std::iter::successors(Some(end / 2), |at| Some((at + end) / 2)).take(32);
    let sparse = String::from_iter(doubled.chain(bisected).map(|at| format!("[{at}] = 1, ")));
    let longest = format!("local t = {{{array}{sparse}}} assert(#t == {end} - 1, #t)");
    for call in [
        "unpack(t)",
        "unpack(t, 0)",
        "unpack(t, -2^24, nil)",
        "unpack({}, -2^31, 1)",
        "unpack({}, 0, 2^31 - 1)",
        "unpack({}, 0/0, 1)",
        "table.insert(t, 1)",
        "table.sort(t, function() error('sorting') end)",
        "table.concat(t)",
        "table.concat({}, '', -2^31, 1)",
    ] {
        let reply = eval(&format!("{longest}; {call}"));
        assert!(reply.contains("out of range"), "{call}: {reply}");
    }
    assert_eq!(eval("return select('#', unpack({1, 2, 3}, -1))"), "Ok(Integer(5))");
}

#[test]
fn calls_with_as_many_arguments_as_lua_allows_do_not_panic() {
    let script = "local t, passed = {}, 0
        for i = 1, 8000 do t[i] = i % 2 == 0 and 'k' or {{'k'}} end
        for n = 7975, 8000 do
          for _, f in ipairs{redis.pcall, cmsgpack.pack} do
            local ok, why = pcall(function() return f(unpack(t, 1, n)) end)
            assert(ok or type(why) == 'string')
            passed = passed + (ok and 1 or 0)
          end
        end
        return passed > 0";
    assert_eq!(eval(script), "Ok(Integer(1))");
}

#[test]
fn a_reply_is_not_built_beyond_the_callers_limit() {
    let setting = Setting { max_reply_bytes: 5 << 19, ..Setting::default() };
    let copies = |count: usize| {
        setting.eval(&format!(
            "local t, v = {{}}, ('x'):rep(2^20) for i = 1, {count} do t[i] = v end return t"
        ))
    };
    assert_eq!(copies(30).unwrap_err().to_string(), "stopped at 3 MiB");
    assert_eq!(copies(2).unwrap().size() >> 20, 2);
}

#[test]
fn the_memory_limit_applies_to_each_run() {
    let setting = Setting { reserved_bytes: 0, ..Setting::default() };
    for number in 0..20 {
        let script = format!("return #('{number:02}'):rep(2^18)");
        assert_eq!(setting.eval(&script).unwrap(), Reply::Integer(1 << 19));
    }
    let large = "return #('x'):rep(5 * 2^20)";
    assert_eq!(eval(large), format!("Ok(Integer({}))", 5 << 20));
    assert!(setting.eval(large).unwrap_err().to_string().contains("bytes of memory"));
}

#[test]
fn the_memory_limit_stops_a_script_halfway_through_a_result() {
    let mut setting = Setting { reserved_bytes: 0, ..Setting::default() };
    for number in 0..60 {
        let item = format!("{number}{}", "x".repeat(100_000));
        setting.memory.execute(&["RPUSH".into(), "list".into(), item.into()]);
    }
    for script in [
        "redis.call('lrange', 'list', 0, -1)",
        "pcall(redis.call, 'lrange', 'list', 0, -1) return 'survived'",
        "xpcall(function() redis.pcall('lrange', 'list', 0, -1) end, tostring) return 'survived'",
        // Each of these arrays holds empty tables.
        "pcall(cmsgpack.unpack, '\\221\\0\\2\\0\\0' .. ('\\144'):rep(2^17)) return 'survived'",
        "pcall(cmsgpack.unpack, '\\221\\0\\8\\0\\0' .. ('\\144'):rep(2^19)) return 'survived'",
    ] {
        let outcome = setting.eval(script).map_err(|abort| abort.to_string());
        assert!(
            outcome.as_ref().is_err_and(|it| it.contains("bytes of memory")),
            "{script}: {outcome:?}"
        );
        let fits = setting.eval("return #redis.call('lrange', 'list', 0, 9)");
        assert_eq!(fits.unwrap(), Reply::Integer(10));
    }
}

#[test]
fn messagepack_follows_tables_to_its_limits() {
    let depth =
        "local function depth(t) return type(t) == 'table' and 1 + depth(t[1] or t.k) or 0 end";
    for (script, expected) in [
        ("local t = {} t[1] = t return depth(cmsgpack.unpack(cmsgpack.pack(t)))", 16),
        ("local t = {} t.k = t return depth(cmsgpack.unpack(cmsgpack.pack(t)))", 16),
        ("return depth(cmsgpack.unpack(('\\129\\161k'):rep(200) .. '\\1'))", 200),
        // The deepest value is created on top of the most values.
        (
            "return select('#', cmsgpack.unpack(('\\1'):rep(7499) .. ('\\129\\161k'):rep(200) .. '\\1'))",
            7500,
        ),
    ] {
        assert_eq!(
            eval(&format!("{depth} {script}")),
            format!("Ok(Integer({expected}))"),
            "{script}"
        );
    }
    assert!(eval("cmsgpack.unpack(('\\129\\161k'):rep(201) .. '\\1')").contains("Too many nested"));
    for key in ["\\192", "\\202\\127\\192\\0\\0"] {
        assert!(eval(&format!("cmsgpack.unpack('\\129{key}\\1')")).contains("nil or NaN"));
    }
}

#[test]
fn arguments_are_read_without_their_metatables() {
    let script = "local trap = function() error('called') end
        local meta = {__index = trap, __len = trap, __tostring = trap, __call = trap}
        assert(cmsgpack.pack(setmetatable({1, 2}, meta)) == '\\146\\1\\2')
        assert(cmsgpack.pack(setmetatable({[2] = 1}, meta)) == '\\129\\2\\1')
        assert(cmsgpack.pack(redis, trap, cjson.null) == '\\144\\192\\192')
        return redis.pcall('get', setmetatable({}, meta))";
    assert!(eval(script).contains("must be strings or integers"), "{}", eval(script));
}

#[test]
fn a_panic_in_a_function_reaches_the_caller_although_the_script_catches_errors() {
    let (lua, mut calls) = (mlua::Lua::new(), 0);
    let function = super::stack::function::<0>(&lua).unwrap();
    let run = || lua.load("local f = ... pcall(f) pcall(f)").call::<()>(&function);
    let serve = std::panic::AssertUnwindSafe(|| {
        let mut handler = |_, _: super::stack::Arguments<'_>, _: &mut _| {
            calls += 1;
            panic!("a bug")
        };
        super::stack::serve(&mut handler, run)
    });
    let panic = std::panic::catch_unwind(serve).unwrap_err();
    assert_eq!((panic.downcast_ref(), calls), (Some(&"a bug"), 1));
    assert!(function.call::<()>(()).unwrap_err().to_string().contains("no script is running"));
}
