//! Reads points from the cluster, and encodes them.

use super::Follower;
use super::chain::Wanted;
use crate::cmd::backup::archive::drops;
use crate::cmd::backup::archive::file::Encoder;
use crate::cmd::backup::archive::name::{Entry, source_of};
use crate::cmd::backup::client_of_one_cluster;
use crate::exit::Error;
use rdb_client::{Client, PointParts};
use rdb_proto::archive::{End, Point, PointRequest, part::Kind};
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

/// The rest of a larger point is read while its file is written. A smaller one frees the stores' views at once.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
const MIN_FULL_BACKOFF: Duration = Duration::from_secs(10);
const ALIGNED_INTERVAL: Duration = Duration::from_secs(60);
/// A store that sends no part for this long has hung.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// After points that were this far behind for this long, another store is asked. This one may be cut off.
const MAX_LAG: Duration = Duration::from_secs(3);

/// A point on its way to the archive.
pub(super) struct Taken {
    pub(super) point: Point,
    /// `None` if it needs no file.
    pub(super) entry: Option<Entry>,
    buffered: Vec<u8>,
    rest: Option<(PointParts, Encoder)>,
}

fn invalid(why: &str) -> Error {
    Error::Io(format!("the store did not send a valid point: {why}"))
}

fn unencodable(error: std::io::Error) -> Error {
    Error::Io(format!("cannot encode a point: {error}"))
}

async fn next_part(parts: &mut PointParts) -> Result<Kind, Error> {
    let part =
        timeout(PART_TIMEOUT, parts.next()).await.map_err(|_| invalid("it stopped sending"))?;
    let part = part?.ok_or_else(|| invalid("it is incomplete"))?;
    part.kind.ok_or_else(|| invalid("it has an unknown part; use a newer flaredb"))
}

impl Taken {
    /// The next bytes of the file.
    pub(super) async fn next_bytes(&mut self) -> Result<Option<Vec<u8>>, Error> {
        if self.buffered.is_empty() {
            return self.read().await;
        }
        Ok(Some(std::mem::take(&mut self.buffered)))
    }

    async fn read(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let Some((parts, encoder)) = &mut self.rest else { return Ok(None) };
        let part =
            if self.point.is_unchanged { Kind::End(End {}) } else { next_part(parts).await? };
        let is_last = matches!(part, Kind::End(_));
        let bytes = encoder.encode(part).map_err(unencodable)?;
        self.rest.take_if(|_| is_last);
        Ok(Some(bytes))
    }
}

pub(super) struct Taker<'f> {
    follower: &'f Follower<'f>,
    ticks: Interval,
    client: Option<Client>,
    /// The number of times that another store was chosen.
    turns: usize,
    lags_since: Option<Instant>,
    aligned_at: Option<Instant>,
}

impl<'f> Taker<'f> {
    pub(super) fn new(follower: &'f Follower<'f>) -> Taker<'f> {
        let mut ticks = interval(follower.options.every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Taker { follower, ticks, client: None, turns: 0, lags_since: None, aligned_at: None }
    }

    pub(super) fn retry_after(&mut self, pause: Duration) {
        self.ticks.reset_after(pause);
    }

    /// Takes the point that follows the stored one, when it is due. Fails only if a retry cannot help.
    pub(super) async fn next(&mut self) -> Result<Taken, Error> {
        let follower = self.follower;
        loop {
            self.ticks.tick().await;
            let taken = match self.take().await {
                Ok(taken) => taken,
                Err(error) => {
                    follower.taking.report(follower.unless_final(error)?);
                    self.note_lag(true)?;
                    self.retry_after(follower.options.every.min(super::RETRY_INTERVAL));
                    continue;
                }
            };
            follower.taking.end("taking points");
            match taken.point.namespaces.iter().find(|it| !it.unread.is_empty()) {
                Some(it) => follower.reading.report(Error::Io(format!(
                    "namespace {:?} cannot be read ({}). Until it can, or is deleted, points are partial, and none is full, so the archive grows",
                    it.name,
                    it.unread.escape_debug()
                ))),
                None => follower.reading.end("reading all namespaces"),
            }
            self.note_lag(
                taken.point.through_ms + (MAX_LAG.as_millis() as u64) < taken.point.time_ms,
            )?;
            return Ok(taken);
        }
    }

    /// Turns to the next endpoint if the points have lagged for a while.
    fn note_lag(&mut self, lags: bool) -> Result<(), Error> {
        self.lags_since = lags.then(|| self.lags_since.unwrap_or_else(Instant::now));
        if self.client.is_some() && self.lags_since.take_if(|it| it.elapsed() > MAX_LAG).is_some() {
            let mut endpoints = self.follower.shared.endpoints.clone();
            self.turns += 1;
            let turns = self.turns % endpoints.len().max(1);
            endpoints.rotate_left(turns);
            self.client = Some(self.follower.shared.client_of(endpoints)?);
        }
        Ok(())
    }

    async fn take(&mut self) -> Result<Taken, Error> {
        let Follower { options, shared, schedule, stored, .. } = self.follower;
        let client = match &self.client {
            Some(client) => client,
            None => self.client.insert(client_of_one_cluster(shared).await?),
        };
        let (tip, recipients) = (stored.borrow().clone(), options.recipients.fingerprint());
        let tip = tip.as_ref();
        let wanted = tip.map_or(Wanted::NewChain, |it| schedule.wanted(it, recipients));
        let may_be_full =
            self.follower.full_failed_at.get().is_none_or(|at| {
                at.elapsed() > MIN_FULL_BACKOFF.max(2 * schedule.pruning_interval())
            });
        let is_aligned =
            options.aligned && self.aligned_at.is_none_or(|at| at.elapsed() >= ALIGNED_INTERVAL);
        if is_aligned {
            self.aligned_at = Some(Instant::now());
        }
        let request = PointRequest {
            namespaces: Vec::from_iter(shared.given_namespace().map(str::to_owned)),
            last: tip.filter(|_| wanted != Wanted::NewChain).map(|it| it.point.clone()),
            is_full: wanted == Wanted::Full && may_be_full,
            is_aligned,
            every_ms: options.every.as_millis() as u64,
            wants_checksums: false,
        };
        let mut parts = client.take_point(request).await?;
        self.follower.client.replace(Some(client.clone()));
        let Kind::Point(mut point) = next_part(&mut parts).await? else {
            return Err(invalid("it has no description"));
        };
        let parent = tip.filter(|it| it.file.id == point.parent);
        if point.id == 0 || (point.parent != 0 && parent.is_none()) {
            return Err(invalid("it does not continue the last one"));
        }
        point.parent_file = parent.map(|it| it.file.to_string()).unwrap_or_default();
        (point.recipients, point.keep_ms) = (recipients, self.follower.keep_ms());
        tip.iter().for_each(|it| drops::track(&it.point, it.file.time_ms, &mut point));
        let source = source_of(&point.cluster_id, shared.given_namespace());
        let entry = schedule.file_of(&point, tip, source);
        let mut taken = Taken { point, entry, buffered: Vec::new(), rest: None };
        if entry.is_some() {
            let cipher = options.recipients.cipher(&options.archive)?;
            let (encoder, head) = Encoder::new(&taken.point, cipher).map_err(unencodable)?;
            (taken.buffered, taken.rest) = (head, Some((parts, encoder)));
        }
        while taken.buffered.len() < MAX_BUFFERED_BYTES
            && let Some(bytes) = taken.read().await?
        {
            taken.buffered.extend(bytes);
        }
        Ok(taken)
    }
}
