//! Measures where the time of one request goes, for the [slow log](crate::slow_log).
//!
//! A request is a future that is [recorded](Timing::recorded) in a [`Timeline`]. The time inside its polls is
//! [`Phase::Execution`]. The time between two polls belongs to the innermost [`Timing::during`] that suspended it. A task
//! that works for the request, such as a write queue, reports its own phases through a [`Responder`].
//!
//! # Invariants
//!
//! - No time is counted twice, even where a request waits for several things at once.
//! - Measuring takes no lock and allocates nothing. It changes neither the result nor the scheduling of a future.

use pin_project_lite::pin_project;
use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

macro_rules! phases {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A way in which a request spends time. `docs/reference/diagnostics.md` describes each for operators.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Phase { $($(#[$doc])* $variant,)* }

        const NAMES: &[&str] = &[$($name,)*];
    };
}

phases! {
    /// Waiting for memory, or for this store to serve.
    Admission = "admission",
    /// Waiting behind other requests.
    Queue = "queue",
    /// Waiting for a leader, or for one that did not serve the request.
    Leader = "leader",
    /// From proposing or forwarding a write until it is applied.
    Replication = "replication",
    /// Waiting for a linearizable read's index, and for this replica to apply it.
    ReadBarrier = "read_barrier",
    /// Loading records, or writing and syncing an eventual batch.
    Disk = "disk",
    /// Held by a mode switch.
    Switch = "switch",
    /// Waiting for this replica to catch up with a session.
    Session = "session",
    /// The pauses between attempts.
    Retry = "retry",
    /// Running, on the runtime or on a blocking thread.
    Execution = "execution",
    /// Waiting for another store, because this one has no replica.
    Forward = "forward",
    /// Waiting for a [`Responder`]. Its response divides this time among the other phases.
    Unanswered = "unanswered",
    /// A wait that has no label.
    Other = "other",
}

/// The microseconds of each phase. They saturate at 71 minutes, which exceeds every request timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Phases([u32; NAMES.len()]);

impl Phases {
    /// The time spent in a phase.
    pub fn micros(&self, phase: Phase) -> u32 {
        self.0[phase as usize]
    }

    /// The same phases, with this time for one of them.
    pub fn with(mut self, phase: Phase, micros: u32) -> Phases {
        self.0[phase as usize] = self.micros(phase).saturating_add(micros);
        self
    }

    /// The names and microseconds of the phases that took any time.
    pub fn named(self) -> impl Iterator<Item = (&'static str, u32)> {
        NAMES.iter().copied().zip(self.0).filter(|(_, micros)| *micros > 0)
    }

    fn add(&mut self, phase: Phase, time: Duration) {
        *self = self.with(phase, micros_of(time));
    }

    /// Divides the time of `whole` into `parts`, as far as it lasts, and gives what remains to `rest`.
    fn divided(mut self, whole: Phase, parts: Phases, rest: Phase) -> Phases {
        let mut left = std::mem::take(&mut self.0[whole as usize]);
        for (total, part) in self.0.iter_mut().zip(parts.0) {
            let part = part.min(left);
            (*total, left) = (total.saturating_add(part), left - part);
        }
        self.with(rest, left)
    }
}

fn micros_of(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// The state of the request that is being polled.
struct Current {
    phases: Cell<Phases>,
    /// The phase that has suspended this poll.
    suspended_by: Cell<Option<Phase>>,
}

tokio::task_local! {
    static CURRENT: Current;
}

/// Divides the time that the current request has spent in `whole` into `parts`, and gives what remains to `rest`.
pub fn divide(whole: Phase, parts: Phases, rest: Phase) {
    // Background work is not recorded.
    let _ = CURRENT.try_with(|it| it.phases.set(it.phases.get().divided(whole, parts, rest)));
}

/// Moves the time that the current request has spent in one phase to another.
pub fn reassign(from: Phase, to: Phase) {
    divide(from, Phases::default(), to);
}

/// Awaits a set of futures that polls only those that were woken. A poll that reaches no label keeps the previous one.
pub async fn keeping_label<F: Future>(work: F) -> F::Output {
    let (mut work, mut last) = (std::pin::pin!(work), None);
    std::future::poll_fn(|context| {
        let polled = work.as_mut().poll(context);
        if polled.is_pending() {
            let _ = CURRENT.try_with(|current| {
                last = current.suspended_by.get().or(last);
                current.suspended_by.set(last);
            });
        }
        polled
    })
    .await
}

/// The phases of one request so far.
pub struct Timeline {
    started: Instant,
    phases: Phases,
    /// The current wait and its start.
    suspended: Option<(Phase, Instant)>,
}

impl Timeline {
    /// Starts timing a request.
    pub fn start(now: Instant) -> Timeline {
        Timeline { started: now, phases: Phases::default(), suspended: None }
    }

    /// Whether the request has reached a threshold. Zero means that none is slow.
    pub fn is_slow(&self, threshold: Duration) -> bool {
        !threshold.is_zero() && self.elapsed() >= threshold
    }

    /// The time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// The duration until now, and the phases that add up to it.
    pub fn finish(&self) -> (Duration, Phases) {
        let (now, mut phases) = (Instant::now(), self.phases);
        if let Some((phase, since)) = self.suspended {
            phases.add(phase, now - since);
        }
        let took = now - self.started;
        let waited = phases.0.into_iter().fold(0, u32::saturating_add);
        (took, phases.with(Phase::Execution, micros_of(took).saturating_sub(waited)))
    }
}

/// Adapters that measure a future.
pub trait Timing: Future + Sized {
    /// Counts the waits of this future as `phase`, except for those that an inner future labels.
    fn during(self, phase: Phase) -> During<Self> {
        During { work: self, phase }
    }

    /// Records the phases of this future.
    fn recorded(self, timeline: &mut Timeline) -> Recorded<'_, Self> {
        Recorded { work: self, timeline }
    }
}

impl<F: Future> Timing for F {}

pin_project! {
    /// See [`Timing::during`].
    pub struct During<F> {
        #[pin]
        work: F,
        phase: Phase,
    }
}

impl<F: Future> Future for During<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let polled = this.work.poll(context);
        if polled.is_pending() {
            let label = |it: &Cell<Option<Phase>>| it.set(it.get().or(Some(*this.phase)));
            let _ = CURRENT.try_with(|current| label(&current.suspended_by));
        }
        polled
    }
}

pin_project! {
    /// See [`Timing::recorded`].
    pub struct Recorded<'a, F> {
        #[pin]
        work: F,
        timeline: &'a mut Timeline,
    }
}

impl<F: Future> Future for Recorded<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let (work, timeline) = (this.work, &mut **this.timeline);
        // A request that is a step of another one adds to the outer timeline.
        if CURRENT.try_with(|_| ()).is_ok() {
            return work.poll(context);
        }
        if let Some((phase, since)) = timeline.suspended.take() {
            timeline.phases.add(phase, since.elapsed());
        }
        let current = Current { phases: Cell::new(timeline.phases), suspended_by: Cell::new(None) };
        CURRENT.sync_scope(current, || {
            let polled = work.poll(context);
            CURRENT.with(|current| {
                timeline.phases = current.phases.get();
                let phase = current.suspended_by.get().unwrap_or(Phase::Other);
                timeline.suspended = polled.is_pending().then(|| (phase, Instant::now()));
            });
            polled
        })
    }
}

/// Creates the channel for the response to work that another task does. The work starts in [`Phase::Queue`].
pub fn channel<T>() -> (Responder<T>, Response<T>) {
    let (sender, receiver) = oneshot::channel();
    let progress =
        Progress { phases: Phases::default(), phase: Phase::Queue, since: Instant::now() };
    (Responder { sender, progress }, Response(receiver))
}

/// The phases of work that another task does for a request.
pub struct Progress {
    /// The time before `since`.
    phases: Phases,
    phase: Phase,
    since: Instant,
}

impl Progress {
    /// Ends the current phase and starts another.
    pub fn enter(&mut self, phase: Phase, now: Instant) {
        self.count_until(now, self.phase);
        self.phase = phase;
    }

    /// Counts the part of the current phase that lies before `until` as `phase`.
    pub fn count_until(&mut self, until: Instant, phase: Phase) {
        self.phases.add(phase, until.saturating_duration_since(self.since));
        self.since = self.since.max(until);
    }

    /// Changes the current phase, from its start.
    pub fn relabel(&mut self, phase: Phase) {
        self.phase = phase;
    }
}

/// The sending end of a [`channel`].
pub struct Responder<T> {
    sender: oneshot::Sender<(T, Phases, Phase)>,
    /// The phases that the responding task reports.
    pub progress: Progress,
}

impl<T> Responder<T> {
    /// Whether the caller has stopped waiting.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns the value if the requester has gone.
    pub fn send(self, value: T) -> Result<(), T> {
        let Progress { phases, phase, .. } = self.progress;
        self.sender.send((value, phases, phase)).map_err(|(value, ..)| value)
    }
}

/// The receiving end of a [`channel`].
pub struct Response<T>(oneshot::Receiver<(T, Phases, Phase)>);

impl<T> Response<T> {
    /// Waits for the response, and adds its phases to the current request. Returns `None` if the sender was dropped.
    pub async fn receive(self) -> Option<T> {
        let (value, phases, last) = self.0.during(Phase::Unanswered).await.ok()?;
        divide(Phase::Unanswered, phases, last);
        Some(value)
    }

    /// Like [`Response::receive`], for a caller that passes the phases on. They lack the last one.
    pub async fn receive_with_phases(self) -> Option<(T, Phases)> {
        self.0.await.ok().map(|(value, phases, _)| (value, phases))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// The milliseconds of each phase of `work`.
    async fn phases_of(work: impl Future) -> Vec<(&'static str, u32)> {
        let mut timeline = Timeline::start(Instant::now());
        // Past the limit, the work is dropped in the middle of a wait.
        let _ = timeout(ms(1000), work.recorded(&mut timeline)).await;
        let (took, phases) = timeline.finish();
        assert_eq!(phases.named().map(|(_, micros)| micros).sum::<u32>(), micros_of(took));
        phases.named().map(|(name, micros)| (name, micros / 1000)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_innermost_label_counts_and_concurrent_waits_count_once() {
        let nested = async {
            sleep(ms(3)).await;
            sleep(ms(20)).during(Phase::Disk).await;
        };
        let work = async {
            nested.during(Phase::Switch).await;
            tokio::join!(sleep(ms(5)).during(Phase::Queue), sleep(ms(5)).during(Phase::Queue));
            sleep(ms(1)).await;
            let mut inner = Timeline::start(Instant::now());
            sleep(ms(7)).during(Phase::Retry).recorded(&mut inner).await;
        };
        let expected = [("queue", 5), ("disk", 20), ("switch", 3), ("retry", 7), ("other", 1)];
        assert_eq!(phases_of(work).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_buffered_stream_keeps_its_label() {
        use futures::{StreamExt, stream};
        let work = || {
            stream::iter([5, 9].map(|it| sleep(ms(it)).during(Phase::Forward))).buffered(2).count()
        };
        assert_eq!(phases_of(keeping_label(work())).await, [("forward", 9)]);
        assert_ne!(phases_of(work()).await, [("forward", 9)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_divides_the_wait_for_it() {
        let (mut responder, response) = channel();
        tokio::spawn(async move {
            sleep(ms(30)).await;
            responder.progress.count_until(Instant::now() - ms(20), Phase::Leader);
            responder.progress.enter(Phase::Replication, Instant::now());
            sleep(ms(4)).await;
            responder.send(())
        });
        let expected = [("queue", 20), ("leader", 10), ("replication", 4)];
        assert_eq!(phases_of(response.receive()).await, expected);

        let (_responder, response) = channel::<()>();
        assert_eq!(phases_of(response.receive()).await, [("unanswered", 1000)]);
    }

    #[test]
    fn parts_never_exceed_their_whole() {
        let whole = Phases::default().with(Phase::Unanswered, 10);
        let parts = Phases::default().with(Phase::Queue, 8).with(Phase::Execution, u32::MAX);
        let divided = whole.divided(Phase::Unanswered, parts, Phase::Disk);
        assert_eq!(Vec::from_iter(divided.named()), [("queue", 8), ("execution", 2)]);
    }
}
