//! The events of Redis's keyspace notifications, and the classes that select them.

use std::fmt;
use std::str::FromStr;

/// The class and name of each event. Log entries refer to an event by its position, so new ones go at the end.
#[rustfmt::skip]
const EVENTS: &[(char, &str)] = &[
    ('g', "del"), ('g', "expire"), ('g', "persist"), ('g', "rename_from"), ('g', "rename_to"), ('g', "copy_to"),
    ('x', "expired"), ('e', "evicted"), ('n', "new"),
    ('$', "set"), ('$', "setrange"), ('$', "setbit"), ('$', "append"), ('$', "incrby"), ('$', "incrbyfloat"), ('$', "pfadd"),
    ('l', "lpush"), ('l', "rpush"), ('l', "lpop"), ('l', "rpop"), ('l', "linsert"), ('l', "lset"), ('l', "lrem"),
    ('l', "ltrim"), ('l', "sortstore"),
    ('s', "sadd"), ('s', "srem"), ('s', "spop"), ('s', "sinterstore"), ('s', "sunionstore"), ('s', "sdiffstore"),
    ('h', "hset"), ('h', "hdel"), ('h', "hincrby"), ('h', "hincrbyfloat"),
    ('z', "zadd"), ('z', "zincr"), ('z', "zrem"), ('z', "zpopmin"), ('z', "zpopmax"), ('z', "zremrangebyrank"),
    ('z', "zremrangebyscore"), ('z', "zremrangebylex"), ('z', "zrangestore"), ('z', "zinterstore"), ('z', "zunionstore"),
    ('z', "zdiffstore"), ('z', "georadiusstore"), ('z', "geosearchstore"),
    ('t', "xadd"), ('t', "xdel"), ('t', "xtrim"), ('t', "xsetid"), ('t', "xgroup-create"), ('t', "xgroup-createconsumer"),
    ('t', "xgroup-delconsumer"), ('t', "xgroup-destroy"), ('t', "xgroup-setid"),
    ('h', "hexpire"), ('h', "hpersist"), ('x', "hexpired"), ('g', "restore"),
];

/// The letter of each bit of [`Classes`].
const LETTERS: &str = "g$lshzxetdnKE";
/// The classes that `A` stands for.
const ALL: &str = "g$lshzxetd";

/// An event, with its position among those of its transaction. Events sort by that position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event(pub u64);

impl Event {
    /// Returns `None` if Redis has no event of this name.
    pub fn new(name: &str, position: usize) -> Option<Event> {
        let code = EVENTS.iter().position(|(_, known)| *known == name)?;
        Some(Event((position as u64) << 8 | code as u64))
    }

    /// Its position in the transaction.
    pub fn position(self) -> usize {
        (self.0 >> 8) as usize
    }

    /// Its name, which is empty for an event of a later release.
    pub fn name(self) -> &'static str {
        self.row().map_or("", |(_, name)| name)
    }

    fn row(self) -> Option<&'static (char, &'static str)> {
        EVENTS.get(usize::from(self.0 as u8))
    }
}

/// Identifies a key among those of a transaction.
pub fn key_id(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// The setting `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Classes(pub u32);

impl Classes {
    /// Whether the setting has a letter other than `A`.
    pub fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }

    /// Whether it names a kind of channel, without which nothing is sent.
    pub fn is_on(self) -> bool {
        self.0 != 0 && (self.has('K') || self.has('E'))
    }

    /// Whether it has an event's class.
    pub fn selects(self, event: Event) -> bool {
        event.row().is_some_and(|(class, _)| self.has(*class))
    }
}

impl FromStr for Classes {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Classes, Self::Err> {
        text.chars().try_fold(Classes(0), |Classes(bits), letter| {
            match (letter, LETTERS.find(letter)) {
                (_, Some(bit)) => Ok(Classes(bits | 1 << bit)),
                ('A', _) => Ok(Classes(bits | ((1 << ALL.len()) - 1))),
                ('m', _) => Err("FlareDB does not send the key miss events of class 'm'"),
                _ => Err("Invalid event class character. Use 'Ag$lshzxeKEtdn'."),
            }
        })
    }
}

impl fmt::Display for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            &String::from_iter(LETTERS.chars().filter(|it| self.has(*it))).replace(ALL, "A"),
        )
    }
}
