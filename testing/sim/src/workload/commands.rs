//! Every Redis command, on a few keys that several connections share, under the policies that a seed draws.
//!
//! A *round* has keys of its own and a few dozen commands, so that the search for their order stays cheap.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`generator`] | draws commands, and wraps them in transactions, scripts and functions |
//! | [`session`], [`round`] | one connection; the connections of a round, and what they may expect |
//! | [`namespace`] | policies and switches |
//! | [`model`], [`order`] | the commands on a plain map, and the search for a linearization |
//! | [`facts`] | the contents of a key, and the check of concurrent eventual writes |

pub(crate) mod facts;
mod generator;
pub(crate) mod model;
pub(crate) mod namespace;
pub(crate) mod order;
pub(crate) mod round;
mod session;

use bytes::Bytes;
use rdb_cases::{Command, Frame};
use std::collections::BTreeSet;
use std::fmt;

/// A command or a transaction, which takes effect at one instant.
#[derive(Clone, Default)]
pub(crate) struct Op {
    commands: Vec<Command>,
    is_transaction: bool,
    /// The keys that it names.
    keys: BTreeSet<Bytes>,
    writes: bool,
}

/// An operation that was, or may have been, applied.
#[derive(Clone)]
pub(crate) struct Call {
    op: Op,
    /// Unique in its round. The calls of one connection are recorded in order.
    connection: usize,
    store: rdb_types::StoreId,
    began_ms: u64,
    ended_ms: u64,
    /// One for each command, unless the outcome is unknown.
    replies: Option<Vec<Frame>>,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { op, connection, store, began_ms, ended_ms, replies } = self;
        write!(
            f,
            "{began_ms}..{ended_ms} #{connection} at {store}{}:",
            if op.is_transaction { " MULTI" } else { "" }
        )?;
        for (at, command) in op.commands.iter().enumerate() {
            command
                .args
                .iter()
                .take(14)
                .try_for_each(|it| write!(f, " {:.20}", it.escape_ascii().to_string()))?;
            write!(
                f,
                " => {:.200};",
                replies.as_ref().and_then(|it| it.get(at)).map_or("?".to_owned(), Frame::to_string)
            )?;
        }
        Ok(())
    }
}

fn describe<'a>(calls: impl IntoIterator<Item = &'a Call>) -> String {
    calls.into_iter().map(|it| format!("\n    {it}")).collect()
}
