//! Random Redis commands from templates. [`compare()`] sends them to two servers, and the simulator to a cluster with faults.
//!
//! Each file in `cases/` has templates, in groups with a function that removes whatever may differ from a reply:
//! `exact`, `unordered`, `unordered_pairs`, `shape` (random), `any_number` (time), or the file's own.
//!
//! | In a template | Meaning |
//! |---|---|
//! | `$name` | a word of that class, from the file's `words` or else from `cases::WORDS`; `\u{ff}` is the byte ff |
//! | `{A\|B C}` | one of the alternatives; groups nest |
//! | `[A\|B C]` | the same, or nothing half of the time |
//! | `A ; B` | two commands in a row, as when the second removes the effect of a random first |
//! | `@1` | argument 1 of the template's first command |
//! | `!` at the start | only in `MULTI` and scripts, as for a command that would block |
//!
//! A template that appears twice is drawn twice as often.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failure ends the test")]

mod cases;
mod compare;
pub mod frame;
mod template;

pub use cases::{Cases, FILES, Words};
pub use compare::{Plan, Target, command_names, compare};
pub use frame::{Connection, Frame};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// A command's name and arguments.
pub type Args = Vec<Vec<u8>>;

/// A command that was drawn.
#[derive(Clone)]
pub struct Command {
    /// What is sent.
    pub args: Args,
    /// Applies to its reply.
    pub normalize: frame::Normalize,
}

/// The commands of one template, and whether they may be sent alone. `words` replace the classes with their names.
pub fn draw(rng: &mut StdRng, file: &Cases, words: Words) -> (Vec<Command>, bool) {
    let groups = file.templates.iter();
    let all = groups.flat_map(|(normalize, group)| group.iter().map(move |it| (*normalize, *it)));
    let (normalize, text) = *Vec::from_iter(all).choose(rng).unwrap();
    let commands =
        template::expand(rng, text.trim_start_matches('!'), &[words, file.words].concat());
    (commands.into_iter().map(|args| Command { args, normalize }).collect(), !text.starts_with('!'))
}
