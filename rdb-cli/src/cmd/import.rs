//! `flaredb import`: copies a file, or a database of a running Redis or Valkey, to one namespace.
//!
//! Invariant: the first write of a key replaces whatever it holds, so an import can always be run again.

mod collections;
mod file;
mod redis;
mod skipped;
mod write;

use crate::args::Shared;
use crate::exit::Error;
use crate::location::Location;
use crate::records::FileFormat;
use clap::Args;
use std::process::ExitCode;

/// Arguments of `import`.
#[derive(Args, Debug)]
pub(crate) struct Import {
    /// A path, - for stdin, s3://BUCKET/KEY, or `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DB]`
    ///
    /// Other users can see command lines, so prefer FLAREDB_SOURCE_PASSWORD to a password in the URL.
    // Not parsed by clap, whose errors would repeat a password.
    source: String,
    /// A file's format [default: from its name or its first character]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Read and check everything, and count the records, without writing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    redis: redis::Flags,
}

impl Import {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let Import { source, format, dry_run, redis } = self;
        let usage = |why: &str| Error::Usage(format!("invalid SOURCE: {why}"));
        match redis::Address::parse(&source).map_err(usage)? {
            Some(_) if format.is_some() => Err(usage("--format applies only to a file")),
            Some(address) => redis::run(address, redis, dry_run, shared).await,
            None if redis != redis::Flags::default() => Err(usage(
                "--cluster-node, --stale and the --source flags apply only to a Redis URL",
            )),
            None => {
                let file = location(&source).map_err(|why| usage(&why))?;
                file::FileImport { file, format, dry_run }.run(shared).await
            }
        }
    }
}

/// Parses a file's location. Does not repeat what may be a mistyped URL with a password.
fn location(text: &str) -> Result<Location, String> {
    const FORMS: &str =
        "give a path, -, s3://BUCKET/KEY, redis://HOST:PORT/DB or rediss://HOST:PORT/DB";
    let has_password = text.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'));
    match (text.parse(), text.split_once("://")) {
        (Ok(Location::Path(path)), _) if has_password && !path.exists() => {
            Err(format!("it is neither a file nor a URL; {FORMS}"))
        }
        (Err(_), Some((scheme, _))) if !scheme.eq_ignore_ascii_case("s3") => {
            Err(format!("this kind of URL is not supported; {FORMS}"))
        }
        (parsed, _) => parsed,
    }
}
