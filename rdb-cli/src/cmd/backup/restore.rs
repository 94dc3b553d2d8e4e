//! `flaredb backup restore`: checks the file and the cluster, then loads one namespace at a time.
//!
//! A namespace is loaded in strong mode, where the stores can check atomically that it is empty. It
//! gets its own mode before it opens to clients.

mod job;
mod run;

use super::contents::Contents;
use super::format::Decoder;
use super::{At, Missing, client_of_one_cluster, unusable, verify, warn};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::{Identities, Location};
use crate::output::{Item, Output};
use clap::Args;
use job::Job;
use prost::Message;
use rdb_client::Client;
use rdb_proto::backup::{self, InspectResponse, Target, block::Kind, restore_request::Step};

use rdb_status::text::utc;
use rdb_types::Reason;
use run::Run;
use serde_json::json;
use std::io::BufReader;

use xxhash_rust::xxh3::xxh3_64;

const MAX_BATCH_BYTES: u64 = 256 << 10;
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
    /// Restore the namespace given with -n under this name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Shard the namespace given with -n by slot, into this many shards [default: as in the backup]
    #[arg(long, value_name = "N", conflicts_with_all = ["abort", "tokens_only"], value_parser = crate::cmd::ns::slot_shards_parser())]
    slot_shards: Option<u32>,
    /// Also restore the tokens of a full backup, except those whose names are in use or were revoked
    #[arg(long)]
    tokens: bool,
    /// Like --tokens, but leave all namespaces as they are
    #[arg(long, conflicts_with_all = ["tokens", "new_name"])]
    tokens_only: bool,
    /// Delete what unfinished restores have loaded, and open their namespaces again; -n selects one
    #[arg(long, conflicts_with_all = ["file", "at", "new_name", "tokens", "tokens_only"])]
    abort: bool,
    #[command(flatten)]
    missing: Missing,
    #[command(flatten)]
    identities: Identities,
}

impl Restore {
    pub(super) async fn run(self, shared: &Shared) -> Result<(), Error> {
        match &self.file {
            Some(location) => self.restore(shared, location).await,
            None => abort(shared).await,
        }
    }

    async fn restore(&self, shared: &Shared, location: &Location) -> Result<(), Error> {
        if self.new_name.is_some() && shared.given_namespace().is_none() {
            return Err(Error::Usage("--as renames one namespace: name it with -n".to_owned()));
        }
        if self.slot_shards.is_some() && shared.given_namespace().is_none() {
            return Err(Error::Usage(
                "--slot-shards applies to one namespace: name it with -n".to_owned(),
            ));
        }
        let needs = (shared.given_namespace(), self.missing.accept_missing);
        let file = self.at.open(location, &self.identities, needs).await?;
        let contents = verify(location, &file)?;
        warn(&contents);
        let client = client_of_one_cluster(shared).await?;
        if self.tokens_only {
            restore_tokens(&client, &contents.header).await?;
            return Output::list(shared.output, RESTORED).end();
        }
        let mut jobs = self.select(&contents, shared.given_namespace())?;
        let cluster =
            client.inspect_restore(jobs.iter().map(|job| job.run.name.clone()).collect()).await?;
        for (at, job) in jobs.iter_mut().enumerate() {
            job.run = Run::inspected(&job.run.name, &cluster, at);
        }
        if is_repeat(&jobs) {
            if !self.tokens {
                let text = "nothing was restored, because this backup is already restored and these namespaces hold data";
                let names =
                    jobs.iter().filter(|job| job.holds_data()).map(|job| job.run.name.as_str());
                let names = Vec::from_iter(names).join(", ");
                return Err(Error::Io(format!(
                    "{text}: {names}. With --tokens, the command restores only its tokens"
                )));
            }
            exit::note(
                "flaredb: this backup is already restored, so its namespaces are left as they are",
            );
            jobs.clear();
        }
        self.note_earlier_point(location, &contents.header, &jobs).await;
        check(&client, &jobs, &cluster).await?;
        if self.at.is_relative() && !jobs.is_empty() {
            let time = utc(contents.header.created_at_ms);
            exit::note(&format!(
                "flaredb: if this restore is interrupted, run it again with --at {time}"
            ));
        }
        for job in jobs.iter_mut().filter(|job| !job.is_done()) {
            job.choose_sharding(&client, self.slot_shards).await?;
        }
        if self.tokens {
            restore_tokens(&client, &contents.header).await?;
        } else if shared.given_namespace().is_none() && !contents.header.tokens.is_empty() {
            exit::note(
                "flaredb: the backup also holds tokens; to restore them, run the command again with --tokens",
            );
        }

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
        let batch_bytes = MAX_BATCH_BYTES.min(cluster.max_request_bytes / 2) as usize;
        let mut out = Output::list(shared.output, RESTORED);
        let are_compared = jobs.iter().all(Job::has_source);
        for job in &jobs {
            if job.is_done() {
                // That is no error: an application may use the namespaces that are back while the others are not.
                let name = &job.run.name;
                exit::note(&match are_compared
                    || job.run.only_lost
                    || job.is_unchanged(&client).await?
                {
                    true => format!("flaredb: {name} was already restored from this backup"),
                    false => format!(
                        "flaredb: warning: {name} was restored from this backup earlier, differs from it by now, and is left as it is. To discard its changes, delete it and run the command again"
                    ),
                });
                continue;
            }
            if job.run.target.finishing && job.run.target.source == job.source {
                finish_earlier(&client, &job.run).await?;
                continue;
            }
            while !matches!(blocks.next().transpose()?, Some(Kind::Namespace(it)) if it == job.summary.namespace)
            {
            }
            let is_data = |block: &Result<Kind, Error>| {
                !matches!(block, Ok(Kind::Namespace(_) | Kind::Trailer(_)))
            };
            let steps =
                std::iter::from_fn(|| blocks.next_if(is_data)).flat_map(|block| match block {
                    Ok(block) => steps_of(block, batch_bytes).into_iter().map(Ok).collect(),
                    Err(error) => vec![Err(error)],
                });
            let restored = match job.run.only_lost {
                true => job.load_lost(&client, steps).await,
                false => job.load(&client, cluster.max_replicas, steps).await,
            };
            let item = restored.inspect_err(|error| {
                // That rejection has its own advice, and would only be repeated.
                if !matches!(error, Error::Client(it) if it.reason == Some(Reason::AlreadyExists)) {
                    exit::note(&format!("flaredb: the restore of {} did not finish; run the command again, or `flaredb backup restore --abort`", job.run.name));
                }
            })?;
            out.add(item)?;
        }
        out.end()?;
        self.missing.check(&contents, shared.given_namespace(), "was restored")
    }

    /// Names the time of the archive from which an occupied namespace was restored.
    async fn note_earlier_point(
        &self,
        location: &Location,
        header: &backup::Header,
        jobs: &[Job<'_>],
    ) {
        let is_other =
            |it: &&Job<'_>| it.holds_data() && ![0, it.source].contains(&it.run.target.source);
        let Some(Job { run, summary, .. }) = jobs.iter().find(is_other) else { return };
        let is_source = |id: &str| source_of(id, &summary.namespace.name) == run.target.source;
        if let Some(time) = self.at.time_of(location, &header.backup_id, is_source).await {
            exit::note(&format!(
                "flaredb: {} was restored from another point. To finish that restore, give --at {}",
                run.name,
                utc(time)
            ));
        }
    }

    fn select<'c>(
        &self,
        contents: &'c Contents,
        only: Option<&str>,
    ) -> Result<Vec<Job<'c>>, Error> {
        let selected = contents.namespaces.iter();
        let selected =
            selected.filter(|summary| only.is_none_or(|name| name == summary.namespace.name));
        let jobs: Vec<Job<'_>> = selected
            .map(|summary| {
                let name = &summary.namespace.name;
                Job {
                    summary,
                    sharding: None,
                    source: source_of(&contents.header.backup_id, name),
                    run: Run::new(self.new_name.as_ref().unwrap_or(name), Target::default()),
                }
            })
            .collect();
        match only {
            Some(name) if jobs.is_empty() => Err(Error::Usage(format!(
                "the backup has no namespace {name:?}; `flaredb backup verify` lists its contents"
            ))),
            _ => Ok(jobs),
        }
    }
}

/// Supersedes each unfinished restore with one that loads nothing.
async fn abort(shared: &Shared) -> Result<(), Error> {
    let client = client_of_one_cluster(shared).await?;
    let namespaces = match shared.given_namespace() {
        Some(name) => vec![client.describe_namespace(name).await?],
        None => client.list_namespaces().await?,
    };
    let names: Vec<String> = namespaces.into_iter().map(|it| it.name).collect();
    let cluster = client.inspect_restore(names.clone()).await?;
    let runs = names.iter().enumerate().map(|(at, name)| Run::inspected(name, &cluster, at));
    let runs = Vec::from_iter(runs.filter(|run| run.target.restoring));
    if runs.is_empty() {
        exit::note("flaredb: there is no unfinished restore");
    }
    let mut out = Output::list(shared.output, &["ABORTED"]);
    for run in runs {
        match (run.target.finishing, run.target.source) {
            (false, _) => {
                run.begin(&client, backup::Begin::default()).await?;
                run.finish(&client).await?;
            }
            (true, 0) => run.finish_earlier(&client).await?,
            (true, _) => {
                finish_earlier(&client, &run).await?;
                continue;
            }
        }
        let name = run.name;
        let after = client.inspect_restore(vec![name.clone()]).await?.targets;
        let state = match after.iter().all(|it| it.keys == 0) {
            true => "is empty, strong and open again",
            false => "is strong and open again, and keeps the keys of the shards that were open",
        };
        exit::note(&format!(
            "flaredb: {name} {state}; check its policies with `flaredb ns describe {name}`"
        ));
        out.add(Item {
            json: json!({ "name": name }),
            raw: name.clone().into_bytes(),
            row: vec![name],
        })?;
    }
    out.end()
}

async fn finish_earlier(client: &Client, run: &Run) -> Result<(), Error> {
    run.finish_earlier(client).await?;
    exit::note(&format!(
        "flaredb: an interrupted restore had loaded all of {} and opened a part of it, and is now finished",
        run.name
    ));
    Ok(())
}

async fn restore_tokens(client: &Client, header: &backup::Header) -> Result<(), Error> {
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
    if header.tokens.iter().any(has_password)
        && client.auth_status().await.is_ok_and(|it| !it.enabled)
    {
        exit::note(
            "flaredb: warning: the password of the user default is not restored, so anyone who can connect can read and write the data. Start the store with --requirepass, or use TLS and `flaredb auth enable`",
        );
        return Ok(());
    }
    crate::cmd::token::warn_if_disabled(client).await;
    Ok(())
}

/// Identifies a namespace of a backup.
fn source_of(backup_id: &str, namespace: &str) -> u64 {
    xxh3_64(format!("{backup_id}/{namespace}").as_bytes())
}

/// Whether an earlier run restored every namespace, and they are in use.
fn is_repeat(jobs: &[Job<'_>]) -> bool {
    jobs.iter().all(Job::was_restored) && jobs.iter().any(Job::holds_data)
}

/// Checks that every namespace can be restored, before any is changed.
async fn check(client: &Client, jobs: &[Job<'_>], cluster: &InspectResponse) -> Result<(), Error> {
    if let Some(job) =
        jobs.iter().find(|job| job.run.only_lost && job.holds_data() && job.run.target.source == 0)
    {
        return Err(Error::Io(format!(
            "nothing was restored, because the lost shards of {0} hold data by now. Do not delete {0}, whose other shards are newer than the backup: restore it with -n {0} --as NEW, and copy the missing keys",
            job.run.name
        )));
    }
    // Namespaces that an interrupted run finished are skipped. After a complete run, only the unchanged ones are.
    let (was_complete, mut names) = (jobs.iter().all(Job::has_source), Vec::new());
    for job in jobs.iter().filter(|job| job.holds_data()) {
        if !job.is_done() || (was_complete && !job.is_unchanged(client).await?) {
            names.push(job.run.name.as_str());
        }
    }
    let names = names.join(", ");
    if !names.is_empty() {
        return Err(Error::Io(format!(
            "nothing was restored, because these namespaces hold data: {names}. Delete them, restore another with -n NAME, restore one under another name with -n NAME --as NEW, or use --tokens-only"
        )));
    }
    for job in jobs {
        let row_bytes = job.summary.max_row_bytes;
        let request_bytes = if row_bytes == 0 { 0 } else { row_bytes + STEP_OVERHEAD_BYTES };
        for (what, largest, limit) in [
            ("key", job.summary.max_key_bytes, cluster.max_key_bytes),
            ("value", job.summary.max_value_bytes, cluster.max_value_bytes),
            ("request", request_bytes, cluster.max_request_bytes),
        ] {
            if largest > limit {
                return Err(Error::Io(format!(
                    "nothing was restored: namespace {} has a {what} of {largest} bytes, and the cluster accepts {limit}. Raise limits.max_{what} on every store",
                    job.summary.namespace.name
                )));
            }
        }
    }
    Ok(())
}

/// Splits a block into steps of at most `max_bytes`, or of one item.
fn steps_of(block: Kind, max_bytes: usize) -> Vec<Step> {
    fn split<T: Message>(items: Vec<T>, max_bytes: usize, step: fn(Vec<T>) -> Step) -> Vec<Step> {
        let (mut batches, mut bytes) = (Vec::<Vec<T>>::new(), 0);
        for item in items {
            let size = item.encoded_len();
            bytes += size;
            match batches.last_mut() {
                Some(batch) if bytes <= max_bytes => batch.push(item),
                _ => {
                    batches.push(vec![item]);
                    bytes = size;
                }
            }
        }
        batches.into_iter().map(step).collect()
    }
    match block {
        Kind::Records(batch) => {
            split(batch.records, max_bytes, |records| Step::Records(backup::Records { records }))
        }
        Kind::Conflicts(batch) => split(batch.conflicts, max_bytes, |conflicts| {
            Step::Conflicts(backup::Conflicts { conflicts })
        }),
        Kind::Header(_) | Kind::Namespace(_) | Kind::Trailer(_) => Vec::new(),
    }
}
