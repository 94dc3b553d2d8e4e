//! Spools the chunks of an incoming snapshot, one transfer per region at a time. The caller
//! installs it.
//!
//! # Invariants
//!
//! - Chunks are stored in order with no gaps. A chunk at the wrong offset is dropped, and the
//!   response gives the expected offset.
//! - A transfer with a higher vote replaces one with a lower vote, never the reverse.
//! - Region state does not change until all chunks have arrived. Partial transfers left by a crash
//!   are deleted at the next start.
//! - A complete snapshot is durable before it is reported and is kept until explicitly removed, so
//!   an interrupted installation can always restart.

use crate::snapshot::io_error;
use crate::{ReceivedSnapshot, Snapshot, SnapshotData, SnapshotMeta, Vote, wire};
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::raft;
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Temporary storage for incoming snapshots. Each store has one.
pub trait SnapshotSpool: Send + Sync + 'static {
    /// Creates empty storage for the chunks of one snapshot.
    ///
    /// # Errors
    /// Disk I/O failed.
    fn create(&self, region: RegionId) -> io::Result<Box<dyn Spooled>>;

    /// Opens a region's last finished snapshot at its start. Returns `None` if there is none or it was deleted.
    ///
    /// # Errors
    /// Disk I/O failed.
    fn finished(&self, region: RegionId) -> io::Result<Option<SnapshotStream>>;

    /// Deletes a region's finished snapshot, if there is one.
    ///
    /// # Errors
    /// Disk I/O failed.
    fn discard(&self, region: RegionId) -> io::Result<()>;
}

/// The concatenated chunks of a snapshot.
pub type SnapshotStream = Box<dyn Read + Send + Sync>;

/// The spooled chunks of one snapshot. Dropping it unfinished deletes them.
pub trait Spooled: Send {
    /// Appends a chunk.
    ///
    /// # Errors
    /// Disk I/O failed. The spooled chunks are then unusable.
    fn append(&mut self, chunk: &Bytes) -> io::Result<()>;

    /// Makes the complete snapshot durable. It replaces any earlier one as the result of [`SnapshotSpool::finished`].
    ///
    /// # Errors
    /// Disk I/O failed.
    fn finish(self: Box<Self>) -> io::Result<SnapshotStream>;
}

/// Spools chunks to files in a dedicated directory.
#[derive(Debug)]
pub struct FileSpool {
    dir: PathBuf,
    /// A counter for unique file names, because a new transfer may begin while an old one is being installed.
    created: AtomicU64,
}

/// The file name prefix of unfinished transfers.
const SPOOL_PREFIX: &str = "snapshot-";
/// The file name prefix of finished transfers. Files with other names are left alone.
const FINISHED_PREFIX: &str = "install-";

impl FileSpool {
    /// Creates `dir` if necessary, and deletes the unfinished transfers that a crash left in it.
    ///
    /// # Errors
    /// The directory cannot be created, read or cleaned.
    pub fn new(dir: impl Into<PathBuf>) -> io::Result<FileSpool> {
        let dir = dir.into();
        std::fs::create_dir_all(&dir)?;
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(SPOOL_PREFIX) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(FileSpool { dir, created: AtomicU64::new(0) })
    }

    fn finished_path(&self, region: RegionId) -> PathBuf {
        self.dir.join(format!("{FINISHED_PREFIX}{region}"))
    }
}

fn open_stream(path: &Path) -> io::Result<SnapshotStream> {
    let reader = BufReader::with_capacity(64 << 10, File::open(path)?);
    Ok(Box::new(reader))
}

impl SnapshotSpool for FileSpool {
    fn create(&self, region: RegionId) -> io::Result<Box<dyn Spooled>> {
        let number = self.created.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{SPOOL_PREFIX}{region}-{number}"));
        let file = File::create_new(&path)?;
        Ok(Box::new(SpoolFile {
            file,
            path,
            finished_path: self.finished_path(region),
            finished: false,
        }))
    }

    fn finished(&self, region: RegionId) -> io::Result<Option<SnapshotStream>> {
        match open_stream(&self.finished_path(region)) {
            Ok(stream) => Ok(Some(stream)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn discard(&self, region: RegionId) -> io::Result<()> {
        match std::fs::remove_file(self.finished_path(region)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

struct SpoolFile {
    file: File,
    path: PathBuf,
    finished_path: PathBuf,
    finished: bool,
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "could not remove a received snapshot; it will be removed at the next start");
        }
    }
}

impl Spooled for SpoolFile {
    fn append(&mut self, chunk: &Bytes) -> io::Result<()> {
        self.file.write_all(chunk)
    }

    fn finish(mut self: Box<Self>) -> io::Result<SnapshotStream> {
        self.file.sync_all()?;
        std::fs::rename(&self.path, &self.finished_path)?;
        self.finished = true;
        if let Some(dir) = self.finished_path.parent() {
            File::open(dir)?.sync_all()?;
        }
        open_stream(&self.finished_path)
    }
}

/// Spools chunks in memory, for simulated and diskless stores. As on disk, finished snapshots
/// survive reopening the store with the same spool.
#[derive(Clone, Debug, Default)]
pub struct MemorySpool {
    finished: Arc<Mutex<BTreeMap<RegionId, VecDeque<Bytes>>>>,
}

impl SnapshotSpool for MemorySpool {
    fn create(&self, region: RegionId) -> io::Result<Box<dyn Spooled>> {
        Ok(Box::new(SpoolMemory { region, spool: self.clone(), chunks: VecDeque::new() }))
    }

    fn finished(&self, region: RegionId) -> io::Result<Option<SnapshotStream>> {
        let chunks = self.finished.lock().get(&region).cloned();
        Ok(chunks.map(|chunks| Box::new(MemoryStream(chunks)) as SnapshotStream))
    }

    fn discard(&self, region: RegionId) -> io::Result<()> {
        self.finished.lock().remove(&region);
        Ok(())
    }
}

struct SpoolMemory {
    region: RegionId,
    spool: MemorySpool,
    chunks: VecDeque<Bytes>,
}

impl Spooled for SpoolMemory {
    fn append(&mut self, chunk: &Bytes) -> io::Result<()> {
        self.chunks.push_back(chunk.clone());
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotStream> {
        let SpoolMemory { region, spool, chunks } = *self;
        spool.finished.lock().insert(region, chunks.clone());
        Ok(Box::new(MemoryStream(chunks)))
    }
}

struct MemoryStream(VecDeque<Bytes>);

impl Read for MemoryStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.0.front().is_some_and(Bytes::is_empty) {
            self.0.pop_front();
        }
        let Some(chunk) = self.0.front_mut() else {
            return Ok(0);
        };
        let taken = chunk.split_to(chunk.len().min(buffer.len()));
        buffer[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}

/// The result of receiving a chunk.
#[derive(Debug)]
pub enum Received {
    /// The next expected offset, whether this chunk was stored or dropped.
    Next(u64),
    /// All chunks have arrived.
    Complete {
        /// The vote of the leader that sent the snapshot.
        vote: Vote,
        /// The snapshot to install.
        snapshot: Snapshot,
    },
    /// This snapshot is already installed, and its sender missed the response.
    Installed,
    /// A leader with this higher vote is already sending a snapshot.
    HigherVote(Vote),
}

/// The incoming side of a region's snapshots.
pub struct SnapshotReceiver {
    region: RegionId,
    spool: Arc<dyn SnapshotSpool>,
    transfer: Option<Transfer>,
    /// The id of the last installed snapshot, whose final chunk may be resent.
    installed: Option<String>,
}

struct Transfer {
    id: String,
    vote: Vote,
    meta: SnapshotMeta,
    received: u64,
    spooled: Box<dyn Spooled>,
}

impl SnapshotReceiver {
    /// Creates a receiver with no transfer in progress.
    pub fn new(region: RegionId, spool: Arc<dyn SnapshotSpool>) -> SnapshotReceiver {
        SnapshotReceiver { region, spool, transfer: None, installed: None }
    }

    /// Receives a chunk and writes it to disk. The receiver does not know the replica's own vote, so the caller must
    /// reject a deposed leader.
    ///
    /// # Errors
    /// The message is invalid, or disk I/O failed. After an I/O error, the transfer starts over.
    pub fn take(&mut self, chunk: raft::SnapshotChunk) -> Result<Received, Error> {
        const FIELD: &str = "snapshot_chunk";
        let invalid = |error: wire::WireError| Error::invalid(FIELD, error.to_string());
        let vote = wire::leader_vote(chunk.vote.as_ref(), "SnapshotChunk").map_err(invalid)?;
        let Some(meta) = &chunk.meta else {
            return Err(Error::invalid(FIELD, "SnapshotChunk has no meta"));
        };
        let id = &meta.snapshot_id;
        if self.installed.as_ref() == Some(id) {
            return Ok(Received::Installed);
        }
        if let Some(transfer) = &self.transfer
            && transfer.vote > vote
        {
            return Ok(Received::HigherVote(transfer.vote));
        }

        // The transfer is put back only after the chunk is written, so that a failed write ends it.
        let mut transfer = match self.transfer.take_if(|transfer| transfer.id == *id) {
            Some(transfer) => transfer,
            None => {
                self.transfer = None; // free the old transfer's disk space first
                let meta = wire::snapshot_meta(meta).map_err(invalid)?;
                let spooled =
                    self.spool.create(self.region).map_err(|error| spool_error(&error))?;
                Transfer { id: id.clone(), vote, meta, received: 0, spooled }
            }
        };
        transfer.vote = vote;
        if chunk.offset != transfer.received {
            let wanted = transfer.received;
            self.transfer = Some(transfer);
            return Ok(Received::Next(wanted));
        }
        transfer.spooled.append(&chunk.data).map_err(|error| spool_error(&error))?;
        transfer.received += chunk.data.len() as u64;
        if !chunk.done {
            let wanted = transfer.received;
            self.transfer = Some(transfer);
            return Ok(Received::Next(wanted));
        }
        let Transfer { id, vote, meta, spooled, .. } = transfer;
        let stream = spooled.finish().map_err(|error| spool_error(&error))?;
        let snapshot = SnapshotData::Received(ReceivedSnapshot::new(id, stream));
        Ok(Received::Complete { vote, snapshot: Snapshot { meta, snapshot } })
    }

    /// Discards an unfinished transfer. Returns whether there was one.
    pub fn give_up(&mut self) -> bool {
        self.transfer.take().is_some()
    }

    /// Records that the snapshot `id` is installed, and deletes its spooled copy.
    pub fn installed(&mut self, id: String) {
        self.installed = Some(id);
        self.discard();
    }

    /// Deletes the spooled copy of a complete snapshot.
    pub fn discard(&mut self) {
        if let Err(error) = self.spool.discard(self.region) {
            tracing::warn!(region = self.region.0, %error, "could not remove a received snapshot; the next one will replace it");
        }
    }
}

fn spool_error(error: &io::Error) -> Error {
    Error::from(io_error("receiving a snapshot", error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_id;
    use rdb_types::Reason;

    fn chunk(
        id: &str,
        term: u64,
        offset: u64,
        data: &'static str,
        done: bool,
    ) -> raft::SnapshotChunk {
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(term, 10)),
            last_membership: Default::default(),
        };
        raft::SnapshotChunk {
            vote: Some(wire::vote_to_wire(&Vote::new_committed(term, 1))),
            meta: Some(wire::snapshot_meta_to_wire(&meta, id)),
            offset,
            data: data.into(),
            done,
        }
    }

    fn next(received: Result<Received, Error>) -> u64 {
        match received {
            Ok(Received::Next(offset)) => offset,
            other => panic!("{other:?}"),
        }
    }

    fn complete(received: Result<Received, Error>) -> (Vote, SnapshotMeta, String) {
        let Ok(Received::Complete { vote, snapshot }) = received else { panic!("{received:?}") };
        let SnapshotData::Received(data) = snapshot.snapshot else { panic!("it was received") };
        let mut text = String::new();
        data.into_stream().read_to_string(&mut text).unwrap();
        (vote, snapshot.meta, text)
    }

    /// Runs `test` with a memory spool and a file spool, and checks that no unfinished files remain.
    fn each_spool(test: impl Fn(SnapshotReceiver)) {
        test(SnapshotReceiver::new(RegionId(2), Arc::new(MemorySpool::default())));
        let dir = tempfile::tempdir().unwrap();
        test(SnapshotReceiver::new(RegionId(2), Arc::new(FileSpool::new(dir.path()).unwrap())));
        let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let left: Vec<_> =
            names.filter(|name| name.to_string_lossy().starts_with(SPOOL_PREFIX)).collect();
        assert!(left.is_empty(), "{left:?}");
    }

    #[test]
    fn discarded_transfer_restarts_from_the_beginning() {
        each_spool(|mut receiver| {
            assert!(!receiver.give_up(), "there is nothing yet");
            assert_eq!(next(receiver.take(chunk("a", 3, 0, "one ", false))), 4);
            assert!(receiver.give_up());
            assert_eq!(next(receiver.take(chunk("a", 3, 4, "two", false))), 0);
            let all = receiver.take(chunk("a", 3, 0, "one two", true));
            assert_eq!(complete(all).2, "one two");
        });
    }

    #[test]
    fn chunks_are_reassembled_and_a_wrong_offset_gets_the_expected_one() {
        each_spool(|mut receiver| {
            assert_eq!(next(receiver.take(chunk("a", 1, 0, "one ", false))), 4);
            // A duplicate, as after a lost response, and then a chunk beyond the expected offset.
            assert_eq!(next(receiver.take(chunk("a", 1, 0, "one ", false))), 4);
            assert_eq!(next(receiver.take(chunk("a", 1, 99, "late", true))), 4);
            assert_eq!(next(receiver.take(chunk("a", 1, 4, "two ", false))), 8);
            let (vote, meta, text) = complete(receiver.take(chunk("a", 1, 8, "three", true)));
            assert_eq!((vote, text.as_str()), (Vote::new_committed(1, 1), "one two three"));
            assert_eq!(meta.last_log_id, Some(log_id(1, 10)));

            receiver.installed("a".to_owned());
            assert!(matches!(
                receiver.take(chunk("a", 1, 8, "three", true)),
                Ok(Received::Installed)
            ));
            assert_eq!(next(receiver.take(chunk("b", 1, 0, "x", false))), 1);
        });
    }

    #[test]
    fn a_higher_vote_takes_over_and_a_lower_one_does_not() {
        each_spool(|mut receiver| {
            assert_eq!(next(receiver.take(chunk("a", 5, 0, "aaaa", false))), 4);
            let lower = receiver.take(chunk("b", 4, 0, "b", true));
            assert!(
                matches!(lower, Ok(Received::HigherVote(vote)) if vote == Vote::new_committed(5, 1))
            );
            // A new snapshot starts at offset 0, whatever offset its first chunk has.
            assert_eq!(next(receiver.take(chunk("c", 6, 4, "c", false))), 0);
            assert_eq!(complete(receiver.take(chunk("c", 6, 0, "ccc", true))).2, "ccc");
        });
    }

    #[test]
    fn invalid_chunks_are_rejected() {
        each_spool(|mut receiver| {
            for broken in [
                raft::SnapshotChunk { vote: None, ..chunk("a", 1, 0, "", true) },
                raft::SnapshotChunk { meta: None, ..chunk("a", 1, 0, "", true) },
                raft::SnapshotChunk {
                    vote: Some(wire::vote_to_wire(&Vote::new(1, 1))),
                    ..chunk("a", 1, 0, "", true)
                },
            ] {
                assert_eq!(receiver.take(broken).unwrap_err().reason, Reason::InvalidArgument);
            }
        });
    }

    #[test]
    fn disk_error_ends_the_transfer_and_the_retry_starts_over() {
        struct Full(std::sync::atomic::AtomicBool);
        struct FullSpooled;
        impl SnapshotSpool for Full {
            fn create(&self, region: RegionId) -> io::Result<Box<dyn Spooled>> {
                match self.0.swap(false, Ordering::Relaxed) {
                    true => Ok(Box::new(FullSpooled)),
                    false => MemorySpool::default().create(region),
                }
            }
            fn finished(&self, _: RegionId) -> io::Result<Option<SnapshotStream>> {
                Ok(None)
            }
            fn discard(&self, _: RegionId) -> io::Result<()> {
                Ok(())
            }
        }
        impl Spooled for FullSpooled {
            fn append(&mut self, _: &Bytes) -> io::Result<()> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn finish(self: Box<Self>) -> io::Result<SnapshotStream> {
                Err(io::ErrorKind::StorageFull.into())
            }
        }
        let mut receiver = SnapshotReceiver::new(RegionId(2), Arc::new(Full(true.into())));
        assert_eq!(
            receiver.take(chunk("a", 1, 0, "aa", false)).unwrap_err().reason,
            Reason::NoSpace
        );
        assert_eq!(next(receiver.take(chunk("a", 1, 2, "aa", false))), 0);
        assert_eq!(complete(receiver.take(chunk("a", 1, 0, "aa", true))).2, "aa");
    }

    #[test]
    fn finished_snapshot_is_kept_until_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = || FileSpool::new(dir.path()).unwrap();
        let memory = MemorySpool::default();
        let spools: [(Arc<dyn SnapshotSpool>, Arc<dyn SnapshotSpool>); 2] =
            [(Arc::new(files()), Arc::new(files())), (Arc::new(memory.clone()), Arc::new(memory))];
        for (spool, reopened) in spools {
            assert!(spool.finished(RegionId(2)).unwrap().is_none());
            let mut receiver = SnapshotReceiver::new(RegionId(2), spool);
            drop(complete(receiver.take(chunk("a", 1, 0, "aa", true))));
            let read = || {
                let mut text = String::new();
                let stream = reopened.finished(RegionId(2)).unwrap();
                stream.map(|mut stream| stream.read_to_string(&mut text).unwrap())?;
                Some(text)
            };
            assert_eq!(read().as_deref(), Some("aa"));
            assert_eq!(read().as_deref(), Some("aa"), "from the beginning each time");
            assert!(reopened.finished(RegionId(3)).unwrap().is_none());
            receiver.installed("a".to_owned());
            assert_eq!(read(), None);
            reopened.discard(RegionId(2)).unwrap();
        }
    }

    #[test]
    fn startup_removes_only_unfinished_transfers() {
        let dir = tempfile::tempdir().unwrap();
        let spool = FileSpool::new(dir.path()).unwrap();
        std::mem::forget(spool.create(RegionId(2)).unwrap());
        std::fs::write(dir.path().join("a file of somebody's"), "").unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        FileSpool::new(dir.path()).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
