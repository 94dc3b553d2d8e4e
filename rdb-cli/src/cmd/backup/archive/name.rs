//! The names of an archive's files, which say enough to list, choose and prune points without reading them.
//!
//! ```text
//! 2027-01-05/10-31-07.250Z_SOURCE_ID_PARENT_FLAGS.point
//! ```

use chrono::DateTime;
use rdb_proto::archive::Point;
use rdb_status::text::utc;
use std::fmt;
use xxhash_rust::xxh3::xxh3_64;

/// What is special about a point. Each is a letter in its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flags {
    /// `a`: all strong namespaces are from one instant.
    pub(super) is_aligned: bool,
    /// `d`: a namespace has just lost many keys.
    pub(super) has_drop: bool,
    /// `g`: no point was taken for a while before it.
    pub(super) follows_gap: bool,
    /// `u`: a namespace could not be read.
    pub(super) has_unread: bool,
}

/// A file. They sort by time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) time_ms: u64,
    /// See [`source_of`].
    pub(super) source: u32,
    pub(super) id: u64,
    /// 0 for a full point.
    pub(super) parent: u64,
    pub(super) flags: Flags,
    pub(super) bytes: u64,
}

/// Identifies a cluster, together with the namespace if the archive has only one.
pub(super) fn source_of(cluster_id: &str, namespace: Option<&str>) -> u32 {
    xxh3_64(format!("{cluster_id}/{}", namespace.unwrap_or_default()).as_bytes()) as u32
}

impl Entry {
    /// `None` for any name that a follower would not write.
    pub(super) fn parse(name: &str, bytes: u64) -> Option<Entry> {
        let (day, rest) = name.strip_suffix(".point")?.split_once('/')?;
        let [time, source, id, parent, flags] = Vec::from_iter(rest.split('_')).try_into().ok()?;
        let time =
            DateTime::parse_from_rfc3339(&format!("{day}T{}", time.replace('-', ":"))).ok()?;
        let [is_aligned, has_drop, follows_gap, has_unread] =
            ['a', 'd', 'g', 'u'].map(|it| flags.contains(it));
        let entry = Entry {
            time_ms: time.timestamp_millis().try_into().ok()?,
            source: u32::from_str_radix(source, 16).ok()?,
            id: u64::from_str_radix(id, 16).ok().filter(|id| *id != 0)?,
            parent: if parent == "full" { 0 } else { u64::from_str_radix(parent, 16).ok()? },
            flags: Flags { is_aligned, has_drop, follows_gap, has_unread },
            bytes,
        };
        (entry.to_string() == name).then_some(entry)
    }

    /// Whether this is the name of that point.
    pub(super) fn names(&self, point: &Point) -> bool {
        (self.id, self.parent, self.time_ms) == (point.id, point.parent, point.time_ms)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = utc(self.time_ms).replace('T', "/").replace(':', "-");
        write!(f, "{time}_{:08x}_{:016x}_", self.source, self.id)?;
        match self.parent {
            0 => f.write_str("full_")?,
            parent => write!(f, "{parent:016x}_")?,
        }
        let Flags { is_aligned, has_drop, follows_gap, has_unread } = self.flags;
        let letters = [(is_aligned, 'a'), (has_drop, 'd'), (follows_gap, 'g'), (has_unread, 'u')];
        let letters = letters.map(|(is_set, letter)| if is_set { letter } else { '-' });
        write!(f, "{}.point", String::from_iter(letters))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_form_is_a_point() {
        let name = "2027-01-05/10-31-07.250Z_0000002a_00000000000000ff_full_a-g-.point";
        let entry = Entry::parse(name, 0).unwrap();
        assert_eq!((entry.time_ms, entry.source, entry.id), (1_799_145_067_250, 42, 255));
        assert!(entry.flags.follows_gap && !entry.flags.has_drop);
        let child = Entry { parent: 7, ..entry };
        assert_eq!(Entry::parse(&child.to_string(), 0), Some(child));
        for (from, to) in [
            (".point", ".point.bak"),
            ("ff", "FF"),
            (".250", ""),
            ("a-g-", "ag"),
            ("2027", "old/2027"),
        ] {
            assert_eq!(Entry::parse(&name.replace(from, to), 0), None, "{to}");
        }
    }
}
