//! `flaredb import`: copies a file, or a running Redis or Valkey, to the cluster.
//!
//! Every source ends in [`crate::migration::importer`].

pub(crate) mod collections;
mod file;
pub(super) mod rdb;
mod skipped;
pub(crate) mod write;

use crate::args::{Shared, path};
use crate::exit::Error;
use crate::location::{Identities, Location};
use crate::migration::importer::Permit;
use crate::migration::redis::{Access, Address, Role};
use crate::migration::{Migration, Mode};
use crate::records::{self, FileFormat, foreign};
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;

/// Arguments of `import`.
#[derive(Args, Debug)]
pub(crate) struct Import {
    /// A path, - for stdin, s3://BUCKET/KEY, or `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DB]`
    ///
    /// Other users can see command lines, so prefer FLAREDB_SOURCE_PASSWORD to a password in the URL.
    // Not parsed by clap, whose errors would repeat a password.
    source: String,
    /// A file's format [default: from its name or its first bytes]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Read and check everything, and count the records, without writing
    #[arg(long, conflicts_with_all = ["follow", "verify", "delete"])]
    dry_run: bool,
    #[command(flatten)]
    permit: Permit,
    /// Import etcd's keys that have a lease as permanent ones [default: list them, and exit with 1]
    #[arg(long)]
    without_leases: bool,
    /// Let --delete remove keys that the target had, and copy again after a cutover
    #[arg(long)]
    yes: bool,
    /// Only this database of an RDB file
    #[arg(long, value_name = "N")]
    database: Option<u32>,
    #[command(flatten)]
    identities: Identities,
    #[command(flatten)]
    server: Server,
}

#[derive(Args, Debug, Default, PartialEq)]
struct Server {
    #[command(flatten)]
    mode: Mode,
    /// Copy each database to the namespace in which SELECT finds it; the default without -n or a database in the URL
    #[arg(long)]
    all_databases: bool,
    /// Trust the CA certificates in this PEM file for rediss:// [default: the system's]
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_ca: Option<PathBuf>,
    /// A client certificate for rediss://
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Copy only the keys of this one node of a Redis Cluster
    #[arg(long, conflicts_with_all = ["follow", "verify", "delete"])]
    cluster_node: bool,
    /// Copy from a replica that has lost its primary; it can lack any number of writes
    #[arg(long)]
    stale: bool,
}

fn usage(why: &str) -> Error {
    Error::Usage(format!("invalid SOURCE: {why}"))
}

impl Import {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match Address::parse(&self.source).map_err(usage)? {
            Some(_)
                if self.format.is_some()
                    || self.database.is_some()
                    || self.identities != Identities::default() =>
            {
                Err(usage("--format, --database and --identity apply only to a file"))
            }
            Some(address) => {
                self.server
                    .migration(address, (self.dry_run, self.yes, self.permit), shared)?
                    .run()
                    .await
            }
            None if self.server != Server::default() => Err(usage(
                "--follow, --verify and the other flags for a server apply only to a Redis URL",
            )),
            None => self.import_file(shared).await,
        }
    }

    async fn import_file(self, shared: &Shared) -> Result<ExitCode, Error> {
        let Import {
            source,
            format,
            dry_run,
            database,
            identities,
            yes,
            permit,
            without_leases,
            ..
        } = self;
        let file = location(&source).map_err(|why| usage(&why))?;
        if let Location::Path(path) = &file
            && let Some(advice) = foreign::advice_for_directory(path)
        {
            return Err(Error::Io(format!("{file}: {advice}. Nothing was imported")));
        }
        let input = file.open(&identities).await?;
        let head =
            input.reader().and_then(records::decompress).map_or(Vec::new(), |(head, ..)| head);
        // An export of release 0.3.0 can be text with any name.
        let is_text = head.len() >= "key,value".len()
            && !head.starts_with(b"REDIS")
            && !head.starts_with(b"VALKEY")
            && !head.contains(&0);
        let is_named =
            format.or(FileFormat::of(&file).filter(|_| !is_text)) == Some(FileFormat::Rdb);
        match is_named || rdb_redis::dump::is_file(&head) {
            true => {
                rdb::RdbImport {
                    file,
                    input,
                    database,
                    dry_run,
                    yes,
                    permit,
                    shared: shared.clone(),
                }
                .run()
                .await
            }
            false if database.is_some() => Err(usage("--database applies only to an RDB file")),
            false => {
                file::FileImport {
                    file,
                    input,
                    format,
                    dry_run,
                    permit,
                    without_leases,
                    shared: shared.clone(),
                }
                .run()
                .await
            }
        }
    }
}

impl Server {
    fn migration(
        self,
        address: Address,
        (dry_run, yes, permit): (bool, bool, Permit),
        shared: &Shared,
    ) -> Result<Migration, Error> {
        let names_one = address.database.is_some() || shared.given_namespace().is_some();
        if names_one && self.all_databases {
            return Err(usage("--all-databases takes no -n, and no database in the URL"));
        }
        let access = Access {
            address,
            role: Role::Source,
            ca: self.source_ca,
            certificate: self.source_cert.zip(self.source_key),
            sentinel_primary: self.mode.sentinel_primary.clone(),
            cluster_node: self.cluster_node,
            stale: self.stale,
            timeout: shared.timeout,
        };
        if permit.replace && self.mode.is_beyond_copy() {
            return Err(usage("--replace excludes --follow, --delete and --verify"));
        }
        Ok(Migration {
            access,
            mode: self.mode,
            takes_all: !names_one,
            permit,
            accepts_missing: false,
            dry_run,
            yes,
            shared: shared.clone(),
        })
    }
}

/// Parses a file's location. Does not repeat what may be a mistyped URL with a password.
pub(super) fn location(text: &str) -> Result<Location, String> {
    const FORMS: &str =
        "give a path, -, s3://BUCKET/KEY, redis://HOST:PORT/DB or rediss://HOST:PORT/DB";
    let has_password = text.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'));
    match (text.parse(), text.split_once("://")) {
        (Ok(Location::Path(path)), _) if has_password && !path.exists() => {
            Err(format!("it is neither a file nor a URL; {FORMS}"))
        }
        (Ok(Location::Path(path)), _) if Address::is_mistyped(text) && !path.exists() => {
            Err(format!("it looks like the address of a server; {FORMS}"))
        }
        (Err(_), Some((scheme, _))) if !scheme.eq_ignore_ascii_case("s3") => {
            Err(format!("this kind of URL is not supported; {FORMS}"))
        }
        (parsed, _) => parsed,
    }
}
