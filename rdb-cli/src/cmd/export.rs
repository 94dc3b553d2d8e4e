//! `flaredb export`: writes the records of one namespace as JSON Lines or CSV.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::records::{FileFormat, Record, csv, jsonl};
use clap::Args;
use futures::TryStreamExt;
use rdb_client::ScanOptions;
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
}

impl Export {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let is_csv = self.format.or(FileFormat::of(&self.file)) == Some(FileFormat::Csv);
        let mut pages = shared
            .client()?
            .scan_pages(&shared.namespace, ScanOptions::default());
        // A namespace that cannot be read produces no output at all.
        let mut next = pages.try_next().await?;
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
                next = pages.try_next().await?;
            }
            Ok(count)
        });
        let count = written.await?;
        if self.file != Location::Standard {
            exit::note(&format!(
                "flaredb: exported {count} records to {}",
                self.file
            ));
        }
        Ok(ExitCode::SUCCESS)
    }
}
