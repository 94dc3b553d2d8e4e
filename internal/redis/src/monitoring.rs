//! What a transaction reports to `INFO`, `MONITOR` and `CLIENT TRACKING`.

use crate::changes::Read;
use crate::collection::Collection;
use crate::command::{Command, Handler};
use crate::db::Db;
use crate::reply::Abort;
use bytes::Bytes;
use std::collections::BTreeMap;

/// `MONITOR` shortens a longer argument, and a longer command.
const MAX_ARGUMENT_BYTES: usize = 1 << 10;
const MAX_LINE_BYTES: usize = 8 << 10;
/// Further calls of a transaction's scripts are not shown. They travel with its result.
const MAX_CALL_BYTES: usize = 32 << 10;

/// The lookups of a transaction, and the commands that its scripts have called.
#[derive(Debug, Default)]
pub struct Activity {
    /// The keys that reading commands have found.
    pub hits: u64,
    /// The keys that they have not.
    pub misses: u64,
    /// Each command as [`describe`] gives it, if the transaction is monitored.
    pub script_calls: Vec<String>,
    /// The keys of the reading commands, if the transaction is tracked.
    pub tracked: BTreeMap<Bytes, Seen>,
}

/// The state in which a client may have cached a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// 0 for a missing key. If the value is not determined by its version, this differs from every version.
    pub version: u64,
    /// The next expiry of the key or one of its fields, or 0.
    pub expires_at_ms: u64,
}

/// Quotes a command's arguments as `MONITOR` shows them, on one line of ASCII, without credentials.
pub fn describe(command: &Command, args: &[Bytes]) -> String {
    let public = match command.name {
        "auth" => 1,
        "hello" if args.get(1).is_some_and(|it| it.len() == 1) => 2,
        "hello" => 1,
        _ => args.len(),
    };
    let mut line = String::new();
    for (at, arg) in args.iter().enumerate() {
        if line.len() > MAX_LINE_BYTES {
            return line + &format!("\"... ({} more arguments)\"", args.len() - at);
        }
        let arg: &[u8] = if at < public { arg } else { b"(redacted)" };
        line.push('"');
        for byte in arg.iter().take(MAX_ARGUMENT_BYTES) {
            match byte {
                b'\'' => line.push('\''),
                7 => line.push_str("\\a"),
                8 => line.push_str("\\b"),
                _ => line.extend(byte.escape_ascii().map(char::from)),
            }
        }
        if arg.len() > MAX_ARGUMENT_BYTES {
            line += &format!("... ({} more bytes)", arg.len() - MAX_ARGUMENT_BYTES);
        }
        line.push_str("\" ");
    }
    line.pop();
    line
}

impl Db<'_> {
    /// Counts the hits and misses of a command that has just run.
    pub(crate) fn count_lookups(
        &mut self,
        command: &Command,
        args: &[Bytes],
        is_nil: bool,
    ) -> Result<(), Abort> {
        if matches!(command.name, "getdel" | "getex" | "getset") {
            self.count_lookup(!is_nil);
        }
        if command.writes || command.is_script() || !matches!(command.handler, Handler::Data(_)) {
            return Ok(());
        }
        for key in command.keys_of(args).iter() {
            let was_found = |read: &Read| !matches!(read, Read::Version(0) | Read::Exists(false));
            let written = self.changes.writes.get(key).map(Option::is_some);
            if let Some(is_hit) = written.or_else(|| self.changes.reads.get(key).map(was_found)) {
                self.count_lookup(is_hit);
                self.track(key)?;
            }
        }
        Ok(())
    }

    fn track(&mut self, key: &Bytes) -> Result<(), Abort> {
        if !self.is_tracked {
            return Ok(());
        }
        // An uncommitted value may never appear as a change, so it is treated as expired.
        let is_written = self.changes.writes.contains_key(key);
        let seen = if is_written {
            Seen { version: u64::MAX, expires_at_ms: 1 }
        } else {
            self.stored_state(key)?
        };
        self.activity.tracked.insert(key.clone(), seen);
        Ok(())
    }

    fn stored_state(&mut self, key: &Bytes) -> Result<Seen, Abort> {
        let Some(record) = self.storage.get(key)? else { return Ok(Seen::default()) };
        let mut seen = Seen { version: record.change_tag(), expires_at_ms: record.expires_at_ms };
        if record.deadlines().count > 0
            && let Some(hash) = self.read(key)?
            && let Some(at_ms) = self.next_deadline(&Collection::of(key, hash)?)?
            && !(1..at_ms).contains(&seen.expires_at_ms)
        {
            seen.expires_at_ms = at_ms;
        }
        Ok(seen)
    }

    fn count_lookup(&mut self, is_hit: bool) {
        self.activity.hits += u64::from(is_hit);
        self.activity.misses += u64::from(!is_hit);
    }

    pub(crate) fn note_script_call(&mut self, command: &Command, args: &[Bytes]) {
        if let Some(bytes) = self.monitored_bytes.as_mut().filter(|it| **it < MAX_CALL_BYTES) {
            let line = describe(command, args);
            *bytes += line.len() + size_of::<String>();
            self.activity.script_calls.push(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(line: &str) -> String {
        let args = Vec::from_iter(line.split(' ').map(|it| Bytes::from(it.to_owned())));
        describe(crate::table::find(&args).unwrap(), &args)
    }

    #[test]
    fn a_description_is_one_bounded_line_without_credentials() {
        assert_eq!(described("SET k a\"'\\\r\n\0é"), r#""SET" "k" "a\"'\\\r\n\x00\xc3\xa9""#);
        for login in ["AUTH secret", "auth u secret", "HELLO 3 AUTH u secret", "HELLO secret"] {
            assert!(!described(login).contains("secret"), "{login}");
        }
        assert!(described(&format!("GET {}", "k".repeat(1030))).ends_with("k... (6 more bytes)\""));
        assert!(described(&format!("DEL{}", " key".repeat(100_000))).len() < MAX_LINE_BYTES + 100);
    }
}
