//! Per-store task registry, seeded RNG and blocking pool.
//!
//! A task started with [`spawn`] belongs to the same store as its parent and cannot outlive that
//! store. Outside a store, as in a gRPC handler or a test, it is a plain runtime task and uses the
//! system RNG.
//!
//! With a fixed seed and [`Blocking::Inline`], tasks depend only on their input events. Many stores
//! can then run reproducibly on one thread.
//!
//! Raft shares the runtime's workers with requests, so work whose cost a client chooses must leave
//! them: through [`costly`], or through [`in_place`] where it cannot wait.
//!
//! Futures are boxed first. Some are kilobytes in size and would otherwise be copied at each call
//! into the runtime, whose code would also be monomorphized for each of them.

use crate::error::{Ending, Error};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rdb_types::Reason;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, timeout_at};

/// A source of random numbers.
pub type Random = Xoshiro256PlusPlus;

tokio::task_local! {
    static STORE: Tasks;
}

/// Selects where blocking disk I/O runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// On the blocking thread pool.
    Threads,
    /// In the calling task, for engines that never block.
    Inline,
}

/// The task registry of one store. Clones share it.
#[derive(Clone)]
pub struct Tasks(Arc<Shared>);

struct Shared {
    blocking: Blocking,
    random: Mutex<Random>,
    running: Mutex<Running>,
    fatal: Mutex<Option<watch::Sender<Option<Ending>>>>,
    /// While the store is frozen, the tasks that have been woken.
    frozen: Mutex<Option<Vec<Waker>>>,
    /// See [`threshold`].
    threshold_shift: AtomicU32,
}

#[derive(Default)]
struct Running {
    next: u64,
    /// Each task's abort handle, set once the runtime has accepted the task.
    handles: BTreeMap<u64, Option<AbortHandle>>,
    aborted: bool,
}

/// Removes a task from the registry when the task ends, for any reason.
struct Listed {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.shared.running.lock().handles.remove(&self.id);
    }
}

impl Tasks {
    /// Creates an empty registry. `seed` determines all random numbers.
    pub fn new(seed: u64, blocking: Blocking) -> Tasks {
        Tasks(Arc::new(Shared {
            blocking,
            random: Mutex::new(Random::seed_from_u64(seed)),
            running: Mutex::default(),
            fatal: Mutex::default(),
            frozen: Mutex::default(),
            threshold_shift: AtomicU32::new(0),
        }))
    }

    /// Creates a registry that is seeded by the system RNG and uses the blocking thread pool.
    pub fn system() -> Tasks {
        Tasks::new(rand::random(), Blocking::Threads)
    }

    /// Starts a task of this store.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.spawn_boxed(Box::pin(future))
    }

    /// Like [`spawn_vital`], for a task of this store.
    pub fn spawn_vital<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.spawn(report_panic(Box::pin(future)))
    }

    /// Sets the channel that stops the store when a vital task panics.
    pub fn report_panics_to(&self, fatal: watch::Sender<Option<Ending>>) {
        *self.0.fatal.lock() = Some(fatal);
    }

    fn spawn_boxed<T: Send + 'static>(&self, future: BoxFuture<'static, T>) -> JoinHandle<T> {
        let id = {
            let mut running = self.0.running.lock();
            running.next += 1;
            let id = running.next;
            running.handles.insert(id, None);
            id
        };
        let future = counted(self.freezable(future));
        let listed = Listed { shared: self.0.clone(), id };
        // The lock must not be held: a runtime that is shutting down drops the task here, which unregisters it.
        let handle = tokio::spawn(STORE.scope(self.clone(), async move {
            let _listed = listed;
            future.await
        }));
        let aborted = {
            let mut running = self.0.running.lock();
            if let Some(entry) = running.handles.get_mut(&id) {
                *entry = Some(handle.abort_handle());
            }
            running.aborted
        };
        if aborted {
            handle.abort();
        }
        handle
    }

    /// Divides each [`threshold`] of this store by two to this power. For the simulator, whose data is small.
    pub fn shrink_thresholds(&self, shift: u32) {
        self.0.threshold_shift.store(shift, Relaxed);
    }

    /// Stops or resumes all tasks of a store with [`Blocking::Inline`], as SIGSTOP and SIGCONT do.
    pub fn set_frozen(&self, is_frozen: bool) {
        let woken = std::mem::replace(&mut *self.0.frozen.lock(), is_frozen.then(Vec::new));
        woken.into_iter().flatten().for_each(Waker::wake);
    }

    fn freezable<T: 'static>(&self, mut future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        if self.0.blocking == Blocking::Threads {
            return future;
        }
        let shared = self.0.clone();
        Box::pin(std::future::poll_fn(move |context| {
            if let Some(woken) = &mut *shared.frozen.lock() {
                woken.push(context.waker().clone());
                return Poll::Pending;
            }
            future.poll_unpin(context)
        }))
    }

    /// Runs `future` as a part of this store, inside the task that awaits it.
    pub async fn enter<F: Future>(&self, future: F) -> F::Output {
        STORE.scope(self.clone(), future).await
    }

    /// Calls `f` as a part of this store.
    pub fn within<T>(&self, f: impl FnOnce() -> T) -> T {
        STORE.sync_scope(self.clone(), f)
    }

    /// Aborts every task at its current await point, and every later task before it starts.
    pub fn abort_all(&self) {
        let handles: Vec<AbortHandle> = {
            let mut running = self.0.running.lock();
            running.aborted = true;
            running.handles.values().flatten().cloned().collect()
        };
        for handle in handles {
            handle.abort();
        }
        self.set_frozen(false);
    }

    /// The number of running tasks.
    pub fn count(&self) -> usize {
        self.0.running.lock().handles.len()
    }
}

/// Each thread adds its polls to [`POLLS`] in steps of this many, so that threads do not contend.
const POLLS_PER_STEP: u64 = 16;
static POLLS: AtomicU64 = AtomicU64::new(0);

/// How often the tasks of this process's stores have been polled. Those of the gRPC and HTTP libraries do not count.
pub fn polls() -> u64 {
    POLLS.load(Relaxed)
}

fn counted<T>(mut future: BoxFuture<'static, T>) -> impl Future<Output = T> {
    thread_local! {
        static UNREPORTED: Cell<u64> = const { Cell::new(0) };
    }
    std::future::poll_fn(move |context| {
        UNREPORTED.set((UNREPORTED.get() + 1) % POLLS_PER_STEP);
        if UNREPORTED.get() == 0 {
            POLLS.fetch_add(POLLS_PER_STEP, Relaxed);
        }
        future.poll_unpin(context)
    })
}

fn current() -> Option<Tasks> {
    STORE.try_with(Tasks::clone).ok()
}

/// Starts a task of the store that the caller belongs to.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let future: BoxFuture<'static, F::Output> = Box::pin(future);
    match current() {
        Some(tasks) => tasks.spawn_boxed(future),
        None => tokio::spawn(future),
    }
}

/// Like [`spawn`], for a task that the store cannot work without: its panic stops the store. A request's task is never vital.
pub fn spawn_vital<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    spawn(report_panic(Box::pin(future)))
}

async fn report_panic<T>(future: BoxFuture<'static, T>) -> T {
    AssertUnwindSafe(future).catch_unwind().await.unwrap_or_else(|panic| {
        if let Some(fatal) = current().and_then(|tasks| tasks.0.fatal.lock().clone()) {
            let why = "an internal error has stopped this store: restart it, and please report the panic in its log";
            fatal.send_modify(|ending| {
                ending.get_or_insert_with(|| why.to_owned().into());
            });
        }
        resume_unwind(panic)
    })
}

/// Binds `future` to the caller's store wherever it runs. For tasks that a [`JoinSet`](tokio::task::JoinSet) owns and
/// aborts.
pub fn inherit<F>(future: F) -> BoxFuture<'static, F::Output>
where
    F: Future + Send + 'static,
{
    let future: BoxFuture<'static, F::Output> = Box::pin(future);
    match current() {
        Some(store) => {
            let future = counted(store.freezable(future));
            Box::pin(STORE.scope(store, future))
        }
        None => future,
    }
}

/// A size above which the caller's store takes another path. Some affect the result of apply, so all stores must shrink them alike.
pub fn threshold(size: usize) -> usize {
    STORE.try_with(|it| (size >> it.0.threshold_shift.load(Relaxed)).max(1)).unwrap_or(size)
}

/// Returns an RNG seeded by the caller's store.
pub fn random() -> Random {
    match current() {
        Some(tasks) => Random::from_rng(&mut *tasks.0.random.lock()),
        None => Random::seed_from_u64(rand::random()),
    }
}

/// Runs blocking disk I/O without stalling other tasks.
///
/// # Errors
/// The work panicked, or the runtime is shutting down.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    match current().map_or(Blocking::Threads, |tasks| tasks.0.blocking) {
        Blocking::Inline => Ok(work()),
        Blocking::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
    }
}

/// The threads of [`costly`], which the stores of a process share.
struct CostlyPool {
    /// Only its blocking pool is used.
    runtime: Runtime,
    permits: Semaphore,
}

static COSTLY_POOL: LazyLock<io::Result<CostlyPool>> = LazyLock::new(|| {
    // Two for each core, because some wait for the disk.
    let threads = 2 * std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = Builder::new_current_thread()
        .thread_name("costly-request")
        .max_blocking_threads(threads)
        // Until an idle thread ends, no other can reuse the memory of the large replies that it built.
        .thread_keep_alive(Duration::from_millis(10))
        .build()?;
    Ok(CostlyPool { runtime, permits: Semaphore::new(threads) })
});

/// Runs a request's CPU-heavy work on a bounded pool of threads. The work must not spawn tasks or use timers.
///
/// # Errors
/// The work could not start by `start_by`, or panicked.
pub async fn costly<T: Send + 'static>(
    start_by: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    fn failed(error: impl std::fmt::Display) -> Error {
        Error::new(Reason::Refused, format!("the request failed: {error}"))
    }
    if current().is_some_and(|tasks| tasks.0.blocking == Blocking::Inline) {
        return Ok(work());
    }
    let pool = COSTLY_POOL.as_ref().map_err(failed)?;
    let permit = timeout_at(start_by, pool.permits.acquire()).await.map_err(|_| {
        let text = "the request timed out behind other large requests; send fewer at a time";
        Error::new(Reason::DeadlineExceeded, text)
    })?;
    // The work outlives a caller that gives up, and so must its permit.
    let done = pool.runtime.spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    done.await.map_err(failed)
}

/// Calls `work` on this thread. If it `is_costly`, another thread first takes over this worker's other tasks.
pub fn in_place<T>(is_costly: bool, work: impl FnOnce() -> T) -> T {
    let has_workers =
        || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_costly && has_workers() { tokio::task::block_in_place(work) } else { work() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::Rng;
    use std::future::pending;

    #[tokio::test(start_paused = true)]
    async fn a_frozen_task_continues_only_after_the_thaw() {
        let (tasks, second) = (Tasks::new(1, Blocking::Inline), Duration::from_secs(1));
        let mut task = tasks.spawn(tokio::time::sleep(second));
        tasks.set_frozen(true);
        assert!(tokio::time::timeout(9 * second, &mut task).await.is_err());
        tasks.set_frozen(false);
        task.await.unwrap();
    }

    #[tokio::test]
    async fn child_tasks_end_with_their_store() {
        let tasks = Tasks::new(1, Blocking::Inline);
        let spawned = tasks.spawn(async { [spawn(pending::<()>())] });
        let [inner] = spawned.await.unwrap();
        assert_eq!(tasks.count(), 1);
        tasks.abort_all();
        assert!(inner.await.unwrap_err().is_cancelled());
        assert_eq!(tasks.count(), 0);
        let late = tasks.spawn(pending::<()>());
        assert!(late.await.unwrap_err().is_cancelled());
    }

    #[test]
    fn spawn_on_a_stopped_runtime_drops_the_task_without_deadlock() {
        let ended = tokio::runtime::Runtime::new().unwrap().handle().clone();
        let _entered = ended.enter();
        let tasks = Tasks::new(1, Blocking::Inline);
        tasks.spawn(pending::<()>());
        assert_eq!(tasks.count(), 0);
    }

    #[tokio::test]
    async fn costly_work_is_bounded_even_if_its_callers_give_up() {
        let threads = 2 * std::thread::available_parallelism().unwrap().get();
        let barrier = Arc::new(std::sync::Barrier::new(threads + 1));
        let later = Instant::now() + Duration::from_secs(60);
        for barrier in vec![barrier.clone(); threads] {
            let call = tokio::task::unconstrained(costly(later, move || barrier.wait()));
            assert!(call.now_or_never().is_none());
        }
        let late = costly(Instant::now(), || ()).await;
        barrier.wait();
        assert_eq!(late.unwrap_err().reason, Reason::DeadlineExceeded);
        assert_eq!(costly(later, || 7).await, Ok(7));
    }

    #[tokio::test]
    async fn seed_determines_random_numbers() {
        let draw = |seed| async move {
            let tasks = Tasks::new(seed, Blocking::Inline);
            let draws = async { (random().next_u64(), random().next_u64()) };
            tasks.enter(draws).await
        };
        let first = draw(7).await;
        assert_eq!(first, draw(7).await);
        assert_ne!(first, draw(8).await);
        assert_ne!(first.0, first.1);
    }

    #[tokio::test]
    async fn inherited_tasks_belong_to_the_store() {
        let tasks = Tasks::new(1, Blocking::Inline);
        let mut set = tokio::task::JoinSet::new();
        tasks.enter(async { set.spawn(inherit(async { current().is_some() })) }).await;
        assert!(set.join_next().await.unwrap().unwrap());
    }

    #[tokio::test]
    async fn only_the_panic_of_a_vital_task_stops_the_store() {
        let (tasks, (fatal, ending)) = (Tasks::new(1, Blocking::Inline), watch::channel(None));
        tasks.report_panics_to(fatal);
        let fail = async || panic!("a broken invariant");
        assert!(tasks.spawn(fail()).await.is_err());
        tasks.spawn_vital(async {}).await.unwrap();
        assert!(ending.borrow().is_none());
        assert!(tasks.within(|| spawn_vital(fail())).await.is_err_and(|error| error.is_panic()));
        assert!(ending.borrow().is_some());
    }
}
