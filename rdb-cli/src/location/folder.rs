//! A directory or an S3 prefix that holds many files, one level of subdirectories deep.
//!
//! Invariant: a file appears only when it is complete and durable.

use super::{Location, s3};
use crate::exit::Error;
use std::fs::{self, File};
use std::io::{self, BufReader, Cursor, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

/// An object up to this size is downloaded into memory.
const MAX_IN_MEMORY_BYTES: u64 = 2 << 20;
const PARTIAL: (&str, &str) = (".flaredb-point-", ".partial");
/// A partial file that has not grown for this long is from a writer that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(crate) enum Folder {
    Directory(PathBuf),
    S3(s3::Prefix),
}

/// A file that is being written. Dropping it discards it.
pub(crate) struct NewFile(Target);

enum Target {
    File(NamedTempFile, PathBuf),
    /// A small object takes one request.
    Small(s3::Prefix, String, Vec<u8>),
    Large(s3::Upload),
}

impl Location {
    pub(crate) fn folder(&self) -> Result<Folder, Error> {
        match self {
            Location::Path(path) if !path.is_file() => Ok(Folder::Directory(path.clone())),
            Location::S3(object) => s3::Prefix::new(object)
                .map(Folder::S3)
                .map_err(|error| Error::Io(format!("cannot use {self}: {error}"))),
            _ => Err(Error::Usage(format!(
                "{self} is no archive: that is a directory or s3://BUCKET/PREFIX, which `flaredb backup follow` writes"
            ))),
        }
    }

    /// Parses the argument of an archive, which may end with a slash.
    pub(crate) fn of_folder(text: &str) -> Result<Location, String> {
        if text.contains("://") { text.trim_end_matches('/').parse() } else { text.parse() }
    }
}

impl Folder {
    /// The files that `parse` accepts, given their names and sizes. A directory that does not exist is empty.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        parse: fn(&str, u64) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut found = Vec::new();
        match self.clone() {
            Folder::S3(prefix) => {
                prefix.list(|name, bytes| found.extend(parse(name, bytes))).await?
            }
            Folder::Directory(root) => {
                let walk = move || {
                    visit(&root, |name, _, it| found.extend(parse(name, it.len()))).map(|()| found)
                };
                return spawn_blocking(walk).await?;
            }
        }
        Ok(found)
    }

    /// Reads a file of this size.
    pub(crate) async fn open(&self, name: &str, bytes: u64) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Folder::Directory(root) => Ok(Box::new(BufReader::new(File::open(root.join(name))?))),
            Folder::S3(prefix) if bytes <= MAX_IN_MEMORY_BYTES => {
                Ok(Box::new(Cursor::new(prefix.get(name, bytes).await?)))
            }
            Folder::S3(prefix) => {
                let mut copy = tempfile::tempfile()?;
                prefix.download(name, &mut copy).await?;
                copy.rewind()?;
                Ok(Box::new(BufReader::new(copy)))
            }
        }
    }

    /// `None` if there is no such file.
    pub(crate) async fn size(&self, name: &str) -> io::Result<Option<u64>> {
        let size = match self {
            Folder::S3(prefix) => prefix.size(name).await,
            Folder::Directory(root) => fs::metadata(root.join(name)).map(|it| it.len()),
        };
        size.map(Some).or_else(|error| ignore_not_found(error).map(|()| None))
    }

    /// The first `bytes` of a file that has at least as many.
    pub(crate) async fn start_of(&self, name: &str, bytes: u64) -> io::Result<Vec<u8>> {
        let mut start = Vec::new();
        match self {
            Folder::S3(prefix) => start.extend(prefix.get(name, bytes).await?),
            Folder::Directory(root) => {
                File::open(root.join(name))?.take(bytes).read_to_end(&mut start)?;
            }
        }
        Ok(start)
    }

    pub(crate) fn create(&self, name: &str) -> io::Result<NewFile> {
        let path = match self {
            Folder::S3(prefix) => {
                return Ok(NewFile(Target::Small(prefix.clone(), name.to_owned(), Vec::new())));
            }
            Folder::Directory(root) => std::path::absolute(root.join(name))?,
        };
        let directory = super::directory_of(&path);
        if !directory.is_dir() {
            fs::create_dir_all(directory)?;
            directory.ancestors().skip(1).take(2).try_for_each(|it| File::open(it)?.sync_all())?;
        }
        let mut builder = tempfile::Builder::new();
        let partial = builder.prefix(PARTIAL.0).suffix(PARTIAL.1).tempfile_in(directory)?;
        Ok(NewFile(Target::File(partial, path)))
    }

    /// Also removes its directory, if that is then empty.
    pub(crate) async fn remove(&self, name: &str) -> io::Result<()> {
        let removed = match self {
            Folder::S3(prefix) => prefix.remove(name).await,
            Folder::Directory(root) => {
                let path = root.join(name);
                let remove = move || {
                    fs::remove_file(&path)
                        .map(|()| drop(fs::remove_dir(super::directory_of(&path))))
                };
                spawn_blocking(remove).await?
            }
        };
        removed.or_else(ignore_not_found)
    }

    /// Removes what killed writers have left.
    pub(crate) async fn remove_partial_files(&self) -> io::Result<()> {
        let Folder::Directory(root) = self.clone() else { return Ok(()) };
        let remove = |name: &str, path: &Path, metadata: fs::Metadata| {
            let is_partial = name.contains(&format!("/{}", PARTIAL.0)) && name.ends_with(PARTIAL.1);
            let age = metadata.modified().ok().and_then(|it| it.elapsed().ok());
            if is_partial && age.is_some_and(|age| age > ABANDONED_AFTER) {
                drop(fs::remove_file(path));
            }
        };
        spawn_blocking(move || visit(&root, remove)).await?
    }
}

fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Calls `visit` for each file in the subdirectories whose names begin with a digit. Others, such as `lost+found`, may be
/// unreadable. Another process may remove files meanwhile.
fn visit(root: &Path, mut visit: impl FnMut(&str, &Path, fs::Metadata)) -> io::Result<()> {
    let entries = |path: &Path| match fs::read_dir(path) {
        Ok(entries) => entries.collect::<io::Result<Vec<_>>>(),
        Err(error) => ignore_not_found(error).map(|()| Vec::new()),
    };
    for directory in entries(root)? {
        let day = directory.file_name().to_string_lossy().into_owned();
        if !day.starts_with(|c: char| c.is_ascii_digit()) || !directory.path().is_dir() {
            continue;
        }
        for file in entries(&directory.path())? {
            let (name, path) = (format!("{day}/{}", file.file_name().display()), file.path());
            match fs::metadata(&path) {
                Ok(metadata) if metadata.is_file() => visit(&name, &path, metadata),
                other => other.map(drop).or_else(ignore_not_found)?,
            }
        }
    }
    Ok(())
}

impl NewFile {
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.0 {
            Target::File(file, _) => file.write_all(bytes)?,
            Target::Large(upload) => upload.write(bytes).await?,
            Target::Small(prefix, name, buffer) => {
                buffer.extend(bytes);
                if buffer.len() >= s3::PART_BYTES {
                    let mut upload = prefix.upload(name).await?;
                    upload.write(buffer).await?;
                    self.0 = Target::Large(upload);
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn finish(self) -> io::Result<()> {
        match self.0 {
            Target::Small(prefix, name, buffer) => prefix.put(&name, buffer).await,
            Target::Large(mut upload) => {
                let completed = match upload.flush().await {
                    Ok(()) => upload.complete().await,
                    failed => failed,
                };
                if completed.is_err() {
                    upload.abort().await;
                }
                completed
            }
            Target::File(file, path) => {
                let commit = move || {
                    file.as_file().sync_all()?;
                    file.persist(&path)?;
                    File::open(super::directory_of(&path))?.sync_all()
                };
                spawn_blocking(commit).await?
            }
        }
    }

    /// Also releases the parts of an upload.
    pub(crate) async fn discard(self) {
        if let Target::Large(upload) = self.0 {
            upload.abort().await;
        }
    }
}
