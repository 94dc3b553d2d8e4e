//! Generates a token's secret, and prints or saves it.
//!
//! Invariants: a secret that may be in effect reaches the user even if the command fails, which is why the CLI and not
//! the store generates it. A saved secret is on disk before it is sent, and replaces the file only once it is in effect.

use super::{COLUMNS, item, secret_file, warn_of_pending};
use crate::args::{Shared, path};
use crate::exit::{self, Error};
use crate::output::Output;
use clap::Args;
use rdb_client::{ClientError, Outcome};
use rdb_proto::auth::{Token, TokenChange};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

const MAX_FILE_BYTES: usize = 1024;
const WITH_SECRET: &[&str] = &["NAME", "SECRET", "GRANTS", "EXPIRES", "NOTES"];

#[derive(Args, Debug)]
pub(crate) struct Save {
    /// Write the secret to this private file instead of printing it. Only `token rotate` replaces a file, and only if it succeeds; the file keeps its owner and mode
    #[arg(long, value_name = "FILE", value_parser = path())]
    save: Option<PathBuf>,
}

pub(super) struct Secret {
    pub(super) text: String,
    /// A temporary file that holds it, and the file to replace.
    saved: Option<(NamedTempFile, PathBuf)>,
}

impl Secret {
    pub(super) fn new(Save { save }: Save, may_replace: bool) -> Result<Secret, Error> {
        let text = rdb_types::grant::secret(rand::random());
        let write = |path: &Path| -> io::Result<_> {
            if path.is_file() && !may_replace {
                return Err(io::Error::other(
                    "it exists and may hold another secret; remove it or choose another file",
                ));
            }
            let is_secret = |text: String| {
                text.len() <= MAX_FILE_BYTES && !text.trim().contains(char::is_whitespace)
            };
            let read = || io::read_to_string(File::open(path)?.take(MAX_FILE_BYTES as u64 + 1));
            if path.is_file() && !read().is_ok_and(is_secret) {
                return Err(io::Error::other(
                    "it holds something else than a token's secret; choose another file",
                ));
            }
            secret_file::prepare(path, &format!("{text}\n"), 0o600)
        };
        let saved = save.map(|path| {
            write(&path)
                .map_err(|error| Error::io(&format!("cannot write {}", path.display()), &error))
        });
        Ok(Secret { saved: saved.transpose()?, text })
    }

    /// Hands over the secret if the change to token `name` may have happened, and returns the change's result.
    pub(super) fn deliver(
        self,
        shared: &Shared,
        name: &str,
        result: Result<TokenChange, ClientError>,
    ) -> Result<TokenChange, Error> {
        let token = match &result {
            Ok(change) if change.secret.is_empty() => {
                return Err(Error::Io(format!(
                    "another command changed token {name} at the same time; no secret was set"
                )));
            }
            Ok(change) => change.token.clone().unwrap_or_default(),
            Err(error) if error.outcome == Outcome::Unknown => {
                exit::note(
                    "flaredb: the command did not finish, but the new secret may be in effect: keep it",
                );
                Token { name: name.to_owned(), ..Token::default() }
            }
            Err(_) => return Ok(result?),
        };
        let printed = self.saved.is_none().then_some(self.text.as_str());
        if let Some((mut file, mut path)) = self.saved {
            file.disable_cleanup(true);
            if result.is_err() || std::fs::rename(&file, &path).is_err() {
                file.path().clone_into(&mut path);
            }
            exit::note(&format!("flaredb: the secret is in {}", path.display()));
        }
        let mut out =
            Output::one(shared.output, if printed.is_some() { WITH_SECRET } else { COLUMNS });
        if out.add(item(&token, printed)).and_then(|()| out.end()).is_err() && printed.is_some() {
            return Err(Error::Io(format!(
                "token {name} has a new secret, but it could not be printed: rotate the token, or replace a lost root token with `rdb-server --root-token-file`"
            )));
        }
        let change = result?;
        warn_of_pending(&change);
        if printed.is_some() {
            exit::note("flaredb: the secret is shown only once");
        }
        Ok(change)
    }
}
