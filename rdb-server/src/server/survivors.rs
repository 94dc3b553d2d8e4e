//! The file of `rdb-server --recover --survivors`, which an operator carries from survivor to survivor.
//!
//! ```text
//! "FLARESUR", SHA-256 of the rest, SurvivorsFile
//! ```
//!
//! Invariant: the reports do not change once a store has begun to recover from them. They determine the new cluster's id.

use super::StartError;
use prost::Message;
use rdb_proto::raft::{SurvivorReport, SurvivorsFile};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8] = b"FLARESUR";

pub(super) struct Survivors {
    path: PathBuf,
    pub(super) contents: SurvivorsFile,
    /// Locked, in case several stores use the file at once.
    directory: File,
}

impl Survivors {
    /// A missing file is empty.
    pub(super) fn open(path: &Path) -> Result<Survivors, StartError> {
        let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
        let directory = File::open(parent.unwrap_or(Path::new(".")));
        let directory = directory.map_err(|error| unusable(path, error))?;
        // Some network file systems cannot lock a directory. The report that a race loses is then missed before `--yes`.
        let _ = directory.lock();
        let contents = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => SurvivorsFile::default(),
            read => decode(&read.map_err(|error| unusable(path, error))?)
                .ok_or_else(|| unusable(path, "it is damaged, or is not a file of survivors"))?,
        };
        Ok(Survivors { path: path.to_owned(), contents, directory })
    }

    pub(super) fn report_of(&self, store_id: u32) -> Option<&SurvivorReport> {
        self.contents.reports.iter().find(|report| report.store_id == store_id)
    }

    pub(super) fn add(&mut self, report: SurvivorReport, unix_ms: u64) -> Result<(), StartError> {
        if self.contents.reports.is_empty() {
            self.contents.begun_unix_ms = unix_ms;
        }
        self.contents.reports.retain(|it| it.store_id != report.store_id);
        self.contents.reports.push(report);
        self.contents.reports.sort_by_key(|it| it.store_id);
        self.save()
    }

    pub(super) fn finalize(&mut self) -> Result<(), StartError> {
        if std::mem::replace(&mut self.contents.is_final, true) { Ok(()) } else { self.save() }
    }

    pub(super) fn cluster_id(&self) -> uuid::Uuid {
        // The file's start time keeps apart two recoveries from the same disk snapshots.
        let reports = SurvivorsFile { is_final: true, ..self.contents.clone() };
        let mut id = [0; 16];
        id.copy_from_slice(&digest(&SHA256, &reports.encode_to_vec()).as_ref()[..16]);
        uuid::Builder::from_random_bytes(id).into_uuid()
    }

    /// Only the owner may read the file, because it holds the hashes of tokens.
    fn save(&self) -> Result<(), StartError> {
        let body = self.contents.encode_to_vec();
        let partial = self.path.with_file_name(format!(".survivors-{}", uuid::Uuid::new_v4()));
        let save = || {
            let mut file =
                File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
            file.write_all(&[MAGIC, digest(&SHA256, &body).as_ref(), &body].concat())?;
            file.sync_all()?;
            fs::rename(&partial, &self.path)?;
            self.directory.sync_all()
        };
        save().map_err(|error: io::Error| {
            let _ = fs::remove_file(&partial);
            unusable(&self.path, error)
        })
    }
}

fn decode(bytes: &[u8]) -> Option<SurvivorsFile> {
    let (checksum, body) = bytes.strip_prefix(MAGIC)?.split_at_checked(SHA256_OUTPUT_LEN)?;
    SurvivorsFile::decode(body).ok().filter(|_| digest(&SHA256, body).as_ref() == checksum)
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> StartError {
    StartError::Disk(format!("cannot use {}: {why}", path.display()))
}
