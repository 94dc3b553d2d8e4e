//! `flaredb debug bundle`: writes the diagnostics of all stores to one archive.
//!
//! `collect` asks the stores, `redact` removes keys from their responses, and `archive` packs the files.

mod archive;
mod collect;
mod redact;

use super::advance_clock::now_unix_ms;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::output::{Item, Output};
use crate::text::cell;
use clap::{Args, Subcommand};
use rdb_status::text::utc;
use serde_json::json;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub(crate) enum Debug {
    /// Write the status, regions, events, metrics and configuration of all stores to one archive
    ///
    /// The archive has no secrets, keys or values. It needs the grant monitor, and no quorum.
    /// Whatever cannot be collected within --timeout is listed on stderr and in manifest.json, and
    /// the command still succeeds.
    Bundle(Bundle),
}

#[derive(Args, Debug)]
pub(crate) struct Bundle {
    /// A path, or - for stdout [default: flaredb-debug-TIME.tar.gz]
    file: Option<Location>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
}

impl Debug {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let Debug::Bundle(Bundle { file, force }) = self;
        if shared.given_namespace().is_some() {
            let text = "a bundle covers all namespaces; leave --namespace out";
            return Err(Error::Usage(text.to_owned()));
        }
        let now_ms = now_unix_ms();
        let time = utc(now_ms - now_ms % 1000).replace(".000", "").replace(['-', ':'], "");
        let name = format!("flaredb-debug-{time}");
        let file = file.unwrap_or_else(|| Location::Path(format!("{name}.tar.gz").into()));
        check_target(&file, force)?;
        let unencrypted = crate::location::Recipients::default();
        let written =
            file.write((&unencrypted, crate::location::InTheWay::Replaced), async |out| {
                let archive = collect::collect(shared).await?;
                let packed = archive.pack(&name, now_ms);
                out.write(&packed.map_err(|error| Error::io("cannot pack the bundle", &error))?)
                    .await?;
                // The file may have appeared in the meantime.
                check_target(&file, force).map(|()| archive.missing)
            });
        let missing = written.await?;
        for (part, why) in &missing {
            exit::note(&format!("flaredb: the bundle lacks {part}: {}", cell(why.as_bytes())));
        }
        if file != Location::Standard {
            let mut out = Output::one(shared.output, &["FILE", "COMPLETE"]);
            let (file, is_complete) = (file.to_string(), missing.is_empty());
            out.add(Item {
                row: vec![file.clone(), if is_complete { "yes" } else { "no" }.to_owned()],
                json: json!({ "file": file, "complete": is_complete }),
                raw: file.into_bytes(),
            })?;
            out.end()?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn check_target(file: &Location, force: bool) -> Result<(), Error> {
    Err(Error::Usage(match file {
        Location::Path(path) if path.is_file() && !force => {
            format!("{file} exists; choose another name, or replace it with --force")
        }
        Location::Standard if io::stdout().is_terminal() => {
            "a bundle is binary: redirect the output, or name a file".to_owned()
        }
        Location::S3(_) => "a bundle cannot be written to S3; give a path or -".to_owned(),
        _ => return Ok(()),
    }))
}
