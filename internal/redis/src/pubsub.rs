//! `PUBLISH` and `PUBSUB`, and the encoding of a message. The store keeps the subscriptions and sends the messages.

use crate::args::word;
use crate::changes::Message;
use crate::command::{Command, Handler, NONE, other, read, write};
use crate::db::Db;
use crate::glob::Glob;
use crate::output::Output;
use crate::reply::{Abort, Outcome, Reply, err, quoted, wrong_arity};
use bytes::{Buf, Bytes};

pub(crate) static COMMANDS: &[Command] = &[
    write("publish", 3, NONE, publish),
    write("spublish", 3, NONE, publish),
    read("pubsub", -2, NONE, |db, args| inspect(channels_of(db)?, args)),
    other("subscribe", -2, Handler::Session),
    other("psubscribe", -2, Handler::Session),
    other("ssubscribe", -2, Handler::Session),
    other("unsubscribe", -1, Handler::Session),
    other("punsubscribe", -1, Handler::Session),
    other("sunsubscribe", -1, Handler::Session),
];

const HELP: [&str; 7] = [
    "PUBSUB <subcommand> [<arg> ...]. Each covers the numbered databases, or else this namespace, on all reachable stores:",
    "CHANNELS [<pattern>]: the channels that have subscribers.",
    "NUMSUB [<channel> ...]: the number of subscribers of each channel, without patterns.",
    "NUMPAT: the number of distinct patterns.",
    "SHARDCHANNELS [<pattern>]: like CHANNELS, for SSUBSCRIBE.",
    "SHARDNUMSUB [<channel> ...]: like NUMSUB, for SSUBSCRIBE.",
    "HELP: this text.",
];

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `SUBSCRIBE`.
    Channel,
    /// `PSUBSCRIBE`. A pattern matches no shard channel.
    Pattern,
    /// `SSUBSCRIBE`.
    Shard,
}

/// The channels of one namespace on all reachable stores, as one caller may see them.
pub trait Channels {
    /// Checks the grant and the sizes of a message without sending it, addresses it, and counts its receivers.
    fn check_publish(&self, message: &mut Message) -> Result<u64, Abort>;
    /// The number of subscribers of a channel, if the caller may read it.
    fn subscribers(&self, kind: Kind, name: &Bytes) -> Result<u64, Abort>;
    /// The channels or patterns that have subscribers and that the caller may read.
    fn names(&self, kind: Kind) -> Vec<Bytes>;
}

fn channels_of<'a>(db: &Db<'a>) -> Outcome<&'a dyn Channels> {
    db.channels.map_or_else(|| err("pub/sub is not available here"), Ok)
}

/// Whether the command belongs to pub/sub.
pub fn has(command: &Command) -> bool {
    COMMANDS.iter().any(|it| it.name == command.name)
}

/// The message of a `PUBLISH` or `SPUBLISH`, or `None` for any other command.
pub fn message_of(args: &[Bytes]) -> Option<Message> {
    let [name, channel, payload] = args else {
        return None;
    };
    let is_shard = name.eq_ignore_ascii_case(b"spublish");
    (is_shard || name.eq_ignore_ascii_case(b"publish"))
        .then(|| Message::new(is_shard, channel.clone(), payload.clone()))
}

fn publish(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut message = message_of(args).map_or_else(|| wrong_arity("publish"), Ok)?;
    let receivers = channels_of(db)?.check_publish(&mut message)?;
    db.hold(message.size())?;
    db.changes.publish(message);
    Ok(receivers.into())
}

/// Runs `PUBSUB`.
pub fn inspect(channels: &dyn Channels, args: &[Bytes]) -> Outcome {
    let subcommand = word(&args[1]);
    let kind = if subcommand.starts_with("shard") { Kind::Shard } else { Kind::Channel };
    match (&*subcommand, &args[2..]) {
        ("channels" | "shardchannels", []) => Ok(Reply::bulks(channels.names(kind))),
        ("channels" | "shardchannels", [pattern]) => {
            let pattern = Glob::new(pattern)?;
            Ok(Reply::bulks(channels.names(kind).into_iter().filter(|name| pattern.matches(name))))
        }
        ("numsub" | "shardnumsub", names) => {
            let mut counts = Vec::new();
            for name in names {
                counts
                    .extend([Reply::Bulk(name.clone()), channels.subscribers(kind, name)?.into()]);
            }
            Ok(Reply::Array(counts))
        }
        ("numpat", []) => Ok(channels.names(Kind::Pattern).len().into()),
        ("help", []) => Ok(Reply::Array(HELP.map(|line| Reply::Status(line.to_owned())).into())),
        ("numpat" | "help", _) => wrong_arity(&format!("pubsub|{subcommand}")),
        _ => err(format_args!(
            "unknown subcommand or wrong number of arguments for {}. Try PUBSUB HELP.",
            quoted(&args[1])
        )),
    }
}

/// Encodes a message for the subscribers of its channel, or of a pattern. [`Output::push_message`] takes the result.
pub fn encode(message: &Message, pattern: Option<&Bytes>) -> Bytes {
    let kind = match (pattern, message.is_shard) {
        (Some(_), _) => "pmessage",
        (None, true) => "smessage",
        (None, false) => "message",
    };
    let parts = pattern.into_iter().chain([&message.channel, &message.payload]).cloned();
    let mut output = Output::default();
    Reply::bulks([kind.into()].into_iter().chain(parts)).encode(false, &mut output);
    output.copy_to_bytes(output.remaining())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::Changes;
    use crate::memory::Memory;

    #[test]
    fn a_message_is_rolled_back_with_its_transaction() {
        let (memory, mut changes) = (Memory::default(), Changes::default());
        for payload in ["kept", "undone"] {
            let db = &mut Db::new(&memory, &memory, &memory, &mut changes);
            db.channels = Some(&memory);
            publish(db, &["PUBLISH", "c", payload].map(Bytes::from)).unwrap();
        }
        changes.roll_back();
        assert_eq!(Vec::from_iter(changes.published.iter().map(|it| &it.payload)), ["kept"]);
    }

    #[test]
    fn one_encoding_serves_both_protocols_and_a_large_one_is_shared() {
        for (payload, is_copied) in [("x".to_owned(), true), ("x".repeat(1000), false)] {
            let message = Message::new(false, "c".into(), payload.clone().into());
            let encoded = encode(&message, Some(&"*".into()));
            for is_resp3 in [false, true] {
                let (mut shared, mut plain) = (Output::default(), Output::default());
                shared.push_message(&encoded, is_resp3);
                assert_eq!(shared.owned_bytes(), if is_copied { encoded.len() } else { 1 });
                let parts = ["pmessage", "*", "c", &payload].map(Reply::text);
                Reply::Push(parts.into()).encode(is_resp3, &mut plain);
                let length = plain.remaining();
                assert_eq!(shared.copy_to_bytes(encoded.len()), plain.copy_to_bytes(length));
            }
        }
    }
}
