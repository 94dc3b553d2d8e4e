//! Decides whether a starting store loads an RDB file.
//!
//! A marker beside the data directory is written before that directory exists, and is removed once the load is complete. A store
//! that finds it serves nothing until it has loaded the same file again.
//!
//! The data directory lists the files that the store has loaded or written. Any other file was put there to be restored.
//!
//! Invariant: a new store never starts empty beside the data of Redis, and never changes those files.

use super::{directory_of, sync_directory_of, write_list};
use crate::config::{Config, EngineKind};
use rdb_storage::DataDir;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// The load that a start needs, if any.
pub(crate) struct FirstLoad {
    /// The file, and what tells it from another.
    pub(super) file: Option<(PathBuf, String)>,
    /// `None` for a store in memory, which is always new.
    marker: Option<PathBuf>,
    /// The list of known files.
    known: PathBuf,
    /// What to say of a file or a store that is ignored.
    warning: Option<String>,
    /// What to say of a known file, which is not loaded again.
    notice: Option<String>,
}

const KNOWN_FILES: &str = "known-rdb-files";

/// Notes the store's RDB file and the one that is about to replace it.
pub(super) fn note_files(data_dir: &Path, paths: [&Path; 2]) -> io::Result<()> {
    let text = String::from_iter(paths.into_iter().filter_map(|it| fingerprint(it).ok()));
    write_list(&data_dir.join(KNOWN_FILES), &text)
}

fn is_known(data_dir: &Path, fingerprint: &str) -> bool {
    let listed = std::fs::read_to_string(data_dir.join(KNOWN_FILES)).unwrap_or_default();
    listed.split_inclusive('\n').any(|line| line == fingerprint)
}

/// The stores that other ports or directives have created beside a data directory.
fn neighbors(data_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory_of(data_dir)).into_iter().flatten().flatten();
    let has_usual_name =
        |name: &str| name == "data" || ["data-", "flaredb-"].iter().any(|it| name.starts_with(it));
    let paths = entries
        .filter(|it| it.file_name().to_str().is_some_and(has_usual_name))
        .map(|it| it.path());
    paths.filter(|it| matches!(DataDir::owner(it), Ok(Some(_)))).collect()
}

/// The size and the checksum.
fn fingerprint(path: &Path) -> io::Result<String> {
    let (mut file, mut checksum) = (std::fs::File::open(path)?, Vec::new());
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(8)))?;
    file.take(8).read_to_end(&mut checksum)?;
    Ok(format!("{size} {checksum:02x?}\n"))
}

/// Whether a file, or a file in a directory, has any bytes. One that cannot be read counts.
fn has_data(path: &Path) -> bool {
    match std::fs::metadata(path) {
        Ok(found) if found.is_dir() => {
            std::fs::read_dir(path).map_or(true, |mut it| it.next().is_some())
        }
        Ok(found) => found.len() > 0,
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Changes nothing.
pub(crate) fn check_first_load(config: &Config) -> Result<FirstLoad, String> {
    let (dir, directives) = (&config.store.data_dir, &config.resp.directives);
    let given_dir = directives.data_dir_without_dir.as_deref().map(directory_of);
    if let Some(path) = given_dir.filter(|it| !it.is_dir()) {
        return Err(format!("dir: {} is not a directory; create it, or mount it", path.display()));
    }
    let mut marker = dir.components().collect::<PathBuf>().into_os_string();
    marker.push(".loading");
    let marker = (config.store.engine == EngineKind::Rocksdb).then(|| PathBuf::from(marker));
    let is_new = marker.is_none() || matches!(DataDir::owner(dir), Ok(None));
    let unfinished =
        marker.as_ref().and_then(|it| std::fs::read_to_string(it).ok()).filter(|_| !is_new);
    if let Some(path) = directives.aof_paths.iter().find(|it| is_new && has_data(it)) {
        return Err(format!(
            "{} holds the append-only files of Redis, which FlareDB does not read, and an RDB file beside them may be older. \
             Start Redis there once more, send it SHUTDOWN SAVE, and move {0} away: FlareDB then loads the RDB file",
            path.display()
        ));
    }
    let has_store = |it: &&PathBuf| matches!(DataDir::owner(it), Ok(Some(_)));
    let is_derived =
        dir.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"flaredb-"));
    let is_moved = is_new && is_derived && marker.is_some();
    if let Some(other) = directives.data_dir_without_dir.iter().find(|it| is_moved && has_store(it))
    {
        return Err(format!(
            "{} holds the store of a start without `dir`, and this one would be empty: rename it to {} to keep its data, or move it away",
            other.display(),
            dir.display()
        ));
    }
    let file = directives.rdb_file.as_ref().filter(|_| is_new || unfinished.is_some());
    let file = match file.map(|path| (path, fingerprint(path))) {
        Some((path, Ok(fingerprint))) => Some((path.clone(), fingerprint)),
        Some((path, Err(error))) if error.kind() != io::ErrorKind::NotFound => {
            return Err(format!("cannot read {}: {error}", path.display()));
        }
        _ => None,
    };
    if unfinished.is_some() && unfinished.as_ref() != file.as_ref().map(|it| &it.1) {
        return Err(format!(
            "{} has loaded only a part of an RDB file, which is now missing or different. It has served no client: remove it, and start again",
            dir.display()
        ));
    }
    let is_alone = config.members().len() == 1 && config.cluster.join.is_empty();
    let known = dir.join(KNOWN_FILES);
    let is_foreign =
        |path: &&PathBuf| file.is_none() && fingerprint(path).is_ok_and(|it| !is_known(dir, &it));
    let warning = directives.rdb_file.iter().find(is_foreign).map(|path| {
        format!(
            "{} is not a file that this store has loaded or written. Only a new store loads it, and SAVE would replace it. \
             To start from it, move {} away. Otherwise move the file away; `flaredb import` can add its keys",
            path.display(),
            dir.display()
        )
    });
    // Stores without `dir` may share the file, and a store of a cluster must come back by itself.
    if let Some(why) = warning.as_ref().filter(|_| is_derived && is_alone) {
        return Err(why.clone());
    }
    let is_beside = is_new && is_alone && marker.is_some() && directives.rdb_file.is_some();
    let others = if is_beside { neighbors(dir) } else { Vec::new() };
    // A directory that the user has renamed, in order to restore a file, has another kind of name.
    let may_be_newer = |other: &&PathBuf| {
        let port = other
            .file_name()
            .and_then(|it| it.to_str()?.trim_start_matches("flaredb-").strip_prefix("data"));
        port.is_some_and(|it| it.trim_start_matches('-').bytes().all(|it| it.is_ascii_digit()))
            && file.as_ref().is_some_and(|it| is_known(other, &it.1))
    };
    if let Some(other) = others.iter().find(may_be_newer) {
        return Err(format!(
            "the store in {} has loaded or written this RDB file, and may hold newer data: rename it to {} to keep its data, or give this one its own --dir",
            other.display(),
            dir.display()
        ));
    }
    let warning = warning.or(others.first().map(|other| {
        format!("{} is a new store: it lacks the data in {}", dir.display(), other.display())
    }));
    let skipped = directives.rdb_file.as_ref().filter(|it| file.is_none() && it.exists());
    let notice = skipped.filter(|_| warning.is_none()).map(|path| {
        format!(
            "{} is not loaded, because this store has its own data. To start from the file, move {} away; `flaredb import` can add its keys",
            path.display(),
            dir.display()
        )
    });
    // A known file that is newer than the list has been put back.
    let modified = |path: &Path| path.metadata().and_then(|it| it.modified()).ok();
    let (warning, notice) = match skipped.is_some_and(|it| modified(it) > modified(&known)) {
        true => (warning.or(notice), None),
        false => (warning, notice),
    };
    match file {
        Some((path, _)) if !is_alone => Err(format!(
            "only a lone store loads {} by itself: move it away, start the cluster, and run `flaredb import` on it",
            path.display()
        )),
        file => Ok(FirstLoad { file, marker, known, warning, notice }),
    }
}

impl FirstLoad {
    /// Writes or removes the marker. Call it before the data directory is opened.
    pub(crate) fn begin(&self) -> Result<(), String> {
        self.warning.iter().for_each(|it| tracing::warn!("{it}"));
        self.notice.iter().for_each(|it| tracing::info!("{it}"));
        let (Some(marker), Some((_, fingerprint))) = (&self.marker, &self.file) else {
            return self.finish();
        };
        let write = || {
            if std::fs::read_to_string(marker).ok().as_ref() != Some(fingerprint) {
                std::fs::create_dir_all(directory_of(marker))?;
                std::fs::write(marker, fingerprint)?;
            }
            std::fs::File::open(marker)?.sync_all().and_then(|()| sync_directory_of(marker))
        };
        write().map_err(|error| format!("cannot write {}: {error}", marker.display()))
    }

    /// Removes the marker.
    pub(super) fn finish(&self) -> Result<(), String> {
        let Some(marker) = self.marker.as_ref().filter(|it| it.exists()) else { return Ok(()) };
        if let Some((_, fingerprint)) = &self.file {
            let written = write_list(&self.known, fingerprint);
            written.map_err(|error| format!("cannot write {}: {error}", self.known.display()))?;
        }
        let removed = std::fs::remove_file(marker).and_then(|()| sync_directory_of(marker));
        removed.map_err(|error| format!("cannot remove {}: {error}", marker.display()))
    }
}
