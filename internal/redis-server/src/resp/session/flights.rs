//! Starts the commands of a shared connection while its earlier ones are still in flight to distant stores.
//!
//! Each group of commands is a linked job, which the leader applies only after the one before it. The commands stay in the
//! connection's queue until their job has ended.
//!
//! # Invariants
//!
//! - Jobs end in order, and no other command runs while one is in flight.
//! - If a job is not applied, neither are those behind it. All of their commands then run in the usual way.

use super::super::atomic::{self, Writes};
use super::pipeline::{MAX_COMMANDS, mergeable};
use super::{Failure, Job, Reply, Session};
use crate::jobs::{Client, Done, Link, MAX_BATCHES, PAUSE, spacing};
use crate::reservation::Reservation;
use futures::future::{MaybeDone, maybe_done};
use rdb_diagnostics::timeline::{Timeline, Timing};
use rdb_redis::parse::{self, Args};
use rdb_request::retry::no_answer;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Commands that arrive in larger groups come from a bulk load, which gains nothing.
pub(in crate::resp) const MAX_FLIGHT_BYTES: usize = 64 << 10;

/// The least delay of a commit that is worth the cost of linked jobs.
fn least_delay() -> Duration {
    2 * spacing()
}

#[derive(Default)]
pub(in crate::resp) struct Flights {
    queue: VecDeque<Flight>,
    /// Whether input has arrived during the last slow batch, so that the client does not wait for replies.
    pub(in crate::resp) is_shared: bool,
    /// Set when a job is not applied. The next would probably fail in the same way.
    paused_until: Option<Instant>,
}

struct Flight {
    commands: usize,
    bytes: usize,
    may_write: bool,
    started: Instant,
    link: Link,
    writes: Writes,
    reservation: Arc<Reservation>,
    task: MaybeDone<AbortOnDropHandle<(Result<Done, Error>, Timeline)>>,
}

impl Flights {
    pub(in crate::resp) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The number of leading commands that are in flight.
    pub(in crate::resp) fn commands(&self) -> usize {
        self.queue.iter().map(|it| it.commands).sum()
    }

    pub(super) fn bytes(&self) -> usize {
        self.queue.iter().map(|it| it.bytes).sum()
    }

    /// The earliest time for another job, unless too many are in flight.
    pub(in crate::resp) fn next_start(&self) -> Option<Instant> {
        let last = self.queue.back().filter(|_| self.queue.len() < MAX_BATCHES)?;
        Some(last.started + spacing())
    }

    /// Waits until the first job has ended. Cancelling it loses nothing.
    pub(in crate::resp) async fn first_ended(&mut self) {
        if let Some(first) = self.queue.front_mut() {
            (&mut first.task).await;
        }
    }

    /// Takes the start and the phases of the first job, if it has ended.
    pub(super) fn take_timeline(&mut self) -> Option<(Instant, Timeline)> {
        let first = self.queue.front_mut()?;
        let (_, timeline) = Pin::new(&mut first.task).output_mut()?.as_mut().ok()?;
        Some((first.started, std::mem::replace(timeline, Timeline::start(first.started))))
    }
}

impl Session {
    /// Whether the last batch took long enough to show if the connection is shared.
    pub(in crate::resp) fn was_slow(&self) -> bool {
        self.calls.elapsed() >= least_delay()
    }

    /// Whether the connection's state and its namespace allow linked jobs, and they would save time.
    fn may_link(&self) -> bool {
        let (redis, whole) = (&self.shared.redis, ShardRef::whole(&self.namespace));
        self.multi.is_none()
            && self.flights.paused_until.is_none_or(|until| until <= Instant::now())
            && self.tracking.is_none()
            && self.merged.is_empty()
            && self.unmerged == 0
            && !self.is_in_subscriber_mode()
            && self.shared.kind != super::Port::Sentinel
            && self.shared.replica_of().is_none()
            && redis
                .store
                .namespace(&whole)
                .is_some_and(|it| it.sharding.is_none() && it.quota.max_rate == 0)
            && !redis.store.is_eventual(&whole)
            && redis.has_layers(&whole)
            && redis.store.commit_round_trip(&whole) >= Some(least_delay())
    }

    /// Starts a job for the next commands that are not in flight. Returns false if they must wait for those that are.
    pub(in crate::resp) async fn start_flight(&mut self, commands: &VecDeque<Args>) -> bool {
        if !self.may_link() {
            self.flights.is_shared = !self.flights.is_empty();
            return false;
        }
        self.screen(commands);
        let work = self.listing.start_work();
        if self.screening.has_denial || self.shared.redis.clients.pause.end(true).is_some() {
            return false;
        }
        let next = mergeable(commands.range(self.flights.commands()..), |_| true);
        let (count, bytes) = (next.len(), next.iter().map(|(_, args)| parse::size(args)).sum());
        let may_write = next.iter().any(|(command, _)| command.writes);
        // A linked read costs a commit, so it is linked only behind a write.
        let is_useful = may_write || self.flights.queue.iter().any(|it| it.may_write);
        if !is_useful || !(1..MAX_COMMANDS).contains(&count) || bytes > MAX_FLIGHT_BYTES {
            return false;
        }
        let mut job = Job { is_optional: true, is_linked: true, ..Job::of(next) };
        let writes = atomic::prepare(self, &mut job).await;
        let (redis, started) = (self.shared.redis.clone(), Instant::now());
        let previous =
            self.flights.queue.back().map(|it| (it.link.id.clone(), it.link.resends.clone()));
        let (follows, previous_resends) = previous.unwrap_or_default();
        let link = Link {
            id: redis.store.new_request_id(),
            follows,
            turn: CancellationToken::new(),
            resends: Arc::default(),
            previous_resends,
        };
        if self.flights.is_empty() {
            link.turn.cancel();
        }
        let reservation = Arc::new(self.reservation.sibling());
        let client = Client {
            link: Some(link.clone()),
            reservation: reservation.clone(),
            ..atomic::client(self)
        };
        let task = self.shared.redis.tasks.spawn(async move {
            let (mut timeline, _work) = (Timeline::start(started), work);
            (redis.run_job(&client, job).recorded(&mut timeline).await, timeline)
        });
        let task = maybe_done(AbortOnDropHandle::new(task));
        let flight =
            Flight { commands: count, bytes, may_write, started, link, writes, reservation, task };
        self.flights.queue.push_back(flight);
        true
    }

    /// Waits for the first job, and returns the replies of its commands. There are none if it was not applied.
    pub(super) async fn end_flight(&mut self, commands: &mut VecDeque<Args>) -> Vec<Reply> {
        self.flights.first_ended().await;
        let Some(mut flight) = self.flights.queue.pop_front() else { return Vec::new() };
        let ended = Pin::new(&mut flight.task).take_output().and_then(Result::ok);
        let result = ended.map_or_else(|| Err(no_answer()), |(result, _)| result);
        self.reservation.absorb(&flight.reservation);
        atomic::record(self, flight.writes, &result);
        let replies = match result {
            Ok(done) => done.replies.unwrap_or_default(),
            Err(error) if error.is_unknown() => vec![Failure::Api(error).into(); flight.commands],
            Err(_) => {
                let paused_until = Some(Instant::now() + PAUSE);
                self.flights = Flights { paused_until, ..Flights::default() };
                return Vec::new();
            }
        };
        debug_assert_eq!(replies.len(), flight.commands);
        self.flights.queue.front().inspect(|next| next.link.turn.cancel());
        commands.drain(..flight.commands);
        replies
    }
}
