//! `flaredb backup restore`: checks the file and the cluster, loads every namespace beside its target, and then publishes them.
//!
//! Invariant: a namespace that holds data changes only with `--replace` or `--merge`, or in the shards that a recovery has emptied.

mod job;

use super::contents::Contents;
use super::format::Decoder;
use super::{At, Missing, client_of_one_cluster, unusable, verify, warn};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::{Identities, Input, Location};
use crate::migration::numbering::Numbering;
use crate::migration::progress::Status;
use crate::migration::{loads, supervise, wait};
use crate::output::{Item, Output};
use clap::Args;
use job::{Job, Way};
use rdb_client::Client;
use rdb_proto::backup::{self, InspectResponse, Target, block::Kind};
use rdb_types::Reason;
use serde_json::json;
use std::io::BufReader;
use std::process::ExitCode;

/// The most that a step holds beside its records.
const STEP_OVERHEAD_BYTES: u64 = 128;
const RESTORED: &[&str] = &["NAMESPACE", "MODE", "RECORDS", "EXPIRED", "CONFLICTS"];

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// A path, - for stdin, or s3://BUCKET/KEY
    #[arg(required_unless_present = "abort", value_parser = Location::of_folder)]
    file: Option<Location>,
    #[command(flatten)]
    at: At,
    /// Replace a namespace that holds data, and keep that under a dated name
    #[arg(long, conflicts_with_all = ["merge", "prefix"])]
    replace: bool,
    /// Add the keys that a namespace lacks, and leave its other keys and its settings alone
    #[arg(long, conflicts_with = "slot_shards")]
    merge: bool,
    /// Restore the namespace given with -n under this name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Shard the namespace given with -n by slot, into this many shards [default: as it is, or as in the backup]
    #[arg(long, value_name = "N", conflicts_with_all = ["abort", "tokens_only"], value_parser = crate::cmd::ns::slot_shards_parser())]
    slot_shards: Option<u32>,
    /// Also restore the tokens of a full backup, except those whose names are in use or were revoked
    #[arg(long)]
    tokens: bool,
    /// Like --tokens, but leave all namespaces as they are
    #[arg(long, conflicts_with_all = ["tokens", "new_name", "replace", "merge", "prefix"])]
    tokens_only: bool,
    /// Delete what unfinished restores and imports have loaded; -n selects one
    #[arg(long, conflicts_with_all = ["file", "at", "prefix", "new_name", "tokens", "tokens_only", "replace", "merge"])]
    abort: bool,
    #[command(flatten)]
    missing: Missing,
    #[command(flatten)]
    identities: Identities,
}

impl Restore {
    pub(super) async fn run(mut self, shared: &Shared) -> Result<ExitCode, Error> {
        let only = shared.given_namespace();
        let Some(location) = self.file.take() else {
            let (client, only) = (client_of_one_cluster(shared).await?, only.map(str::to_owned));
            let out = shared.output;
            return supervise(false, None, move |status| abort(&client, only, out, status)).await;
        };
        if self.new_name.is_some() && only.is_none() {
            return Err(Error::Usage("--as renames one namespace: name it with -n".to_owned()));
        }
        if self.slot_shards.is_some() && only.is_none() {
            let text = "--slot-shards applies to one namespace: name it with -n";
            return Err(Error::Usage(text.to_owned()));
        }
        let needs = (only, self.missing.accept_missing);
        let file = self.at.open(&location, &self.identities, needs).await?;
        let contents = verify(&location, &file)?;
        warn(&contents);
        // A cluster that is down from the start is reported at once.
        client_of_one_cluster(shared).await?.inspect_restore(Vec::new()).await?;
        let shared = shared.clone();
        supervise(false, None, move |status| {
            self.restore((&location, &file), &contents, &shared, status)
        })
        .await
    }

    fn restore(
        &self,
        (location, file): (&Location, &Input),
        contents: &Contents,
        shared: &Shared,
        status: &Status,
    ) -> Result<ExitCode, Error> {
        let (client, only) = (shared.waiting_client()?, shared.given_namespace());
        let (mut jobs, cluster) = self.plan(&client, contents, only)?;
        let mut decoder = file
            .reader()
            .and_then(|it| Decoder::new(BufReader::new(it)))
            .map_err(|why| unusable(location, &why))?;
        let blocks = std::iter::from_fn(|| match decoder.next() {
            Ok(Some(block)) => Some(Ok(block)),
            Ok(None) => Some(Err(unusable(location, "it changed during the restore"))),
            Err(why) => Some(Err(unusable(location, &why))),
        });
        let mut blocks = blocks.peekable();
        status.lock().begin("", Some(jobs.iter().map(|job| job.summary.records).sum()));
        for job in &mut jobs {
            while !matches!(blocks.next().transpose()?, Some(Kind::Namespace(it)) if it == job.summary.namespace)
            {
            }
            let is_data = |block: &Result<Kind, Error>| {
                !matches!(block, Ok(Kind::Namespace(_) | Kind::Trailer(_)))
            };
            job.write(
                (shared, &client, &cluster),
                std::iter::from_fn(|| blocks.next_if(is_data)),
                status,
            )?;
        }
        let mut out = Output::list(shared.output, RESTORED);
        for job in jobs {
            let item = job.publish(status)?;
            status.lock().finish();
            out.add(item)?;
        }
        out.end()?;
        if only.is_none() && !self.tokens_only && !self.merge {
            let numbering = wait(Numbering::fetch(shared, false))?;
            let is_restored =
                |name: &str| contents.namespaces.iter().any(|it| it.namespace.name == name);
            for (number, name) in contents.header.databases.iter().filter(|it| is_restored(it.1)) {
                if let Some(why) = numbering.misplacement(*number, name) {
                    status.lock().list(format!("the number of database {number}").as_bytes(), &why);
                }
            }
        }
        if self.tokens || self.tokens_only {
            wait(self.restore_tokens(&client, &contents.header))?;
        } else if only.is_none() && !contents.header.tokens.is_empty() {
            exit::note(
                "flaredb: the backup also holds tokens; to restore them, run the command again with --tokens-only",
            );
        }
        if !self.tokens_only {
            self.missing.check(contents, only, "was restored")?;
        }
        Ok(if self.missing.accept_missing { ExitCode::SUCCESS } else { status.lock().exit_code() })
    }

    /// Checks that every namespace can be restored, before any is changed.
    fn plan<'c>(
        &'c self,
        client: &Client,
        contents: &'c Contents,
        only: Option<&str>,
    ) -> Result<(Vec<Job<'c>>, InspectResponse), Error> {
        let all = contents.namespaces.iter().filter(|_| !self.tokens_only);
        let selected =
            Vec::from_iter(all.filter(|it| only.is_none_or(|name| name == it.namespace.name)));
        if let Some(name) = only.filter(|_| selected.is_empty() && !self.tokens_only) {
            return Err(Error::Usage(format!(
                "the backup has no namespace {name:?}; `flaredb backup verify` lists its contents"
            )));
        }
        let names =
            selected.iter().map(|it| self.new_name.as_ref().unwrap_or(&it.namespace.name).clone());
        let names = Vec::from_iter(names);
        let cluster = wait(client.inspect_restore(names.clone()))?;
        let (mut jobs, mut occupied) = (Vec::new(), Vec::new());
        for ((summary, name), target) in selected.into_iter().zip(names).zip(&cluster.targets) {
            let row_bytes = summary.max_row_bytes;
            let request_bytes = if row_bytes == 0 { 0 } else { row_bytes + STEP_OVERHEAD_BYTES };
            for (what, largest, limit) in [
                ("key", summary.max_key_bytes, cluster.max_key_bytes),
                ("value", summary.max_value_bytes, cluster.max_value_bytes),
                ("request", request_bytes, cluster.max_request_bytes),
            ] {
                if largest > limit {
                    return Err(Error::Io(format!(
                        "nothing was restored: namespace {} has a {what} of {largest} bytes, and the cluster accepts {limit}. Raise limits.max_{what} on every store",
                        summary.namespace.name
                    )));
                }
            }
            match self.way(target) {
                Some(way) => {
                    jobs.push(Job::new(summary, name, way, self.at.prefix().unwrap_or("")))
                }
                None => occupied.push(name),
            }
        }
        if !occupied.is_empty() {
            return Err(Error::Io(format!(
                "nothing was restored, because these namespaces hold data: {}. --merge adds the keys that they lack, and --replace puts the backup in their place. -n NAME --as NEW restores one beside itself, and --tokens-only no namespace",
                occupied.join(", ")
            )));
        }
        Ok((jobs, cluster))
    }

    fn way(&self, target: &Target) -> Option<Way> {
        let lost = target.lost.clone();
        match target {
            Target { exists: true, .. } if self.merge => {
                Some(Way::Merge { lost, only_lost: false })
            }
            Target { has_data: true, .. } if !self.replace => (!lost.is_empty()
                && self.slot_shards.is_none())
            .then_some(Way::Merge { lost, only_lost: true }),
            _ => Some(Way::Load { replace: self.replace, slot_shards: self.slot_shards }),
        }
    }

    async fn restore_tokens(&self, client: &Client, header: &backup::Header) -> Result<(), Error> {
        if header.tokens.is_empty() {
            exit::note("flaredb: the backup holds no tokens");
        }
        for token in &header.tokens {
            match client.restore_token(token.clone()).await {
                Ok(_) => exit::note(&format!("flaredb: restored token {}", token.name)),
                Err(error) if error.reason == Some(Reason::AlreadyExists) => {
                    exit::note(&format!("flaredb: skipped: {}", error.message))
                }
                Err(error) => return Err(error.into()),
            }
        }
        let has_password = |it: &rdb_proto::raft::TokenRow| {
            it.name == "default" && it.user.as_ref().is_some_and(|it| !it.takes_any_password)
        };
        if !header.tokens.iter().any(has_password) || client.auth_status().await?.enabled {
            crate::cmd::token::warn_if_disabled(client).await;
            return Ok(());
        }
        let text = "the password of the user default is not restored, so anyone who can connect can read and write the data. Start the store with --requirepass, or use TLS and `flaredb auth enable`";
        match self.missing.accept_missing {
            true => exit::note(&format!("flaredb: warning: {text}")),
            false => return Err(Error::Io(text.to_owned())),
        }
        Ok(())
    }
}

/// Ends the unfinished loads. A namespace whose restore in place was interrupted is replaced by an empty one.
fn abort(
    client: &Client,
    only: Option<String>,
    format: Option<crate::args::Format>,
    status: &Status,
) -> Result<ExitCode, Error> {
    let is_meant = |name: &String| only.as_ref().is_none_or(|only| only == name);
    let closed = wait(client.list_namespaces())?.into_iter().filter(|it| it.restoring);
    let closed = Vec::from_iter(closed.map(|it| it.name).filter(is_meant));
    let loading = wait(client.cluster_status())?.loads.into_iter().map(|it| it.target);
    let names =
        std::collections::BTreeSet::from_iter(loading.filter(is_meant).chain(closed.clone()));
    if names.is_empty() {
        exit::note("flaredb: there is no unfinished restore");
    }
    let mut out = Output::list(format, &["ABORTED"]);
    for name in names {
        wait(loads::abort(client, &name, 0))?;
        if closed.contains(&name) {
            let mut empty =
                loads::begin(client, &name, backup::Begin::default(), u64::MAX, status)?;
            loads::publish(&mut empty, &name, status)?;
        }
        out.add(Item {
            json: json!({ "name": name }),
            raw: name.clone().into_bytes(),
            row: vec![name],
        })?;
    }
    out.end().map(|()| ExitCode::SUCCESS)
}
