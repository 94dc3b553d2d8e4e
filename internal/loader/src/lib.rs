//! The one loader, for backups, archives, files, a store's first RDB file and live servers.
//!
//! A [`Load`] fills a hidden namespace, and then has the stores publish it. Whenever it is stopped, its target is the old namespace or
//! the new one. `rdb_region::meta::loads` has the stores' part.
//!
//! A backup has records in their stored form, which are sent as they are. The other sources have the [`Part`]s of an export, and
//! [`records`] converts between the two. Nobody else writes to a hidden namespace, so its records need no request ids and no order.
//!
//! It knows no network, clock or randomness: the caller supplies the [`Cluster`] and the id.

pub mod records;

use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use rdb_proto::backup::load_request::Step;
use rdb_proto::backup::{self, Begin, LoadRequest, LoadResponse};
use rdb_proto::collections::{self, Part};
use rdb_types::collection::{Kind, PREFIX};

const MAX_BATCH_BYTES: usize = 256 << 10;
const BATCHES_IN_FLIGHT: usize = 4;
/// Parts are sorted in runs of this size. A store writes adjacent keys at a lower cost.
const RUN_BYTES: usize = 16 << 20;

/// The calls of a load. Each retries for as long as that can help.
pub trait Cluster: Sync {
    /// The failure of a call.
    type Error: Send;

    /// Runs a step.
    fn step(
        &self,
        request: LoadRequest,
    ) -> impl Future<Output = Result<LoadResponse, Self::Error>> + Send;

    /// Writes to one key, once.
    fn write(
        &self,
        request: collections::LoadRequest,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// A load that has begun.
pub struct Load<C> {
    cluster: C,
    target: String,
    id: u64,
    hidden: String,
    batch_bytes: usize,
    has_lifetimes: bool,
    run: Vec<Part>,
    run_bytes: usize,
    /// Whether the next part continues a collection.
    is_continued: bool,
    expired: u64,
}

impl<C: Cluster> Load<C> {
    /// Creates the hidden namespace. `id` is random, and not 0.
    pub async fn begin(
        cluster: C,
        (target, id): (&str, u64),
        begin: Begin,
        max_request_bytes: u64,
    ) -> Result<Load<C>, C::Error> {
        let mut load = Load {
            cluster,
            target: target.to_owned(),
            id,
            hidden: String::new(),
            batch_bytes: MAX_BATCH_BYTES.min(max_request_bytes as usize / 2),
            has_lifetimes: begin.has_lifetimes,
            run: Vec::new(),
            run_bytes: 0,
            is_continued: false,
            expired: 0,
        };
        load.hidden = load.step(Step::Begin(begin)).await?.hidden_namespace;
        Ok(load)
    }

    /// The name under which the namespace takes ordinary requests, until it is published.
    pub fn hidden_name(&self) -> &str {
        &self.hidden
    }

    /// The number of keys that the stores have skipped, because they had expired.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// Sends records in their stored form.
    pub async fn add_records(&mut self, records: Vec<backup::Record>) -> Result<(), C::Error> {
        self.send(records, |records| Step::Records(backup::Records { records })).await
    }

    /// Sends conflicts.
    pub async fn add_conflicts(
        &mut self,
        conflicts: Vec<backup::Conflict>,
    ) -> Result<(), C::Error> {
        self.send(conflicts, |conflicts| Step::Conflicts(backup::Conflicts { conflicts })).await
    }

    /// Adds a string, or a part of a collection. The parts of a key are consecutive, and each fits in a request.
    ///
    /// A collection must be added only once, because its rows would mix with those of the first time.
    pub async fn add(&mut self, part: Part) -> Result<(), C::Error> {
        let (is_first, bytes) =
            (!std::mem::replace(&mut self.is_continued, part.more), part.encoded_len());
        // The store builds a large collection, so that it is never held whole.
        if part.more || !is_first || (bytes > MAX_BATCH_BYTES && !part.elements.is_empty()) {
            return self.write(part, is_first).await;
        }
        self.run_bytes += size_of::<Part>() + bytes + size_of_val(&part.elements[..]);
        self.run.push(part);
        if self.run_bytes < RUN_BYTES { Ok(()) } else { self.flush().await }
    }

    /// Sends all that has been added.
    pub async fn flush(&mut self) -> Result<(), C::Error> {
        let mut run = std::mem::take(&mut self.run);
        self.run_bytes = 0;
        run.sort_by(|one, other| one.key.cmp(&other.key));
        run.dedup_by(|later, earlier| {
            later.key == earlier.key && {
                std::mem::swap(later, earlier);
                true
            }
        });
        let (mut encoder, mut records, mut others) =
            (records::Encoder::default(), Vec::with_capacity(run.len()), Vec::new());
        for part in run {
            // The store knows what is wrong with these, if anything is.
            match part.key.starts_with(PREFIX) {
                true => others.push(part),
                false => others.extend(encoder.encode(part, &mut records).err().map(|it| *it)),
            }
        }
        // Rows are stored after all keys.
        records.sort_by_key(|it| it.stored_kind() == Kind::Row as u32);
        self.add_records(records).await?;
        for part in others {
            self.write(part, true).await?;
        }
        Ok(())
    }

    /// Puts the namespace in the place of its target. Returns the new name of the target's data, if it had any.
    pub async fn publish(&mut self) -> Result<Option<String>, C::Error> {
        self.flush().await?;
        loop {
            let response = self.step(Step::Publish(backup::Publish {})).await?;
            if response.is_published {
                return Ok(Some(response.kept_as).filter(|name| !name.is_empty()));
            }
        }
    }

    async fn step(&self, step: Step) -> Result<LoadResponse, C::Error> {
        let request =
            LoadRequest { namespace: self.target.clone(), load_id: self.id, step: Some(step) };
        self.cluster.step(request).await
    }

    async fn write(&self, part: Part, replace: bool) -> Result<(), C::Error> {
        let Part { key, r#type, expires_at_ms, value, elements, more: _ } = part;
        let namespace = self.hidden.clone();
        let request = collections::LoadRequest {
            namespace,
            key,
            r#type,
            expires_at_ms,
            value,
            elements,
            replace,
            has_lifetimes: self.has_lifetimes,
            ..Default::default()
        };
        self.cluster.write(request).await
    }

    async fn send<T: Message>(
        &mut self,
        items: Vec<T>,
        step_of: fn(Vec<T>) -> Step,
    ) -> Result<(), C::Error> {
        let (mut batches, mut bytes) = (Vec::<Vec<T>>::new(), 0);
        for item in items {
            let size = item.encoded_len();
            bytes += size;
            match batches.last_mut() {
                Some(batch) if bytes <= self.batch_bytes => batch.push(item),
                _ => {
                    batches.push(vec![item]);
                    bytes = size;
                }
            }
        }
        let steps = Vec::from_iter(batches.into_iter().map(|batch| self.step(step_of(batch))));
        let responses: Vec<_> =
            stream::iter(steps).buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await?;
        self.expired += responses.iter().map(|it| it.expired).sum::<u64>();
        Ok(())
    }
}
