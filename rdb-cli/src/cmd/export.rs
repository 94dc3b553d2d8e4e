//! `flaredb export`: writes the records of one namespace as JSON Lines or CSV.
//!
//! Invariant: the export of a strong namespace is one snapshot, or the command fails.

mod name;
mod source;

use super::receipt;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::records::{FileFormat, csv, jsonl};
use crate::text;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use rdb_client::{ReadOptions, ScanOptions};
use source::Source;
use std::io::Write;
use std::process::ExitCode;

/// Arguments of `export`.
#[derive(Args, Debug)]
pub(crate) struct Export {
    /// A path, - for stdout, or s3://BUCKET/KEY; a name that ends in .gz is compressed
    #[arg(default_value = "-")]
    file: Location,
    /// The format [default: csv for a FILE that ends in .csv or .csv.gz, otherwise jsonl]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Decode --prefix from base64
    #[arg(long, requires = "prefix")]
    base64_key: bool,
    /// Read the store's local data, even without a quorum, and report the staleness bound
    #[arg(long)]
    stale: bool,
}

impl Export {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let (format, is_gzip) = name::encoding(&self.file, self.format)?;
        let is_csv = format == FileFormat::Csv;
        let mut options = ScanOptions::default();
        if let Some(prefix) = &self.prefix {
            options.prefix = text::argument("--prefix", prefix, self.base64_key)?;
        }
        if self.stale {
            options.read = ReadOptions::stale();
        }
        let (client, namespace) = (shared.client()?, shared.namespace.as_str());
        // A file is replaced only at the end, but what went to stdout cannot be taken back.
        if is_csv && self.file == Location::Standard {
            let keys = ScanOptions { keys_only: true, ..options.clone() };
            let mut keys = client.scanner(namespace, keys).single_snapshot();
            while let Some(page) = keys.next().await {
                page?.entries.iter().try_for_each(source::require_string)?;
            }
        }
        // A namespace that cannot be read produces no output at all.
        let (mut source, receipt) = Source::open(client, namespace, options, is_csv).await?;
        let written = self.file.write(async |out| {
            let mut gzip = is_gzip.then(|| GzEncoder::new(Vec::new(), Compression::default()));
            let failed = |error| Error::io("cannot compress", &error);
            let mut write = async |text: &[u8]| {
                let Some(gzip) = &mut gzip else { return out.write(text).await };
                gzip.write_all(text).map_err(failed)?;
                out.write(&std::mem::take(gzip.get_mut())).await
            };
            let mut count = 0;
            if is_csv {
                write(csv::HEADER).await?;
            }
            while let Some(records) = source.next().await? {
                count += records.iter().filter(|record| !record.is_continuation()).count();
                let text = match is_csv {
                    true => csv::encode(&records)
                        .map_err(|error| Error::io("cannot encode CSV", &error))?,
                    false => jsonl::encode(&records),
                };
                write(&text).await?;
            }
            if let Some(gzip) = gzip {
                out.write(&gzip.finish().map_err(failed)?).await?;
            }
            Ok(count)
        });
        let count = written.await?;
        if let Some(receipt) = source.stalest(receipt).filter(|_| self.stale) {
            let staleness = receipt::staleness(&receipt);
            exit::note(&format!("flaredb: {staleness}"));
        }
        if self.file != Location::Standard {
            exit::note(&format!("flaredb: exported {count} records to {}", self.file));
        }
        Ok(ExitCode::SUCCESS)
    }
}
