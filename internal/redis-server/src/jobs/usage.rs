//! Classifies Redis jobs for [`rdb_diagnostics::usage`].
//!
//! A job reports only the highest of its commands' needs. That is exact for a command, a script or a transaction. The
//! commands of a merged pipeline are told apart by name, and a script among them is taken to need what the pipeline does.

use super::job::{Done, Job, is_blocking};
use rdb_diagnostics::usage::Kind;
use rdb_redis::changes::Needs;
use rdb_redis::command::{Command, Handler};
use rdb_redis::parse::Args;

/// The commands of a job, reduced to what their kinds depend on.
pub(super) struct Shape {
    /// Each command, with the most that it can need.
    commands: Vec<(&'static Command, Needs)>,
    is_pipeline: bool,
    has_watch: bool,
}

impl Shape {
    pub(super) fn of(job: &Job) -> Shape {
        let uses_keys = |command: &Command| {
            matches!(command.handler, Handler::Data(_) | Handler::Whole(_))
                && !command.name.ends_with("publish")
        };
        // The turns of a blocked client repeat a command that has been counted.
        let commands = job.commands.iter().filter(|(it, _)| job.waiter == 0 && uses_keys(it));
        let commands: Vec<_> = commands.map(|(it, args)| (*it, most_needs(it, args))).collect();
        Shape { is_pipeline: job.is_optional, has_watch: !job.watched.is_empty(), commands }
    }

    /// One kind for each command of a pipeline, and at most one for any other job.
    pub(super) fn kinds(&self, done: &Done) -> impl Iterator<Item = Kind> {
        let needs = if done.blocked.is_some() { Needs::Strong } else { done.needs };
        let has_written = done.has_written;
        let whole = match needs {
            _ if self.is_pipeline || (self.commands.len() < 2 && !self.has_watch) => None,
            Needs::Strong => Some(Kind::Queue),
            Needs::Increments | Needs::Atomics => Some(Kind::Transaction),
            _ if self.has_watch => Some(Kind::Transaction),
            _ if self.commands.iter().any(|(command, _)| command.writes) => Some(Kind::Multi),
            _ => Some(Kind::Read),
        };
        let each = self.commands.iter().filter(move |_| whole.is_none());
        whole.into_iter().chain(each.map(move |(command, most)| {
            kind_of(command, if self.is_pipeline { needs.min(*most) } else { needs }, has_written)
        }))
    }
}

fn kind_of(command: &Command, needs: Needs, has_written: bool) -> Kind {
    match needs {
        Needs::Strong => Kind::Queue,
        _ if !command.writes => Kind::Read,
        Needs::Nothing if command.is_script() && !has_written => Kind::Read,
        Needs::Nothing if command.name == "sort" || command.name.starts_with("geo") => Kind::Read,
        _ if command.is_script() => Kind::Script,
        Needs::Atomics => Kind::ReadModifyWrite,
        Needs::Increments => Kind::Increment,
        _ if command.name.starts_with(['h', 'z'])
            || matches!(command.name, "geoadd" | "sadd" | "srem" | "pfadd" | "pfmerge") =>
        {
            Kind::ElementWrite
        }
        _ => Kind::Write,
    }
}

fn most_needs(command: &Command, args: &Args) -> Needs {
    let has_option = |options: &[&str]| {
        let mut words = args.iter().skip(2);
        words.any(|word| options.iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes())))
    };
    match command.name {
        _ if !command.writes => Needs::Nothing,
        name if command.is_script()
            || is_blocking(command)
            || name.starts_with(['l', 'x'])
            || name.contains("push")
            || name.contains("pop") =>
        {
            Needs::Strong
        }
        name if name.contains("incr") || name.starts_with("decr") => Needs::Increments,
        "pfadd" | "pfmerge" => Needs::Merging,
        "setex" | "psetex" => Needs::Nothing,
        "set" if args.len() == 3 || !has_option(&["nx", "xx", "ifeq", "get", "keepttl"]) => {
            Needs::Nothing
        }
        "hset" | "hmset" | "hdel" | "sadd" | "srem" | "zrem" | "mset" | "del" | "unlink" => {
            Needs::Merging
        }
        "msetex" if !has_option(&["nx", "xx", "keepttl"]) => Needs::Merging,
        "sort" if has_option(&["store"]) => Needs::Strong,
        "sort" | "georadius" | "georadiusbymember" if !has_option(&["store", "storedist"]) => {
            Needs::Nothing
        }
        "geoadd" | "zadd" | "expire" | "pexpire" | "expireat" | "pexpireat" | "persist"
            if !has_option(&["nx", "xx", "gt", "lt", "incr"]) =>
        {
            Needs::Merging
        }
        _ => Needs::Atomics,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn job(commands: &[&str]) -> Job {
        let words = |line: &&str| -> Args {
            line.split(' ').map(|it| Bytes::from(it.to_owned())).collect()
        };
        Job::parse(commands.iter().map(words).collect()).unwrap()
    }

    fn kinds(job: &Job, needs: Needs) -> Vec<Kind> {
        Shape::of(job).kinds(&Done { needs, ..Done::default() }).collect()
    }

    #[test]
    fn a_command_or_transaction_counts_once_by_what_it_needed() {
        let cases: [(&[&str], Needs, Kind); 11] = [
            (&["HGET h f"], Needs::Nothing, Kind::Read),
            (&["MSET a 1 b 2"], Needs::Nothing, Kind::Write),
            (&["SADD s a"], Needs::Merging, Kind::ElementWrite),
            (&["HINCRBY h f 1"], Needs::Increments, Kind::Increment),
            (&["SET k v NX"], Needs::Atomics, Kind::ReadModifyWrite),
            (&["EVAL source 0"], Needs::Atomics, Kind::Script),
            (&["EVAL source 0"], Needs::Strong, Kind::Queue),
            (&["GET a", "GET b"], Needs::Nothing, Kind::Read),
            (&["SET a 1", "SADD s a"], Needs::Merging, Kind::Multi),
            (&["SET a 1", "INCR n"], Needs::Increments, Kind::Transaction),
            (&["SET a 1", "LPOP q"], Needs::Strong, Kind::Queue),
        ];
        for (commands, needs, kind) in cases {
            assert_eq!(kinds(&job(commands), needs), [kind], "{commands:?}");
        }
        let watched = Job { watched: [("k".into(), None)].into(), ..job(&["SET k v"]) };
        assert_eq!(kinds(&watched, Needs::Nothing), [Kind::Transaction]);
        assert!(kinds(&Job { waiter: 1, ..job(&["BLPOP q 0"]) }, Needs::Strong).is_empty());
        assert!(kinds(&job(&["PING"]), Needs::Nothing).is_empty());
    }

    #[test]
    fn the_commands_of_a_pipeline_count_separately() {
        let commands = ["HGET h f", "ZADD z 1 a", "ZADD z NX 1 a", "ZINCRBY z 1 a", "RPUSH q a"];
        let pipeline = Job { is_optional: true, ..job(&commands) };
        assert_eq!(
            kinds(&pipeline, Needs::Strong),
            [Kind::Read, Kind::ElementWrite, Kind::ReadModifyWrite, Kind::Increment, Kind::Queue]
        );
        let commands = ["SET k nx", "SET k v EX 1", "SET k v NX", "DECR n", "GET k"];
        assert_eq!(
            kinds(&Job { is_optional: true, ..job(&commands) }, Needs::Atomics),
            [Kind::Write, Kind::Write, Kind::ReadModifyWrite, Kind::Increment, Kind::Read]
        );
    }
}
