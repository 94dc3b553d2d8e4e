//! Decides whether a starting store loads an RDB file.
//!
//! A marker beside the data directory is written before that directory exists, and is removed once the load is complete. A store
//! that finds it serves nothing until it has loaded the same file again.
//!
//! Invariant: a lone store never starts empty beside the data of Redis or of a stopped store, nor beside a file that was put there
//! to be restored.

use super::known_files::{Origin, fingerprint, note_file, origin};
use super::{directory_of, sync_directory_of};
use crate::config::{Config, EngineKind};
use crate::server::preflight::has_other_members;
use rdb_storage::{DataDir, DataDirError};
use std::io;
use std::path::{Path, PathBuf};

/// The load that a start needs, if any.
pub(crate) struct FirstLoad {
    /// The file, and what tells it from another.
    pub(super) file: Option<(PathBuf, String)>,
    /// `None` for a store in memory, which is always new.
    marker: Option<PathBuf>,
    data_dir: PathBuf,
    /// What to say of a file or a store that is ignored.
    warning: Option<String>,
    /// What to say of a known file, which is not loaded again.
    notice: Option<String>,
}

/// The stores that other ports or directives have created beside a data directory.
fn neighbors(data_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory_of(data_dir)).into_iter().flatten().flatten();
    let has_usual_name = |name: &str| {
        (name == "data" || ["data-", "flaredb-"].iter().any(|it| name.starts_with(it)))
            && !name.ends_with(".old")
    };
    let paths = entries
        .filter(|it| it.file_name().to_str().is_some_and(has_usual_name))
        .map(|it| it.path());
    paths.filter(|it| matches!(DataDir::owner(it), Ok(Some(_)))).collect()
}

/// Whether a directory has a name that the port and `dir` choose for `dump.rdb`. One that the user has copied, or renamed in order to
/// restore a file, has another.
fn is_for_default_file(data_dir: &Path) -> bool {
    let name = data_dir.file_name().and_then(|it| it.to_str()).unwrap_or_default();
    let port = name.strip_prefix("data-").filter(|it| it.parse::<u16>().is_ok());
    port.is_some() || ["data", "flaredb-data"].contains(&name)
}

fn is_running(data_dir: &Path) -> bool {
    let owner = DataDir::owner(data_dir).ok().flatten();
    owner
        .is_some_and(|id| matches!(DataDir::inspect(data_dir, id), Err(DataDirError::InUse { .. })))
}

/// How the store's RDB file relates to it. Stores on several ports may share one, so each takes the others' files for its own.
fn origin_of_file(config: &Config) -> Option<Origin> {
    let (dir, path) = (&config.store.data_dir, config.rdb_file());
    let is_own = |it: &PathBuf| is_for_default_file(it) && origin(it, &path) == Some(Origin::Own);
    let is_shared = || neighbors(dir).iter().any(is_own);
    origin(dir, &path).map(|it| if it == Origin::Own || is_shared() { Origin::Own } else { it })
}

/// Whether a save that nobody has asked for may write the store's RDB file.
pub(super) fn is_replaceable(config: &Config) -> bool {
    config.store.engine != EngineKind::Rocksdb
        || origin_of_file(config).is_none_or(|it| matches!(it, Origin::Own | Origin::Touched))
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
    let aof = directives.aof_paths.iter().find(|it| has_data(it));
    if let Some(path) = aof.filter(|_| is_new) {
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
    // A store that joins gets its data from the cluster. The file may be that of the store which it replaces.
    let is_loading = (is_new && config.cluster.join.is_empty()) || unfinished.is_some();
    let file = directives.rdb_file.as_ref().filter(|_| is_loading);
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
    let skipped = directives.rdb_file.as_ref().filter(|_| file.is_none());
    // A store of a cluster must come back by itself. Its founder has no flag that names the others.
    let may_stop = || is_alone && !has_other_members(dir);
    let (mut warning, mut notice) = (None, None);
    if let Some(path) = aof {
        let text = format!(
            "{0} holds append-only files, so Redis has run here and this store lacks its writes. To start from them, send that Redis SHUTDOWN SAVE, \
             move {0} away and run `mv {1} {1}.old`. Otherwise only move {0} away",
            path.display(),
            dir.display()
        );
        if may_stop() {
            return Err(text);
        }
        warning = Some(format!(
            "{} holds the append-only files of Redis, which are not read",
            path.display()
        ));
    }
    if let Some((path, found)) = skipped.and_then(|path| Some((path, origin_of_file(config)?))) {
        let what = match found {
            Origin::Own => "is not loaded, because this store has its own data",
            Origin::PutBack | Origin::Touched => {
                "has been put back or touched, but only a new store loads it"
            }
            Origin::Foreign => {
                "is not a file that this store has loaded or written, and only a new store loads it"
            }
        };
        let text = format!(
            "{0} {what}. To start from it, run `mv {1} {1}.old`. Otherwise move the file away; `flaredb import` can add its keys",
            path.display(),
            dir.display()
        );
        match found {
            Origin::Own => notice = Some(text),
            _ if may_stop() => return Err(text),
            _ => {
                warning = Some(format!(
                    "{} is not this store's own file, so it is neither loaded nor replaced by the rules of `save`: move it away; `flaredb import` can add its keys",
                    path.display()
                ));
            }
        }
    }
    let is_beside = is_new && is_alone && marker.is_some() && directives.rdb_file.is_some();
    let others = if is_beside { neighbors(dir) } else { Vec::new() };
    let is_predecessor = |other: &&PathBuf| {
        let has_file =
            file.as_ref().is_some_and(|it| origin(other, &it.0) != Some(Origin::Foreign));
        is_for_default_file(other) && (has_file || (is_for_default_file(dir) && !is_running(other)))
    };
    if let Some(other) = others.iter().find(is_predecessor) {
        return Err(format!(
            "{} holds the store of a start with another port or `dir`, and this one would lack its data: rename it to {} to keep that, or give this one its own --dir",
            other.display(),
            dir.display()
        ));
    }
    let warning = warning.or(others.first().map(|other| {
        format!("{} is a new store: it lacks the data in {}", dir.display(), other.display())
    }));
    match file {
        Some((path, _)) if !is_alone => Err(format!(
            "only a lone store loads {} by itself: move it away, start the cluster, and run `flaredb import` on it",
            path.display()
        )),
        file => Ok(FirstLoad { file, marker, data_dir: dir.clone(), warning, notice }),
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
        if let Some((path, _)) = &self.file {
            let written = note_file(&self.data_dir, path);
            written
                .map_err(|error| format!("cannot write in {}: {error}", self.data_dir.display()))?;
        }
        let removed = std::fs::remove_file(marker).and_then(|()| sync_directory_of(marker));
        removed.map_err(|error| format!("cannot remove {}: {error}", marker.display()))
    }
}
