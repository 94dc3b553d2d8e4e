//! Kills a store, flips one bit in one of its files, and restarts it.
//!
//! The store may exit with a clear error, reject reads with CORRUPTION, or keep serving if the bit
//! was unused. If it serves, it must have every acknowledged key. Healing restores the bit. Rebuilds
//! are off, because they change the store's id; `make damage` tests them.

use super::{Context, Fault, Injected, Step, clean_exit, millis};
use crate::testbed::STORES;
use rdb_testkit::Error;
use rdb_testkit::rng::Rng;
use rdb_testkit::workload;
use rdb_testkit::workload::WorkloadOptions;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for the store to exit or serve. The runner enforces the later limits.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Journal,
    SortedFile,
    Manifest,
    Anywhere,
}

pub(super) struct FlippedBit {
    store: usize,
    kind: FileKind,
    rng: Rng,
    lasts: Duration,
    flipped: Option<Flipped>,
}

struct Flipped {
    path: PathBuf,
    offset: u64,
    /// The byte after the flip.
    byte: u8,
    bit: u8,
}

impl FlippedBit {
    pub(super) fn new(rng: &mut Rng) -> FlippedBit {
        FlippedBit {
            store: rng.below(STORES as u64) as usize,
            kind: *rng.one_of(&[
                FileKind::Journal,
                FileKind::SortedFile,
                FileKind::Manifest,
                FileKind::Anywhere,
            ]),
            rng: Rng::new(rng.draw()),
            lasts: millis(rng, 2000, 5000),
            flipped: None,
        }
    }

    /// Flips a bit in a non-empty file, of the chosen kind if one exists.
    fn flip(&mut self, data_dir: &Path) -> Result<String, Error> {
        let mut files = Vec::new();
        list(data_dir, &mut files);
        files.sort();
        let mut fitting: Vec<_> = files.iter().filter(|path| fits(self.kind, path)).collect();
        if fitting.is_empty() {
            fitting = files.iter().collect();
        }
        if fitting.is_empty() {
            let what = format!("{} holds no file", data_dir.display());
            return Err(Error::Harness(what));
        }
        let path = (*self.rng.one_of(&fitting)).clone();
        let cannot = |error| Error::because(path.display(), error);
        let bytes = fs::read(&path).map_err(cannot)?;
        // The end of a journal segment is preallocated and never read.
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);
        let offset = self.rng.below(used as u64);
        let bit = 1 << self.rng.below(8);
        let byte = bytes[offset as usize] ^ bit;
        let file = fs::OpenOptions::new().write(true).open(&path).map_err(cannot)?;
        file.write_all_at(&[byte], offset).map_err(cannot)?;
        let description =
            format!("bit {bit:#04x} of byte {offset} of {} in {}", bytes.len(), path.display());
        self.flipped = Some(Flipped { path, offset, byte, bit });
        Ok(description)
    }
}

/// Collects the non-empty files under `dir`.
fn list(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => list(&entry.path(), files),
            Ok(metadata) if metadata.len() > 0 => files.push(entry.path()),
            _ => {}
        }
    }
}

fn fits(kind: FileKind, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match kind {
        FileKind::Journal => name.ends_with(".journal"),
        FileKind::SortedFile => name.ends_with(".sst"),
        FileKind::Manifest => name.starts_with("MANIFEST") || name == "CURRENT" || name == "STORE",
        // Skip RocksDB's info log, which is never read back.
        FileKind::Anywhere => !name.starts_with("LOG"),
    }
}

impl Flipped {
    /// Restores the bit, unless the store has deleted or rewritten the file.
    fn restore(&self) -> std::io::Result<()> {
        let mut now = [0];
        let file = match fs::OpenOptions::new().read(true).write(true).open(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        if file.read_at(&mut now, self.offset)? == 1 && now[0] == self.byte {
            file.write_all_at(&[self.byte ^ self.bit], self.offset)?;
        }
        Ok(())
    }
}

impl Fault for FlippedBit {
    fn plan(&self) -> String {
        let kind = match self.kind {
            FileKind::Journal => "its journal",
            FileKind::SortedFile => "an SST file",
            FileKind::Manifest => "MANIFEST, CURRENT or STORE",
            FileKind::Anywhere => "any file",
        };
        format!("store {} killed, a bit flipped in {kind}", self.store + 1)
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let at = Instant::now();
            ctx.cluster.kill(self.store);
            let data_dir = ctx.cluster.node(self.store).data_dir().to_owned();
            let description = self.flip(&data_dir)?;
            ctx.cluster.node_mut(self.store).set_flag("--rebuild", "off");
            ctx.cluster.launch(self.store)?;
            Ok(Injected { at, description })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            let only = ctx.cluster.node(self.store).addr().to_string();
            let options =
                WorkloadOptions { timeout: Duration::from_secs(2), ..WorkloadOptions::default() };
            let reader = workload::pinned(&only, &options)?;
            let until = Instant::now() + OUTCOME_TIMEOUT;
            loop {
                if let Some(status) = ctx.cluster.node_mut(self.store).ended()? {
                    let said = clean_exit(ctx.cluster, self.store, status)?;
                    return Ok(format!("it stopped: {said}"));
                }
                match ctx.load.missing(&reader).await {
                    Ok(missing) if missing.is_empty() => {
                        return Ok("it serves every acknowledged key".to_owned());
                    }
                    Ok(missing) => {
                        return Err(Error::Broken(format!(
                            "store {} serves with a flipped bit, but lacks {missing:?}",
                            self.store + 1
                        )));
                    }
                    Err(why) if why.contains("CORRUPTION") => {
                        return Ok(format!("it rejects reads: {why}"));
                    }
                    Err(why) if Instant::now() >= until => {
                        return Err(Error::Broken(format!(
                            "store {} neither serves nor reports the corruption: {why}",
                            self.store + 1
                        )));
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move {
            // The store may have detected the corruption later and exited.
            if let Some(status) = ctx.cluster.node_mut(self.store).ended()? {
                clean_exit(ctx.cluster, self.store, status)?;
            }
            ctx.cluster.kill(self.store);
            // The file exists only if the store has found the bit.
            let _ = fs::remove_file(ctx.cluster.node(self.store).data_dir().join("db/CORRUPT"));
            if let Some(flipped) = self.flipped.take() {
                let back = flipped.restore();
                back.map_err(|error| Error::because(flipped.path.display(), error))?;
            }
            ctx.cluster.launch(self.store)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_is_flipped_and_restored() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("db")).unwrap();
        let log = dir.path().join("db").join("000004.journal");
        fs::write(&log, [7; 100]).unwrap();
        fs::write(dir.path().join("db").join("LOG"), "diary").unwrap();
        for seed in 0..20 {
            let mut fault = FlippedBit::new(&mut Rng::new(seed));
            fault.flip(dir.path()).unwrap();
            let bits: u32 =
                fs::read(&log).unwrap().iter().map(|byte| (byte ^ 7).count_ones()).sum();
            let flipped = fault.flipped.unwrap();
            assert_eq!(bits, u32::from(flipped.path == log));
            flipped.restore().unwrap();
            assert_eq!(fs::read(&log).unwrap(), [7; 100]);
        }
    }

    #[test]
    fn restore_skips_a_rewritten_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("CURRENT");
        fs::write(&file, [7; 3]).unwrap();
        let mut fault = FlippedBit::new(&mut Rng::new(1));
        fault.flip(dir.path()).unwrap();
        fs::write(&file, [0; 3]).unwrap();
        fault.flipped.as_ref().unwrap().restore().unwrap();
        assert_eq!(fs::read(&file).unwrap(), [0; 3]);
        fs::remove_file(&file).unwrap();
        fault.flipped.unwrap().restore().unwrap();
    }
}
