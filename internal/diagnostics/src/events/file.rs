//! The event log on disk: `events.log` in the data directory, with one JSON object per line.
//!
//! It is outside the database, so it can be read while the store is down.
//!
//! # Invariants
//!
//! - A line that cannot be read costs only its own event. The file never prevents a start.
//! - The file is appended to, and replaced atomically once it holds about twice as many lines as the history.

use super::history::{EVENTS_PER_GROUP, History};
use super::kind::{parse_severity, severity_name};
use parking_lot::Mutex;
use rdb_proto::events::Event;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub(super) struct EventFile {
    path: PathBuf,
    lines: usize,
    /// The history's sequence number up to which events are on disk.
    saved: u64,
    /// The last line may lack its newline.
    is_torn: bool,
}

/// The stored form of an [`Event`].
#[derive(Serialize, Deserialize)]
struct Line {
    time_ms: u64,
    kind: String,
    severity: String,
    message: String,
    store_id: u32,
    region_id: u64,
    namespace: String,
    seen_by: Vec<u32>,
    id: String,
}

impl EventFile {
    /// Adds the file's events to an empty history.
    pub(super) fn load(data_dir: &Path, history: &mut History) -> EventFile {
        let path = data_dir.join("events.log");
        let bytes = fs::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %path.display(), %error, "cannot read the event log");
            }
            Vec::new()
        });
        let mut lines = 0;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            lines += 1;
            if let Some(event) = decode(line) {
                history.insert(event);
            }
        }
        let is_torn = bytes.last().is_some_and(|byte| *byte != b'\n');
        EventFile { path, lines, saved: history.last_sequence(), is_torn }
    }

    /// Writes and syncs the events that the file lacks. The history is not locked during the I/O.
    pub(super) fn save(&mut self, history: &Mutex<History>) -> io::Result<()> {
        let history = history.lock();
        let is_due = self.lines > 2 * history.len() + EVENTS_PER_GROUP;
        let events = history.after(if is_due { 0 } else { self.saved });
        let events = Vec::from_iter(events.map(|(_, event)| event.clone()));
        let (count, last_sequence) = (events.len(), history.last_sequence());
        drop(history);
        if is_due {
            self.replace(&encode(events)?)?;
            (self.lines, self.is_torn) = (count, false);
        } else if count > 0 {
            // A write that fails may still add some of them.
            self.lines += count;
            self.append(&encode(events)?)?;
        }
        self.saved = last_sequence;
        Ok(())
    }

    fn append(&mut self, text: &[u8]) -> io::Result<()> {
        let mut file = open(&self.path, OpenOptions::new().append(true))?;
        if std::mem::replace(&mut self.is_torn, true) {
            file.write_all(b"\n")?;
        }
        file.write_all(text)?;
        self.is_torn = false;
        file.sync_data()
    }

    fn replace(&self, text: &[u8]) -> io::Result<()> {
        let new = self.path.with_extension("log.new");
        let mut file = open(&new, OpenOptions::new().write(true).truncate(true))?;
        if let Err(error) = file.write_all(text).and_then(|()| file.sync_data()) {
            // The disk may be full, and the database needs the space more.
            let _ = fs::remove_file(&new);
            return Err(error);
        }
        fs::rename(&new, &self.path)?;
        self.path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}

fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    options.create(true).mode(0o600).open(path)
}

fn encode(events: Vec<Event>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for event in events {
        let severity = severity_name(event.severity()).to_owned();
        let Event { time_ms, kind, message, store_id, region_id, namespace, seen_by, id, .. } =
            event;
        let line =
            Line { time_ms, kind, severity, message, store_id, region_id, namespace, seen_by, id };
        serde_json::to_writer(&mut text, &line)?;
        text.push(b'\n');
    }
    Ok(text)
}

fn decode(line: &[u8]) -> Option<Event> {
    let Line { time_ms, kind, severity, message, store_id, region_id, namespace, seen_by, id } =
        serde_json::from_slice(line).ok()?;
    let severity = parse_severity(&severity).unwrap_or_default().into();
    Some(Event { time_ms, kind, severity, message, store_id, region_id, namespace, seen_by, id })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::history::tests::event;

    fn load(dir: &Path) -> (EventFile, Mutex<History>) {
        let mut history = History::default();
        (EventFile::load(dir, &mut history), Mutex::new(history))
    }

    fn events(history: &Mutex<History>) -> Vec<Event> {
        history.lock().after(0).map(|(_, event)| event.clone()).collect()
    }

    #[test]
    fn garbage_and_a_torn_line_lose_no_other_event() {
        let dir = tempfile::tempdir().unwrap();
        let first = Event {
            severity: 2,
            message: "two\nlines".into(),
            store_id: 3,
            region_id: 4,
            namespace: "shop".into(),
            seen_by: vec![1],
            ..event("quorum.lost", "a", 5)
        };
        let text = [b"\xff\x00\n", &encode(vec![first.clone()]).unwrap()[..], b"{\"time_ms\":"];
        fs::write(dir.path().join("events.log"), text.concat()).unwrap();
        let (mut file, history) = load(dir.path());
        history.lock().insert(event("store.started", "b", 6));
        file.save(&history).unwrap();
        assert_eq!(events(&load(dir.path()).1), [first, event("store.started", "b", 6)]);
    }

    #[test]
    fn a_failed_write_is_made_up_for() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("missing");
        let (mut file, history) = load(&dir);
        history.lock().insert(event("store.disk_full", "a", 1));
        file.save(&history).unwrap_err();
        fs::create_dir(&dir).unwrap();
        file.save(&history).unwrap();
        assert_eq!(events(&load(&dir).1), [event("store.disk_full", "a", 1)]);
    }

    #[test]
    fn the_file_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, history) = load(dir.path());
        for term in 1..=6 * EVENTS_PER_GROUP {
            history.lock().insert(event("election.won", term, term as u64));
            if term % EVENTS_PER_GROUP == 0 {
                file.save(&history).unwrap();
            }
        }
        let (file, loaded) = load(dir.path());
        assert!(file.lines <= 4 * EVENTS_PER_GROUP, "{}", file.lines);
        assert_eq!(events(&loaded), events(&history));
    }
}
