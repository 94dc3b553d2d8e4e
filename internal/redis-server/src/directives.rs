//! The directives of `redis.conf`, for a store's start and for `CONFIG`.
//!
//! Invariant: a directive that protects something is mapped or refused, and is never needless.

mod table;

use rdb_proto::raft::SetQuota;
use rdb_types::keyspace::Classes;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The longest `resp.script_timeout`.
pub const MAX_SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The highest `slowlog.max_len`.
pub const MAX_SLOW_REQUESTS: u64 = 100_000;
/// FlareDB's name for the policy is `none`.
pub const NO_EVICTION: &str = "noeviction";

/// What FlareDB does with a directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// It takes effect.
    Mapped,
    /// It is accepted and has no effect. `CONFIG GET` shows this value until another is set.
    Needless(Value),
    /// Only the harmless values are accepted.
    Refused {
        /// The first is what `CONFIG GET` shows.
        harmless: &'static [&'static str],
        /// What to do instead.
        remedy: &'static str,
    },
}

/// The type of a needless directive, with its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// `yes` or `no`.
    Switch(bool),
    /// A number, a percentage or a size.
    Number(i64),
    /// Any one word.
    Text(&'static str),
    /// One of these words.
    Choice(&'static str, &'static [&'static str]),
    /// Several numbers, or these words.
    List(&'static str, &'static [&'static str]),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Value::Switch(is_on) => f.write_str(if is_on { "yes" } else { "no" }),
            Value::Number(number) => number.fmt(f),
            Value::Text(text) | Value::Choice(text, _) | Value::List(text, _) => f.write_str(text),
        }
    }
}

/// Every directive.
pub fn all() -> impl Iterator<Item = (&'static str, Treatment)> {
    let mapped = table::MAPPED.iter().map(|&name| (name, Treatment::Mapped));
    let refused = table::REFUSED.iter();
    let refused =
        refused.map(|&(name, harmless, remedy)| (name, Treatment::Refused { harmless, remedy }));
    let needless = table::NEEDLESS.iter().copied();
    mapped.chain(refused).chain(needless.map(|(name, value)| (name, Treatment::Needless(value))))
}

/// Finds a directive by its name, in any case.
pub fn find(name: &str) -> Option<(&'static str, Treatment)> {
    all().find(|(it, _)| it.eq_ignore_ascii_case(name))
}

/// Checks the number of a directive's values, and the values of one that is not mapped.
///
/// A directive without effect is checked too, because a misplaced word among its values may be a file or a password.
pub fn check(name: &str, treatment: Treatment, values: &[&str]) -> Result<(), String> {
    let is_among =
        |words: &[&str], word: &str| words.iter().any(|it| it.eq_ignore_ascii_case(word));
    let is_number =
        |word: &str| word.trim_end_matches('%').parse::<f64>().is_ok() || size(word).is_ok();
    let expect = |is_valid: bool, what: &str| match is_valid {
        true => Ok(()),
        false => Err(format!("argument(s) must be {what}")),
    };
    let choose = |choices: &[&str], word| {
        expect(is_among(choices, word), &format!("one of these: {}", choices.join(" ")))
    };
    match (treatment, values) {
        (Treatment::Refused { harmless, remedy }, _) => {
            match harmless.iter().any(|it| it.eq_ignore_ascii_case(&values.join(" "))) {
                true => Ok(()),
                false => Err(format!("FlareDB does not support this: {remedy}")),
            }
        }
        (Treatment::Needless(Value::List(_, keywords)), _) => {
            let mut words = values.iter().flat_map(|it| it.split_whitespace());
            let expected = format!("numbers, or among these: {}", keywords.join(" "));
            let expected = if keywords.is_empty() { "numbers" } else { &expected };
            expect(words.all(|it| is_number(it) || is_among(keywords, it)), expected)
        }
        // Only the last `bind` is resolved, so the others could hide a file, or a line that has been joined to them.
        _ if matches!(name, "bind" | "rdma-bind") => {
            let is_misplaced = |word: &&str| {
                word.ends_with(".conf")
                    || is_among(&["aclfile", "include", "requirepass", "user"], word)
            };
            expect(!values.iter().any(is_misplaced), "addresses")
        }
        _ if name == "save" => values.join(" ").parse::<SaveRules>().map(drop),
        _ if name == "user" => Ok(()),
        (_, [] | [_, _, ..]) => Err("it takes one value".to_owned()),
        (_, [word]) if name == "supervised" => choose(&["no", "auto", "systemd", "upstart"], word),
        (Treatment::Needless(Value::Choice(_, choices)), [word]) => choose(choices, word),
        (Treatment::Needless(Value::Switch(_)), [word]) => switch(word).map(drop),
        (Treatment::Needless(Value::Number(_)), [word]) => expect(is_number(word), "a number"),
        (_, [_]) => Ok(()),
    }
}

/// The value of a mapped directive that can change while the store runs.
#[derive(Clone, Debug, PartialEq)]
pub enum Setting {
    /// `timeout`.
    IdleTimeout(Duration),
    /// `maxclients`.
    MaxClients(u64),
    /// `protected-mode`.
    ProtectedMode(bool),
    /// `slowlog-log-slower-than`. Zero records nothing.
    SlowThreshold(Duration),
    /// `slowlog-max-len`.
    SlowRequests(u64),
    /// `lua-time-limit`. Zero is no limit, which FlareDB lacks.
    ScriptTimeout(Duration),
    /// `latency-monitor-threshold`.
    LatencyThreshold(Duration),
    /// `loglevel`, as FlareDB's level.
    LogLevel(&'static str),
    /// `proto-max-bulk-len`.
    MaxValue(u64),
    /// `maxmemory`, which belongs to a database.
    MaxMemory(u64),
    /// `maxmemory-policy`, likewise, as FlareDB's name.
    Policy(String),
    /// `notify-keyspace-events`, likewise.
    Events(Classes),
    /// `save`.
    Save(SaveRules),
}

/// When a store writes its RDB file by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SaveRules(pub Vec<SaveRule>);

/// A save is due once both of these have been reached since the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SaveRule {
    /// The time.
    pub after: Duration,
    /// The number of writes.
    pub writes: u64,
}

impl SaveRules {
    /// The rules of Redis without a `save` directive.
    pub const DEFAULT: &str = "3600 1 300 100 60 10000";
}

impl std::str::FromStr for SaveRules {
    type Err = String;

    fn from_str(text: &str) -> Result<SaveRules, String> {
        let numbers = text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>();
        match numbers.as_ref().map(|it| it.as_chunks()) {
            Ok((pairs, [])) if pairs.iter().all(|[seconds, _]| *seconds > 0) => {
                let rule = |&[seconds, writes]: &[u64; 2]| SaveRule {
                    after: Duration::from_secs(seconds),
                    writes,
                };
                Ok(SaveRules(pairs.iter().map(rule).collect()))
            }
            _ => Err("argument(s) must be numbers: pairs of seconds and writes".to_owned()),
        }
    }
}

impl fmt::Display for SaveRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = self.0.iter().map(|it| format!("{} {}", it.after.as_secs(), it.writes));
        f.write_str(&Vec::from_iter(rules).join(" "))
    }
}

/// Parses a size with the units of Redis, where `k` is 1,000 and `kb` 1,024.
fn size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let units = [("", 1), ("b", 1), ("k", 1_000), ("m", 1_000_000), ("g", 1_000_000_000)];
    let mut units = units.into_iter().chain([("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)]);
    let unit = units.find(|it| it.0.eq_ignore_ascii_case(&text[digits.len()..]));
    let bytes = unit.and_then(|(_, unit)| digits.parse::<u64>().ok()?.checked_mul(unit));
    bytes.ok_or_else(|| "argument must be a memory value".to_owned())
}

/// Parses an integer within a range.
pub fn number(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let number: i128 = text.parse().map_err(|_| "argument couldn't be parsed into an integer")?;
    u64::try_from(number).ok().filter(|it| range.contains(it)).ok_or_else(|| {
        format!("argument must be between {} and {} inclusive", range.start(), range.end())
    })
}

/// Parses `yes` or `no`.
pub fn switch(text: &str) -> Result<bool, String> {
    match &*text.to_ascii_lowercase() {
        word @ ("yes" | "no") => Ok(word == "yes"),
        _ => Err("argument must be 'yes' or 'no'".to_owned()),
    }
}

impl Setting {
    /// Returns `None` for a directive that takes effect only at the start. The name is that of the table.
    pub fn parse(name: &str, text: &str) -> Result<Option<Setting>, String> {
        let any = || number(text, 0..=i32::MAX as u64);
        Ok(Some(match name {
            "timeout" => Setting::IdleTimeout(Duration::from_secs(any()?)),
            "maxclients" => Setting::MaxClients(number(text, 1..=1_000_000)?),
            "protected-mode" => Setting::ProtectedMode(switch(text)?),
            "slowlog-log-slower-than" | "commandlog-execution-slower-than" => {
                let is_off = text.parse::<i64>().is_ok_and(|it| it < 0);
                // The shortest threshold stands for 0, which records every command.
                let threshold = || any().map(|it| Duration::from_nanos((1000 * it).max(1)));
                Setting::SlowThreshold(if is_off { Duration::ZERO } else { threshold()? })
            }
            "slowlog-max-len" | "commandlog-slow-execution-max-len" => {
                Setting::SlowRequests(number(text, 0..=u64::MAX)?.min(MAX_SLOW_REQUESTS))
            }
            "lua-time-limit" | "busy-reply-threshold" => {
                Setting::ScriptTimeout(Duration::from_millis(any()?))
            }
            "latency-monitor-threshold" => Setting::LatencyThreshold(Duration::from_millis(any()?)),
            "loglevel" => Setting::LogLevel(match &*text.to_ascii_lowercase() {
                "debug" => "debug",
                "verbose" | "notice" => "info",
                "warning" => "warn",
                "nothing" => "off",
                _ => return Err("argument(s) must be one of the following: debug, verbose, notice, warning, nothing".to_owned()),
            }),
            "proto-max-bulk-len" => match size(text)? {
                0..0x10_0000 => return Err("argument must be at least 1mb".to_owned()),
                bytes => Setting::MaxValue(bytes),
            },
            "maxmemory" => Setting::MaxMemory(size(text)?),
            "maxmemory-policy" if text.eq_ignore_ascii_case(NO_EVICTION) => Setting::Policy("none".into()),
            "maxmemory-policy" => match SetQuota::default().with_policy(text) {
                Some(_) if !text.eq_ignore_ascii_case("none") => Setting::Policy(text.to_ascii_lowercase()),
                _ => {
                    let names = rdb_proto::EVICTION_POLICIES[1..].join(", ");
                    return Err(format!("argument(s) must be one of the following: {names}, {NO_EVICTION}"));
                }
            },
            "notify-keyspace-events" => Setting::Events(text.parse::<Classes>()?),
            "save" => Setting::Save(text.parse()?),
            _ => return Ok(None),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directive_has_one_row() {
        let names = std::collections::BTreeSet::from_iter(all().map(|it| it.0));
        assert_eq!(names.len(), all().count());
        assert!(names.iter().all(|it| !it.is_empty() && !it.contains(' ')), "{names:?}");
    }

    #[test]
    fn each_needless_directive_accepts_its_default() {
        for &(name, value) in table::NEEDLESS {
            let checked = check(name, Treatment::Needless(value), &[&value.to_string()]);
            assert_eq!(checked, Ok(()), "{name}");
        }
    }
}
