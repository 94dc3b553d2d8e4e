//! `flaredb export`: writes the records of one namespace as JSON Lines or CSV.
//!
//! Invariant: the export of a strong namespace is one snapshot, or the command fails.

use super::receipt;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::records::{FileFormat, Record, csv, jsonl};
use crate::text;
use clap::Args;
use rdb_client::{ReadOptions, ScanOptions};
use std::process::ExitCode;

/// Arguments of `export`.
#[derive(Args, Debug)]
pub(crate) struct Export {
    /// A path, - for stdout, or s3://BUCKET/KEY
    #[arg(default_value = "-")]
    file: Location,
    /// The format [default: csv for a FILE that ends in .csv, otherwise jsonl]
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
        let is_csv = self.format.or(FileFormat::of(&self.file)) == Some(FileFormat::Csv);
        let mut options = ScanOptions::default();
        if let Some(prefix) = &self.prefix {
            options.prefix = text::argument("--prefix", prefix, self.base64_key)?;
        }
        if self.stale {
            options.read = ReadOptions::stale();
        }
        let pages = shared.client()?.scanner(&shared.namespace, options);
        let mut pages = pages.single_snapshot();
        // A namespace that cannot be read produces no output at all.
        let mut next = pages.next().await.transpose()?;
        if self.stale
            && let Some(receipt) = next.as_ref().and_then(|page| page.receipt.as_ref())
        {
            let staleness = receipt::staleness(receipt.store_id, receipt.staleness_bound_ms);
            exit::note(&format!("flaredb: {staleness}"));
        }
        let written = self.file.write(async |out| {
            let mut count = 0;
            if is_csv {
                out.write(csv::HEADER).await?;
            }
            while let Some(page) = next {
                let records = page.entries.into_iter().map(|entry| Record {
                    key: entry.key,
                    value: entry.value,
                    expires_at_ms: entry.expires_at_ms.unsigned_abs(),
                });
                let records: Vec<Record> = records.collect();
                count += records.len();
                let text = match is_csv {
                    true => csv::encode(&records)
                        .map_err(|error| Error::io("cannot encode CSV", &error))?,
                    false => jsonl::encode(&records),
                };
                out.write(&text).await?;
                next = pages.next().await.transpose()?;
            }
            Ok(count)
        });
        let count = written.await?;
        if self.file != Location::Standard {
            exit::note(&format!("flaredb: exported {count} records to {}", self.file));
        }
        Ok(ExitCode::SUCCESS)
    }
}
