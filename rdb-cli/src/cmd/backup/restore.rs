//! `flaredb backup restore`: checks the file and the cluster, then loads one namespace at a time.
//!
//! A namespace is loaded in strong mode, where the stores can check atomically that it is empty. It
//! gets its own mode before it opens to clients.

use super::contents::{Contents, Summary};
use super::format::Decoder;
use super::{client_of_one_cluster, unusable, verify, warn};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::output::{Item, Output};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use rdb_client::{Client, ClientError};
use rdb_proto::backup::{
    self, InspectResponse, RestoreResponse, Target, block::Kind, restore_request::Step,
};
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_proto::{convert, kv};
use rdb_status::text::mode;
use rdb_types::{Mode, Reason};
use serde_json::json;
use std::io::{BufReader, Seek};
use xxhash_rust::xxh3::xxh3_64;

const STRONG: i32 = kv::Mode::Strong as i32;
const BATCHES_IN_FLIGHT: usize = 4;
const MAX_BATCH_BYTES: u64 = 256 << 10;
const RESTORED: &[&str] = &["NAMESPACE", "MODE", "RECORDS", "EXPIRED", "CONFLICTS"];

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// A path, - for stdin, or s3://BUCKET/KEY
    file: Location,
    /// Restore the namespace given with -n under this name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Also restore the tokens of a full backup, except those whose names are in use or were revoked
    #[arg(long)]
    tokens: bool,
}

impl Restore {
    pub(super) async fn run(self, shared: &Shared) -> Result<(), Error> {
        if self.new_name.is_some() && shared.given_namespace().is_none() {
            return Err(Error::Usage(
                "--as renames one namespace: name it with -n".to_owned(),
            ));
        }
        let mut file = self.file.open().await?;
        let contents = verify(&self.file, &file)?;
        warn(&contents);
        let client = client_of_one_cluster(shared).await?;
        let mut jobs = self.select(&contents, shared.given_namespace())?;
        let cluster = client
            .inspect_restore(jobs.iter().map(|job| job.name.clone()).collect())
            .await?;
        for (job, target) in jobs.iter_mut().zip(&cluster.targets) {
            job.target = *target;
        }
        check(&jobs, &cluster)?;
        if self.tokens {
            restore_tokens(&client, &contents.header).await?;
        } else if shared.given_namespace().is_none() && !contents.header.tokens.is_empty() {
            exit::note("flaredb: the backup also holds tokens, which only --tokens restores");
        }

        file.rewind()
            .map_err(|error| Error::io("cannot read the backup again", &error))?;
        let mut decoder =
            Decoder::new(BufReader::new(file)).map_err(|why| unusable(&self.file, &why))?;
        let blocks = std::iter::from_fn(|| match decoder.next() {
            Ok(Some(block)) => Some(Ok(block)),
            Ok(None) => Some(Err(unusable(&self.file, "it changed during the restore"))),
            Err(why) => Some(Err(unusable(&self.file, &why))),
        });
        let mut blocks = blocks.peekable();
        let batch_bytes = MAX_BATCH_BYTES.min(cluster.max_request_bytes / 2) as usize;
        let mut out = Output::list(shared.output, RESTORED);
        for job in &jobs {
            if job.is_done() {
                exit::note(&format!(
                    "flaredb: {} was already restored from this backup",
                    job.name
                ));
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
            let restored = job.run(&client, steps).await;
            let expired = restored.inspect_err(|_| {
                exit::note(&format!("flaredb: the restore of {} did not finish; it is safe to run the command again", job.name));
            })?;
            out.add(job.item(expired))?;
        }
        out.end()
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
            .map(|summary| Job {
                summary,
                name: self
                    .new_name
                    .as_ref()
                    .unwrap_or(&summary.namespace.name)
                    .clone(),
                source: xxh3_64(
                    format!("{}/{}", contents.header.backup_id, summary.namespace.name).as_bytes(),
                ),
                id: rand::random::<u64>().max(1),
                target: Target::default(),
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
    crate::cmd::token::warn_if_disabled(client).await;
    Ok(())
}

/// Checks that every namespace can be restored, before any is changed.
fn check(jobs: &[Job<'_>], cluster: &InspectResponse) -> Result<(), Error> {
    // Namespaces that an interrupted run finished are skipped. If that leaves no work, this is a repeat.
    let has_work = |job: &Job<'_>| job.target.restoring || job.target.source != job.source;
    let resumes = jobs.iter().any(has_work);
    let occupied = jobs
        .iter()
        .filter(|job| job.holds_data() && !(resumes && job.is_done()));
    let occupied: Vec<&str> = occupied.map(|job| job.name.as_str()).collect();
    if !occupied.is_empty() && jobs.iter().all(|job| job.is_done() || !job.holds_data()) {
        return Err(Error::Io(format!(
            "nothing was restored, because this backup is already restored and these namespaces hold data: {}",
            occupied.join(", ")
        )));
    }
    if !occupied.is_empty() {
        return Err(Error::Io(format!(
            "nothing was restored, because these namespaces hold data: {}. Delete them, or restore one under another name with -n NAME --as NEW",
            occupied.join(", ")
        )));
    }
    for job in jobs {
        for (what, largest, limit) in [
            ("key", job.summary.max_key_bytes, cluster.max_key_bytes),
            (
                "value",
                job.summary.max_value_bytes,
                cluster.max_value_bytes,
            ),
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
        Kind::Records(batch) => split(batch.records, max_bytes, |records| {
            Step::Records(backup::Records { records })
        }),
        Kind::Conflicts(batch) => split(batch.conflicts, max_bytes, |conflicts| {
            Step::Conflicts(backup::Conflicts { conflicts })
        }),
        Kind::Header(_) | Kind::Namespace(_) | Kind::Trailer(_) => Vec::new(),
    }
}

/// The restore of one namespace.
struct Job<'c> {
    summary: &'c Summary,
    /// Its name in the cluster.
    name: String,
    source: u64,
    id: u64,
    /// Its state in the cluster before the restore.
    target: Target,
}

impl Job<'_> {
    fn holds_data(&self) -> bool {
        self.target.keys > 0 && !self.target.restoring
    }

    fn is_done(&self) -> bool {
        self.holds_data() && self.target.source == self.source
    }

    /// Returns the number of records that had expired.
    async fn run(
        &self,
        client: &Client,
        steps: impl Iterator<Item = Result<Step, Error>>,
    ) -> Result<u64, Error> {
        let namespace = &self.summary.namespace;
        let policies = convert::policies(namespace.policies.as_ref()).unwrap_or_default();
        if convert::mode(self.target.mode).is_none() {
            client
                .create_namespace(&self.name, Some(Mode::Strong), Some(policies.clone()))
                .await?;
        }
        if convert::mode(self.target.mode).is_some() && !self.target.restoring {
            let existing = client.describe_namespace(&self.name).await?;
            if (existing.mode, &existing.policies) != (namespace.mode, &namespace.policies) {
                exit::note(&format!(
                    "flaredb: {} exists with another mode or other policies, and gets those of the backup",
                    self.name
                ));
            }
        }
        self.switch_to(client, STRONG).await?;
        if let Err(error) = self.begin(client).await {
            // A client wrote to it since the check, so it goes on as it was.
            if error.reason == Some(Reason::AlreadyExists)
                && convert::mode(self.target.mode).is_some()
            {
                self.switch_to(client, self.target.mode).await?;
            }
            return Err(error.into());
        }
        client.update_namespace(&self.name, policies).await?;
        if let Some(quota) = namespace.quota {
            let request = rdb_proto::raft::SetQuota {
                namespace: self.name.clone(),
                max_bytes: Some(quota.max_bytes),
                max_keys: Some(quota.max_keys),
                max_rate: Some(quota.max_rate),
            };
            client.set_quota(request).await?;
        }
        let loaded = stream::iter(steps)
            .map(async |step| Ok::<_, Error>(self.step(client, step?).await?.expired));
        let loaded = loaded.buffer_unordered(BATCHES_IN_FLIGHT);
        let expired = loaded
            .try_fold(0, async |sum, expired| Ok(sum + expired))
            .await?;
        self.switch_to(client, namespace.mode).await?;
        self.step(client, Step::Finish(backup::Finish {})).await?;
        Ok(expired)
    }

    async fn begin(&self, client: &Client) -> Result<(), ClientError> {
        let begin = backup::Begin {
            source: self.source,
            revision: self.summary.namespace.revision,
        };
        while self.step(client, Step::Begin(begin)).await?.leftover_keys > 0 {}
        Ok(())
    }

    async fn step(&self, client: &Client, step: Step) -> Result<RestoreResponse, ClientError> {
        let request = backup::RestoreRequest {
            namespace: self.name.clone(),
            restore_id: self.id,
            step: Some(step),
        };
        client.restore_step(request).await
    }

    async fn switch_to(&self, client: &Client, mode: i32) -> Result<(), Error> {
        let request = UpdateNamespaceModeRequest {
            namespace: self.name.clone(),
            mode,
            wait: true,
            ..Default::default()
        };
        let mut changes = client.update_mode(request).await?;
        while let Some(change) = changes.next().await? {
            if change.step == "done" {
                return Ok(());
            }
        }
        Err(Error::Io(
            "the store stopped during a mode switch".to_owned(),
        ))
    }

    fn item(&self, expired: u64) -> Item {
        let (mode, conflicts) = (
            mode(self.summary.namespace.mode),
            self.summary.conflicts.to_string(),
        );
        let (records, expired) = (
            self.summary.records.saturating_sub(expired).to_string(),
            expired.to_string(),
        );
        Item {
            json: json!({ "name": self.name, "mode": mode, "records": records, "expired": expired, "conflicts": conflicts }),
            raw: self.name.clone().into_bytes(),
            row: vec![
                self.name.clone(),
                mode.to_owned(),
                records,
                expired,
                conflicts,
            ],
        }
    }
}
