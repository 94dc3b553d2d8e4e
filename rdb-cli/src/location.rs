//! Reads and writes the FILE arguments of commands: a path, `-` or `s3://BUCKET/KEY`.
//!
//! Invariant: a regular file or an S3 object appears, or replaces an earlier one, only when it is
//! complete and durable. It replaces one only with `--yes`.

mod encryption;
mod folder;
mod s3;

pub(crate) use encryption::{Cipher, Identities, Input, Keys, Recipients, decrypt};
pub(crate) use folder::{Folder, NewFile};

use crate::escape::Guard;
use crate::exit::{self, Error};
use crate::signals::Signals;
use crate::stdin;
use rdb_server::config::{ThisHost, expand_home};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tempfile::NamedTempFile;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// Standard input or output.
    Standard,
    Path(PathBuf),
    S3(s3::Object),
}

/// What a write does with a file that is in its way.
#[derive(Clone, Copy)]
pub(crate) enum InTheWay {
    Refused,
    /// The user has said `--yes`.
    Replaced,
    /// A local file that begins with this, or is encrypted as the new one will be, moves to `FILE.previous`. Any other is refused.
    Moved(&'static [u8]),
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Location, String> {
        match text.split_once("://") {
            // Treated as files, these would replace what the shell redirected them to.
            None if ["-", "/dev/stdin", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"]
                .contains(&text) =>
            {
                Ok(Location::Standard)
            }
            None if text.is_empty() => {
                Err("it is empty; give a path, - or s3://BUCKET/KEY".to_owned())
            }
            None => Ok(Location::Path(expand_home(text.into(), &ThisHost))),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                rest.parse().map(Location::S3)
            }
            Some((scheme, _)) => {
                Err(format!("{scheme}:// is not supported; give a path, - or s3://BUCKET/KEY"))
            }
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Standard => f.write_str("-"),
            Location::Path(path) => path.display().fmt(f),
            Location::S3(object) => object.fmt(f),
        }
    }
}

impl Location {
    /// The name in lower case, without the `.age` of an encrypted file.
    pub(crate) fn plain_name(&self) -> String {
        self.to_string().to_lowercase().trim_end_matches(".age").to_owned()
    }

    /// The extension of that name.
    pub(crate) fn extension(&self) -> Option<String> {
        let name = self.plain_name();
        Some(Path::new(&name).extension()?.to_str()?.to_owned())
    }

    /// The error for a file that is not replaced.
    fn kept(&self) -> Error {
        Error::Usage(format!(
            "{self} exists. It is unchanged: choose another name, or give --yes to replace it"
        ))
    }

    /// Opens the contents as a file that can be read repeatedly. Anything but a regular file is
    /// first copied to an unnamed temporary file.
    pub(crate) async fn open(&self, identities: &Identities) -> Result<Input, Error> {
        let claimed = match self {
            Location::Standard => stdin::claim("the data"),
            Location::Path(path) => stdin::claim_if_named(path, "the data"),
            Location::S3(_) => Ok(()),
        };
        claimed.map_err(Error::Usage)?;
        let identities = identities.load()?;
        let input = self
            .try_open()
            .await
            .map_err(|error| error.to_string())
            .and_then(|file| Input::new(file, identities));
        input.map_err(|why| Error::Io(format!("cannot read {self}: {why}")))
    }

    async fn try_open(&self) -> io::Result<File> {
        let temporary = || {
            tempfile::tempfile().map_err(|error| {
                io::Error::other(format!("cannot create a temporary copy (set TMPDIR): {error}"))
            })
        };
        let mut copy;
        match self {
            Location::Path(path) => {
                let mut file = File::open(path)?;
                if file.metadata()?.is_file() {
                    return Ok(file);
                }
                copy = temporary()?;
                io::copy(&mut file, &mut copy)?;
            }
            Location::Standard => {
                copy = temporary()?;
                io::copy(&mut io::stdin().lock(), &mut copy)?;
            }
            Location::S3(object) => {
                copy = temporary()?;
                object.download(&mut copy).await?;
            }
        }
        copy.rewind()?;
        Ok(copy)
    }

    /// Writes the contents that `fill` produces. If it fails or a signal arrives, they are discarded.
    pub(crate) async fn write<T>(
        &self,
        (recipients, in_the_way): (&Recipients, InTheWay),
        fill: impl AsyncFnOnce(&mut Writer<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let cipher = recipients.cipher(self)?;
        let guard = Guarded { in_the_way, is_encrypted: cipher.is_some() };
        let sink = self.create(guard).await.map_err(|error| self.write_failed(&error))?;
        // A stream has nothing to clean up, and a blocked write to it must stay interruptible.
        let mut signals = match sink {
            Sink::Stream(_) => None,
            _ => Some(Signals::listen()?),
        };
        let mut writer = Writer { location: self, sink, cipher };
        let failed = |error| self.write_failed(&error);
        let written = async {
            let prepare = async {
                let filled = fill(&mut writer).await?;
                if let Some(cipher) = writer.cipher.take() {
                    writer.write(&cipher.finish().map_err(failed)?).await?;
                }
                writer.sink.flush().await.map_err(failed)?;
                Ok::<_, Error>(filled)
            };
            let filled = unless_interrupted(&mut signals, prepare).await;
            let filled =
                filled.ok_or_else(|| Error::Io(format!("interrupted; {self} is unchanged")))??;
            match unless_interrupted(&mut signals, writer.sink.commit(guard)).await {
                Some(committed) => committed.map(|()| filled).map_err(failed),
                None => {
                    Err(Error::Io(format!("interrupted; {self} is either unchanged or complete")))
                }
            }
        };
        let written = written.await;
        if written.is_err() {
            unless_interrupted(&mut signals, writer.sink.discard()).await;
        }
        written
    }

    async fn create(&self, guard: Guarded) -> io::Result<Sink> {
        let stream = |out| Ok(Sink::Stream(BufWriter::new(out)));
        let path = match self {
            Location::Standard => {
                return stream(Box::new(Guard::new(io::stdout())) as Box<dyn Write>);
            }
            Location::S3(object) => {
                let may_replace = matches!(guard.in_the_way, InTheWay::Replaced);
                return object.upload(may_replace).await.map(Sink::S3);
            }
            Location::Path(path) => path,
        };
        // A rename would replace a device, a pipe or a symbolic link instead of writing to it.
        let path = match fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => fs::canonicalize(path)?,
            Ok(_) => return stream(Box::new(Guard::new(File::options().write(true).open(path)?))),
            Err(_) if path.is_symlink() => {
                return Err(io::Error::other("it is a broken symbolic link"));
            }
            Err(_) => std::path::absolute(path)?,
        };
        guard.moves(&path)?;
        let mut builder = tempfile::Builder::new();
        let partial =
            builder.prefix(".flaredb-").suffix(".partial").tempfile_in(directory_of(&path))?;
        Ok(Sink::File(BufWriter::new(partial), path))
    }

    fn write_failed(&self, error: &io::Error) -> Error {
        match self {
            Location::Standard => Error::io("cannot write -", error),
            _ if error.kind() == io::ErrorKind::AlreadyExists => self.kept(),
            // Only on stdout does a broken pipe mean that the reader has seen enough.
            _ => Error::Io(format!("cannot write {self}: {error}")),
        }
    }
}

#[derive(Clone, Copy)]
struct Guarded {
    in_the_way: InTheWay,
    is_encrypted: bool,
}

impl Guarded {
    /// Returns the name to which the file at `path` must move first, if any.
    ///
    /// # Errors
    /// `AlreadyExists` if it must stay.
    fn moves(self, path: &Path) -> io::Result<Option<PathBuf>> {
        // An empty file, as `mktemp` makes it, has nothing to lose.
        let has_data = |path: &Path| path.metadata().is_ok_and(|it| it.len() > 0);
        let magic = match self.in_the_way {
            _ if !has_data(path) => return Ok(None),
            InTheWay::Replaced => return Ok(None),
            InTheWay::Refused => return Err(io::ErrorKind::AlreadyExists.into()),
            InTheWay::Moved(magic) => magic,
        };
        let is_earlier = |path: &Path| {
            let mut head = Vec::new();
            let read = File::open(path).and_then(|it| it.take(64).read_to_end(&mut head));
            read.is_ok()
                && (head.starts_with(magic)
                    || (self.is_encrypted && encryption::is_encrypted(&head)))
        };
        let previous = path.with_added_extension("previous");
        match is_earlier(path) && (!has_data(&previous) || is_earlier(&previous)) {
            true => Ok(Some(previous)),
            false => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Runs `work`, or returns `None` as soon as a signal arrives.
async fn unless_interrupted<T>(
    signals: &mut Option<Signals>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let Some(signals) = signals else {
        return Some(work.await);
    };
    tokio::select! {
        biased;
        _ = signals.next() => None,
        done = work => Some(done),
    }
}

/// A location that is being written.
pub(crate) struct Writer<'a> {
    location: &'a Location,
    sink: Sink,
    cipher: Option<Cipher>,
}

impl Writer<'_> {
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let encrypted = self.cipher.as_mut().map(|it| it.encrypt(bytes)).transpose();
        let encrypted = encrypted.map_err(|error| self.location.write_failed(&error))?;
        let bytes = encrypted.as_deref().unwrap_or(bytes);
        let written = match &mut self.sink {
            Sink::Stream(out) => out.write_all(bytes),
            Sink::File(out, _) => out.write_all(bytes),
            Sink::S3(upload) => upload.write(bytes).await,
        };
        written.map_err(|error| self.location.write_failed(&error))
    }
}

enum Sink {
    Stream(BufWriter<Box<dyn Write>>),
    /// A temporary file, and the path that it is renamed to.
    File(BufWriter<NamedTempFile>, PathBuf),
    S3(s3::Upload),
}

impl Sink {
    /// Makes the contents durable, without replacing the earlier ones.
    async fn flush(&mut self) -> io::Result<()> {
        match self {
            Sink::Stream(out) => out.flush(),
            Sink::File(out, _) => {
                out.flush()?;
                out.get_ref().as_file().sync_all()
            }
            Sink::S3(upload) => upload.flush().await,
        }
    }

    /// Replaces the earlier contents with the flushed ones.
    async fn commit(&mut self, guard: Guarded) -> io::Result<()> {
        match self {
            Sink::Stream(_) => Ok(()),
            Sink::File(out, path) => {
                if let Some(previous) = guard.moves(path)? {
                    fs::rename(&path, &previous)?;
                    exit::note(&format!("flaredb: the earlier file is now {}", previous.display()));
                }
                fs::rename(out.get_ref().path(), &path)?;
                out.get_mut().disable_cleanup(true);
                File::open(directory_of(path))?.sync_all()
            }
            Sink::S3(upload) => upload.complete().await,
        }
    }

    async fn discard(self) {
        if let Sink::S3(upload) = self {
            upload.abort().await;
        }
    }
}
