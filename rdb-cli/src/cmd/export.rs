//! `flaredb export`: writes records to a file, or to a running Redis or Valkey.
//!
//! Invariant: in a file, a strong namespace is one snapshot, or the command fails.

mod compression;
mod name;
mod rdb;
pub(crate) mod source;

use super::receipt;
use crate::args::{Shared, path};
use crate::exit::{self, Error};
use crate::location::{InTheWay, Location, Recipients};
use crate::migration::numbering::usual_number;
use crate::migration::redis::{Access, Address, Role};
use crate::migration::{Migration, Mode};
use crate::records::{FileFormat, csv, jsonl};
use crate::text;
use clap::Args;
use compression::Sink;
use rdb::RdbExport;
use rdb_client::{ReadOptions, ScanOptions};
use source::Source;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

/// Arguments of `export`.
#[derive(Args, Debug)]
pub(crate) struct Export {
    /// A path, - for stdout, s3://BUCKET/KEY, or `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DB]`
    ///
    /// A name that ends in .gz is compressed. Prefer FLAREDB_TARGET_PASSWORD to a password in the URL.
    // Not parsed by clap, whose errors would repeat a password.
    #[arg(default_value = "-")]
    target: String,
    /// Read the store's local data, even without a quorum, and report the staleness bound
    #[arg(long)]
    stale: bool,
    /// Replace a file, let --delete remove keys that the target had, and copy again after a cutover
    #[arg(long)]
    yes: bool,
    /// Exit with code 0 even if namespaces or writes are missing
    #[arg(long)]
    accept_missing: bool,
    #[command(flatten)]
    file: FileFlags,
    #[command(flatten)]
    server: Server,
}

#[derive(Args, Debug, Default, PartialEq)]
struct FileFlags {
    /// The format [default: csv or rdb for a name that ends so, otherwise jsonl]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Decode --prefix from base64
    #[arg(long, requires = "prefix")]
    base64_key: bool,
    /// Whose RDB format to use if fields expire, because no format suits both [default: valkey]
    #[arg(long, value_enum, value_name = "SERVER")]
    rdb_for: Option<rdb::Dialect>,
    #[command(flatten)]
    recipients: Recipients,
}

#[derive(Args, Debug, Default, PartialEq)]
struct Server {
    #[command(flatten)]
    mode: Mode,
    /// Trust the CA certificates in this PEM file for rediss:// [default: the system's]
    #[arg(long, value_name = "FILE", value_parser = path())]
    target_ca: Option<PathBuf>,
    /// A client certificate for rediss://
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "target_key")]
    target_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "target_cert")]
    target_key: Option<PathBuf>,
}

fn usage(why: &str) -> Error {
    Error::Usage(format!("invalid TARGET: {why}"))
}

impl Export {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match Address::parse(&self.target).map_err(usage)? {
            Some(_) if self.file != FileFlags::default() => {
                Err(usage("--format, --prefix, --rdb-for and --encrypt-to apply only to a file"))
            }
            Some(address) => self.export_to_server(address, shared).await,
            None if Address::is_mistyped(&self.target) => Err(usage(
                "it looks like the address of a server. Write redis://HOST:PORT, or ./NAME for a file",
            )),
            None if self.server != Server::default() => Err(usage(
                "--follow, --verify and the other flags for a server apply only to a Redis URL",
            )),
            None => {
                let file = if self.target.contains(":/") {
                    super::import::location(&self.target)
                } else {
                    self.target.parse()
                };
                self.export_to_file(&file.map_err(|why| usage(&why))?, shared)
                    .await
                    .map(|()| ExitCode::SUCCESS)
            }
        }
    }

    async fn export_to_server(
        self,
        mut address: Address,
        shared: &Shared,
    ) -> Result<ExitCode, Error> {
        address.database = address.database.or(shared.given_namespace().and_then(usual_number));
        let Server { mode, target_ca: ca, target_cert, target_key } = self.server;
        let takes_all = address.database.is_none() && shared.given_namespace().is_none();

        let access = Access {
            address,
            role: Role::Target,
            ca,
            certificate: target_cert.zip(target_key),
            sentinel_primary: mode.sentinel_primary.clone(),
            cluster_node: false,
            stale: self.stale,
            timeout: shared.timeout,
        };
        let (yes, accepts_missing) = (self.yes, self.accept_missing);
        Migration {
            access,
            mode,
            takes_all,
            permit: Default::default(),
            accepts_missing,
            dry_run: false,
            yes,
            shared: shared.clone(),
        }
        .run()
        .await
    }

    async fn export_to_file(&self, file: &Location, shared: &Shared) -> Result<(), Error> {
        let FileFlags { format, prefix, base64_key, rdb_for, recipients } = &self.file;
        let (format, is_gzip) = name::encoding(file, *format)?;
        if (format == FileFormat::Rdb || !recipients.is_empty())
            && *file == Location::Standard
            && io::stdout().is_terminal()
        {
            return Err(usage("this export is binary: redirect the output, or name a file"));
        }
        let mut options = ScanOptions::default();
        if let Some(prefix) = prefix {
            options.prefix = text::argument("--prefix", prefix, *base64_key)?;
        }
        if self.stale {
            options.read = ReadOptions::stale();
        }
        let mut missing = Vec::new();
        let count = match format {
            FileFormat::Rdb => {
                let export = RdbExport::plan(shared, options, *rdb_for, &mut missing).await?;
                self.write(file, is_gzip, async |out| export.write(out, &mut missing).await).await?
            }
            _ if rdb_for.is_some() => return Err(usage("--rdb-for applies only to an RDB file")),
            _ => {
                self.write_text(
                    file,
                    (format == FileFormat::Csv, is_gzip),
                    options,
                    shared,
                    &mut missing,
                )
                .await?
            }
        };
        if *file != Location::Standard {
            exit::note(&format!("flaredb: exported {count} records to {file}"));
        }
        missing.iter().for_each(|it| exit::note(&format!("flaredb: {it}")));
        match missing.is_empty() || self.accept_missing {
            true => Ok(()),
            false => Err(Error::Io("the export lacks the data named above. With --accept-missing, this is not an error".to_owned())),
        }
    }

    async fn write(
        &self,
        file: &Location,
        is_gzip: bool,
        fill: impl AsyncFnOnce(&mut Sink<'_, '_>) -> Result<usize, Error>,
    ) -> Result<usize, Error> {
        let in_the_way = if self.yes { InTheWay::Replaced } else { InTheWay::Refused };
        let written = file.write((&self.file.recipients, in_the_way), async |out| {
            let mut sink = Sink::new(out, is_gzip);
            let count = fill(&mut sink).await?;
            sink.finish().await.map(|_| count)
        });
        written.await
    }

    async fn write_text(
        &self,
        file: &Location,
        (is_csv, is_gzip): (bool, bool),
        options: ScanOptions,
        shared: &Shared,
        missing: &mut Vec<String>,
    ) -> Result<usize, Error> {
        let (client, namespace) = (shared.client()?, shared.namespace.as_str());
        // A file is replaced only at the end, but what went to stdout cannot be taken back.
        if is_csv && *file == Location::Standard {
            let keys = options.clone().with_keys_only(true);
            let mut keys = client.scanner(namespace, keys).single_snapshot();
            while let Some(page) = keys.next().await {
                page?.entries.iter().try_for_each(source::require_string)?;
            }
        }
        // A namespace that cannot be read produces no output at all.
        let (mut source, receipt) =
            Source::open(client.clone(), namespace, options, is_csv).await?;
        let written = self.write(file, is_gzip, async |out| {
            let mut count = 0;
            if is_csv {
                out.write(csv::HEADER).await?;
            }
            while let Some(records) = source.next().await? {
                count += records.iter().filter(|record| !record.is_continuation()).count();
                let text = match is_csv {
                    true => csv::encode(&records)
                        .map_err(|error| Error::io("cannot encode CSV", &error))?,
                    false => jsonl::encode(&records),
                };
                out.write(&text).await?;
            }
            Ok(count)
        });
        let count = written.await?;
        let (stalest, lack) = source.finish(namespace, receipt);
        missing.extend(lack);
        if let Some(receipt) = stalest.filter(|_| self.stale) {
            exit::note(&format!("flaredb: {}", receipt::staleness(&receipt)));
        }
        if self.file.prefix.is_none()
            && client.libraries(namespace).await.map_or_else(
                |it| crate::migration::cluster::hides_functions(&it),
                |it| !it.is_empty(),
            )
        {
            exit::note(
                "flaredb: the namespace has functions, which only a backup or an RDB file holds",
            );
        }
        Ok(count)
    }
}
