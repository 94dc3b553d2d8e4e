//! Reads a value from an argument, standard input or a file, up to a size limit.

use crate::exit::Error;
use crate::stdin;
use bytes::Bytes;
use clap::Args;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Far above any store's value limit, so that the store's error reports the actual limit.
const MAX_READ_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
pub(crate) struct ValueArg {
    /// The value, or - for standard input (put -- before a value that starts with a dash)
    #[arg(conflicts_with = "file", allow_negative_numbers = true)]
    value: Option<String>,
    /// Read the value from a file
    #[arg(long, value_name = "PATH", value_parser = crate::args::path())]
    file: Option<PathBuf>,
}

impl ValueArg {
    /// The contents of a file, or of standard input for `-`.
    pub(crate) fn of_path(path: &Path) -> ValueArg {
        match path == Path::new("-") {
            true => ValueArg { value: Some("-".to_owned()), file: None },
            false => ValueArg { value: None, file: Some(path.to_owned()) },
        }
    }

    pub(crate) async fn read(&self) -> Result<Bytes, Error> {
        match (&self.file, self.value.as_deref()) {
            (Some(path), _) => {
                stdin::claim_if_named(path, "the data").map_err(Error::Usage)?;
                let file =
                    tokio::fs::File::open(path).await.map_err(|error| unreadable(path, &error))?;
                bounded(file)
                    .await
                    .map_err(|error| unreadable(path, &error))?
                    .ok_or_else(|| too_large(&path.display()))
            }
            (None, Some("-")) => {
                stdin::claim("the data").map_err(Error::Usage)?;
                bounded(tokio::io::stdin())
                    .await
                    .map_err(|error| Error::io("cannot read standard input", &error))?
                    .ok_or_else(|| too_large(&"standard input"))
            }
            (None, Some(text)) => Ok(Bytes::copy_from_slice(text.as_bytes())),
            (None, None) => Err(Error::Usage(
                "no value was given: pass VALUE, - for standard input, or --file PATH".into(),
            )),
        }
    }
}

/// Reads to the end. `None` if the input exceeds `MAX_READ_BYTES`.
async fn bounded(from: impl AsyncRead + Unpin) -> std::io::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    from.take(MAX_READ_BYTES + 1).read_to_end(&mut bytes).await?;
    Ok((bytes.len() as u64 <= MAX_READ_BYTES).then(|| bytes.into()))
}

fn unreadable(path: &Path, error: &std::io::Error) -> Error {
    Error::io(&format!("cannot read {}", path.display()), error)
}

fn too_large(what: &dyn std::fmt::Display) -> Error {
    Error::Usage(format!(
        "{what} is larger than {} MiB, which exceeds any store's value limit",
        MAX_READ_BYTES >> 20
    ))
}
