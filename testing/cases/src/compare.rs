//! Sends the same random commands to FlareDB and to Valkey, and compares the replies and the keys' contents.
//!
//! A sequence starts on an empty database, in RESP2 or RESP3. Most of its commands come from one file. The others put
//! other types under the same keys. Each is sent alone, in `MULTI`, or through `redis.pcall`. At the end, every key is
//! read with its file's `contents`. A sequence that fails is shortened before it is shown.
//!
//! `SEEDS=N` runs N sequences. `CASES=lists,keys` uses only those files.

use crate::cases::{Cases, FILES};
use crate::frame::{self, Frame, Normalize, exact};
use crate::{Args, Command, draw, template};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const STEPS: usize = 40;
const MAX_FAILURES: usize = 12;
const PCALL: &str = "return redis.pcall(unpack(ARGV))";

/// A server under comparison.
pub trait Target {
    /// Sends a pipeline, and returns one reply for each command.
    fn send(&mut self, commands: &[&Args]) -> Vec<Frame>;
}

/// The size and scope of a run.
pub struct Plan {
    /// The number of sequences.
    pub sequences: u64,
    /// Whether the target has `WATCH` and `DISCARD`.
    pub has_session: bool,
    /// Whether the target is an eventual namespace, which has no writes of lists and streams, and no pops.
    pub is_eventual: bool,
}

/// One pipeline.
type Step = Vec<Command>;

/// The name of a command, and how its replies differ.
type Difference = (String, String);

fn literal(words: &[&str]) -> Command {
    Command { args: words.iter().map(|word| word.as_bytes().to_vec()).collect(), normalize: exact }
}

fn show(args: &Args) -> String {
    let words = args.iter().map(|arg| match arg.is_empty() || arg.contains(&b' ') {
        true => format!("\"{}\"", arg.escape_ascii()),
        false => arg.escape_ascii().to_string(),
    });
    Vec::from_iter(words).join(" ").replace(&format!("EVAL \"{PCALL}\" 0"), "pcall")
}

/// Covers the files other than those of lists and streams.
fn needs_strong(command: &Command) -> bool {
    let name = String::from_utf8_lossy(&command.args[0]);
    (name == "SORT" && command.args.contains(&b"STORE".to_vec()))
        || name.contains("POP")
        || matches!(&*name, "RPUSH" | "LTRIM" | "XADD" | "XTRIM")
}

fn through_script(command: Command) -> Command {
    match command.args[0].starts_with(b"EVAL") {
        true => command,
        false => Command {
            args: [literal(&["EVAL", PCALL, "0"]).args, command.args].concat(),
            ..command
        },
    }
}

fn step(rng: &mut StdRng, focus: &Cases, files: &[&Cases], plan: &Plan) -> Step {
    let next = |rng: &mut StdRng| {
        let file = if rng.random_ratio(5, 6) { focus } else { files.choose(rng).unwrap() };
        loop {
            let drawn = draw(rng, file, &[]);
            if !plan.is_eventual || !drawn.0.iter().any(needs_strong) {
                break drawn;
            }
        }
    };
    let session = |rng: &mut StdRng, text: &str| {
        let commands = template::expand(rng, text, &[]).into_iter();
        Vec::from_iter(commands.map(|args| Command { args, normalize: exact }))
    };
    match (next(rng), rng.random_range(0..4)) {
        ((first, true), 0 | 1) => first,
        ((first, _), 0 | 2) => first.into_iter().map(through_script).collect(),
        ((first, _), _) => {
            let (start, end) = match plan.has_session {
                true => (
                    "[WATCH $key [$key] ; {SET $key $value|DEL $key|GET $key|UNWATCH} ;] MULTI",
                    "{EXEC|EXEC|EXEC|DISCARD} [; [{EXEC|DISCARD}]]",
                ),
                false => ("MULTI", "EXEC"),
            };
            // In an eventual namespace, deleting a missing key is a write that `WATCH` notices.
            let start =
                if plan.is_eventual { start.replace("DEL $key|", "") } else { start.to_owned() };
            let more = Vec::from_iter((0..rng.random_range(0..4)).flat_map(|_| next(rng).0));
            [session(rng, &start), first, more, session(rng, end)].concat()
        }
    }
}

/// Normalizes each reply, and each element of the reply of `EXEC`.
fn normalize(step: &[Command], replies: Vec<Frame>) -> Vec<Frame> {
    let apply = |command: &Command, reply: Frame| match reply.error() {
        // A script words these differently in each version of Valkey.
        Some(text) if command.args[0] == b"EVAL" && is_usage_error(text) => Frame::text("usage"),
        _ if command.args[0] == b"EVAL" => (command.normalize)(without_overflow(reply)),
        _ => (command.normalize)(reply),
    };
    let mut queued = Vec::new();
    let replies =
        step.iter().zip(replies).map(|(command, reply)| match (&*command.args[0], reply) {
            (_, reply) if reply == Frame::Line(b'+', "QUEUED".to_owned()) => {
                queued.push(command);
                reply
            }
            (b"EXEC", Frame::List(kind, items)) if items.len() == queued.len() => {
                Frame::List(kind, queued.drain(..).zip(items).map(|(a, b)| apply(a, b)).collect())
            }
            (_, reply) => apply(command, reply),
        });
    replies.collect()
}

/// Lua rounds the largest integers up to 2^63. What Valkey makes of that depends on the processor.
fn without_overflow(reply: Frame) -> Frame {
    match reply {
        Frame::Line(b':', text) if text == i64::MIN.to_string() => {
            Frame::Line(b':', i64::MAX.to_string())
        }
        other => other.map(without_overflow),
    }
}

fn is_usage_error(text: &str) -> bool {
    let text = text.to_lowercase();
    ["wrong number of arg", "unknown command", "unknown subcommand"]
        .iter()
        .any(|it| text.contains(it))
}

struct Pair<'a> {
    ours: &'a mut dyn Target,
    valkey: &'a mut dyn Target,
}

impl Pair<'_> {
    /// Returns the replies if they are equal.
    fn send(&mut self, step: &[Command]) -> Result<Vec<Frame>, Difference> {
        let commands = Vec::from_iter(step.iter().map(|command| &command.args));
        let theirs = self.valkey.send(&commands);
        // Valkey checks a subcommand when it is queued, and FlareDB when it runs.
        let is_bad_subcommand = |reply: &Frame| {
            reply.error().is_some_and(|it| it.contains("unknown subcommand") || it.contains('|'))
        };
        if let Some(multi) = commands.iter().position(|args| args[0] == b"MULTI")
            && let Some(bad) = theirs.iter().position(is_bad_subcommand)
            && theirs[bad + 1..].iter().all(|reply| reply.items().is_empty())
        {
            let (start, end) = (literal(&["MULTI"]), literal(&["DISCARD"]));
            self.ours.send(&commands[..multi]);
            if multi > 0 {
                self.ours.send(&[&start.args, &end.args]);
            }
            return self.send(&step[bad..=bad]);
        }
        let (ours, theirs) = (normalize(step, self.ours.send(&commands)), normalize(step, theirs));
        let Some(at) = (0..step.len()).find(|&at| ours[at] != theirs[at]) else {
            return Ok(ours);
        };
        let (mut args, mut ours, mut theirs) = (commands[at], &ours[at], &theirs[at]);
        let count = theirs.items().len();
        if args[0] == b"EXEC"
            && ours.items().len() == count
            && let Some(item) = (0..count).find(|&item| ours.items()[item] != theirs.items()[item])
        {
            args = commands[at - count + item];
            (ours, theirs) = (&ours.items()[item], &theirs.items()[item]);
        }
        let name = &args[if args.get(1).is_some_and(|it| it == PCALL.as_bytes()) { 3 } else { 0 }];
        let text = format!("{}\n  ours:   {ours}\n  Valkey: {theirs}", show(args));
        Err((name.escape_ascii().to_string(), text))
    }

    fn run(&mut self, protocol: &str, steps: &[Step]) -> Result<(), Difference> {
        let hello = Command { normalize: |_| Frame::text(""), ..literal(&["HELLO", protocol]) };
        self.send(&[hello, literal(&["FLUSHDB"])])?;
        steps.iter().try_for_each(|step| self.send(step).map(drop))?;
        let keys = Command { normalize: frame::unordered, ..literal(&["KEYS", "*"]) };
        for key in self.send(&[keys])?[0].items() {
            let on_key = |(normalize, text): &(Normalize, &str)| {
                let word =
                    |it: &str| if it == "$key" { key.bytes() } else { it.as_bytes() }.to_vec();
                Command { args: text.split(' ').map(word).collect(), normalize: *normalize }
            };
            let common = [(exact as Normalize, "TYPE $key"), (frame::deadline, "PEXPIRETIME $key")];
            let kind = self.send(&common.each_ref().map(on_key))?.remove(0);
            let files = FILES.iter().filter(|file| file.kind.as_bytes() == kind.bytes());
            self.send(&Vec::from_iter(files.flat_map(|file| file.contents).map(on_key)))?;
        }
        Ok(())
    }

    /// Removes the steps that the failure does not need.
    fn shrink(&mut self, protocol: &str, steps: &mut Vec<Step>, difference: &mut Difference) {
        for at in (0..steps.len()).rev() {
            let removed = steps.remove(at);
            match self.run(protocol, steps) {
                Err(smaller) => *difference = smaller,
                Ok(()) => steps.insert(at, removed),
            }
        }
    }
}

/// Panics with the sequences in which the two differ.
pub fn compare(ours: &mut dyn Target, valkey: &mut dyn Target, plan: Plan) {
    let chosen = std::env::var("CASES").ok();
    let is_chosen = |name| chosen.as_ref().is_none_or(|it| it.split(',').any(|it| it == name));
    let files = FILES.iter().filter(|file| !file.templates.is_empty() && is_chosen(file.name));
    let files =
        files.filter(|file| !(plan.is_eventual && matches!(file.name, "lists" | "streams")));
    let (files, mut pair) = (Vec::from_iter(files), Pair { ours, valkey });
    let (mut reports, mut failures) = (BTreeMap::new(), 0);
    for seed in 0..std::env::var("SEEDS").map_or(plan.sequences, |seeds| seeds.parse().unwrap()) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (focus, protocol) =
            (files[seed as usize % files.len()], ["2", "3"].choose(rng).unwrap());
        let mut steps = Vec::from_iter((0..STEPS).map(|_| step(rng, focus, &files, &plan)));
        let Err(mut difference) = pair.run(protocol, &steps) else { continue };
        pair.shrink(protocol, &mut steps, &mut difference);
        let lines = steps.iter().map(|step| Vec::from_iter(step.iter().map(|it| show(&it.args))));
        let lines = String::from_iter(lines.map(|line| format!("  > {}\n", line.join(" ; "))));
        let (name, text) = difference;
        reports.entry(name).or_insert(format!("seed {seed}, RESP{protocol}:\n{lines}  {text}\n"));
        failures += 1;
        if failures == MAX_FAILURES {
            break;
        }
    }
    assert!(reports.is_empty(), "\n{}", String::from_iter(reports.into_values()));
}

/// The commands that the templates produce, in lower case.
pub fn command_names() -> BTreeSet<String> {
    let (rng, mut names) = (&mut StdRng::seed_from_u64(0), BTreeSet::new());
    for file in FILES {
        for text in file.templates.iter().flat_map(|(_, group)| group.repeat(64)) {
            let commands = template::expand(rng, text.trim_start_matches('!'), file.words);
            names.extend(commands.iter().map(|it| String::from_utf8_lossy(&it[0]).to_lowercase()));
        }
    }
    names
}
