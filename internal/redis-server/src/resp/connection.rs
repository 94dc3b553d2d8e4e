//! Moves bytes between a socket and its session.
//!
//! Many clients send a whole pipeline before they read, so reading continues while replies are waiting.
//!
//! Invariants:
//! - No command is read or run while [`MAX_OUTPUT_BYTES`] of replies are unsent, or
//!   [`MAX_ANONYMOUS_OUTPUT_BYTES`] before authentication.
//! - Replies are sent while a command runs, because it may be waiting for the memory that they hold.
//! - Commands that have been read still run after the client has closed its connection.
//! - A blocked connection keeps reading, and its command is not polled again once the input has ended.

use super::arrivals::Leaving;
use super::failure::Failure;
use super::intake::{Intake, LARGE_COMMAND_BYTES, Pipeline, Turn};
use super::session::Session;
use super::session::flights::MAX_FLIGHT_BYTES;
use super::session::pipeline::MAX_COMMANDS;
use crate::clients::Gauges;
use bytes::{Buf, BytesMut};
use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt, stream};
use rdb_redis::output::Output;
use rdb_redis::parse::{self, Invalid, Parser};
use rdb_request::client_buffers::Charge;
use rdb_request::shard::ShardRef;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

const MAX_OUTPUT_BYTES: usize = 64 << 20;
const MAX_ANONYMOUS_OUTPUT_BYTES: usize = 16 << 10;
/// A pipeline lets other tasks run after this long.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// Commands are parsed ahead up to this size, so that they can be batched.
const READ_AHEAD_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 16 << 10;
/// How long a connection may take to authenticate, where that is required.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A `SYNC` whose client takes no chunk for this long ends, because its file takes disk space.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// A retiring connection that has been idle for this long has no command on its way.
const RETIRE_IDLE: Duration = Duration::from_millis(500);
/// The time limit for delivering the last replies. Closing a socket with unread input would discard them.
const LINGER: Duration = Duration::from_secs(1);
/// The same for a client that is shed, which has done nothing wrong and may have many replies to read.
const SHED_LINGER: Duration = Duration::from_secs(30);

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite,
    session: Session,
    stop: CancellationToken,
) -> io::Result<()> {
    let account = session.reservation.account.clone();
    let listing = session.listing.clone();
    let gauges = listing.gauges();
    let arrival = Leaving(session.arrival.clone());
    let mut active_at = Instant::now();
    // These stay registered, and are polled only once they have fired. Each would otherwise take several locks for every command.
    let mut signals = stream::select_all([
        stream::once(account.evicted()).boxed(),
        stream::once(stop.cancelled()).boxed(),
        stream::repeat(()).then(|()| listing.settings_changed()).boxed(),
    ]);
    let mut login_by = Instant::now() + LOGIN_TIMEOUT;
    let (mut reader, writer) = tokio::io::split(stream);
    let mut sender = Sender {
        writer,
        output: Output::default(),
        is_flushed: true,
        is_broken: false,
        charge: account.charge(0),
        input_bytes: 0,
        gauges,
    };
    let mut connection = Connection {
        session,
        parser: Parser::default(),
        input: BytesMut::new(),
        commands: VecDeque::new(),
        invalid: None,
        has_deferred_input: false,
        intake: Intake::Small,
    };
    let (mut has_input, mut must_log_in) = (true, true);
    let (mut blocked, mut yielded_at) = (None, Instant::now());
    loop {
        if account.is_evicted() {
            return Ok(());
        }
        if sender.is_flushed && has_input {
            connection.session.refill();
        }
        let (mut is_busy, is_stopped) = (false, stop.is_cancelled());
        let may_run =
            connection.has_work() && (!is_stopped || !connection.session.flights.is_empty());
        if blocked.is_none() && sender.has_capacity(must_log_in) && may_run {
            // Input without a turn can fill the budget that its own commands wait for.
            let may_pause = !matches!(connection.intake, Intake::Slow);
            let mut step = std::pin::pin!(connection.step(&mut reader, &stop));
            is_busy = loop {
                if sender.is_flushed {
                    let _pause = may_pause.then(|| account.pause());
                    break step.await;
                }
                tokio::select! {
                    biased;
                    is_busy = &mut step => break is_busy,
                    () = sender.send() => {}
                    () = account.evicted() => return Ok(()),
                }
            };
        }
        has_input &= !sender.is_broken;
        let Connection { session, input, parser, intake, .. } = &mut connection;
        if let Some(first) = session.blocked.take() {
            blocked = Some(first.wait(session, stop.clone()));
        }
        if blocked.take_if(|_| !has_input || session.is_closing).is_some() {
            session.is_closing = true;
        }
        sender.take(session, input.len() + parser.buffered_bytes());
        let was_logged_in = !must_log_in;
        must_log_in = !((is_busy && was_logged_in) || session.is_logged_in());
        if was_logged_in && must_log_in {
            login_by = Instant::now() + LOGIN_TIMEOUT;
        }
        let is_blocked = blocked.is_some();
        gauges.blocked.set(is_blocked.into());
        gauges.input_bytes.set(input.len());
        gauges.input_free_bytes.set(input.capacity() - input.len());
        gauges.argument_bytes.set(parser.buffered_bytes());
        let is_full = (is_blocked || session.download.is_some())
            && input.len() >= session.max_command_bytes();
        let may_read =
            has_input && !is_full && !session.is_closing && sender.has_capacity(must_log_in);
        if is_busy {
            active_at = Instant::now();
            if connection.commands.is_empty() {
                arrival.0.hold();
                if listing.is_retiring() && !connection.has_deferred_input {
                    stop.cancel();
                }
            }
            sender.send().now_or_never();
            // A long pipeline of commands that never wait must not hold the thread.
            if !connection.commands.is_empty() && yielded_at.elapsed() > TIME_SLICE {
                tokio::task::yield_now().await;
                yielded_at = Instant::now();
            }
            tokio::task::coop::consume_budget().await;
            continue;
        }
        if sender.is_flushed && !may_read && !is_blocked {
            break;
        }
        if input.is_empty() && input.capacity() > READ_AHEAD_BYTES {
            *input = BytesMut::new();
        }
        let queued = session.transaction_bytes();
        if may_read
            && !is_blocked
            && input.len() + parser.buffered_bytes() + queued.unwrap_or(0) > READ_BYTES
        {
            let max_bytes = session.max_command_bytes();
            let bytes = parser.expected_bytes(input).min(max_bytes);
            // A transaction does not announce its size, so few have a turn at once. They need none while memory is plentiful.
            if bytes + queued.unwrap_or(0) >= LARGE_COMMAND_BYTES
                && (queued.is_none() || account.is_contended())
            {
                intake.request(
                    if queued.is_some() { max_bytes } else { bytes },
                    &session.shared.redis.intake,
                    &account,
                );
            }
        }
        let may_read = may_read && !intake.is_waiting();
        input.reserve(READ_BYTES);
        if !may_read {
            arrival.0.release();
        }
        let idle_timeout = session.shared.redis.store.settings().idle_timeout;
        let is_waiting = is_blocked || session.subscriber.is_some() || session.monitor.is_some();
        if is_waiting || !sender.is_flushed {
            active_at = Instant::now();
        }
        let timer = |is_wanted: bool, at| OptionFuture::from(is_wanted.then(|| sleep_until(at)));
        let is_downloading = session.download.is_some() && !sender.is_flushed;
        let is_anonymous = must_log_in && !session.allows_anonymous();
        let may_time_out = !idle_timeout.is_zero() && !is_waiting && sender.is_flushed;
        let retire_at = active_at + if is_waiting { Duration::ZERO } else { RETIRE_IDLE };
        let read = poll_fn(|context| {
            arrival.0.poll_read(context, |it| std::pin::pin!(reader.read_buf(input)).poll(it))
        });
        tokio::select! {
            biased;
            _ = signals.next() => {}
            () = sender.send(), if !sender.is_flushed => {}
            Some(()) = timer(is_downloading, active_at + DOWNLOAD_TIMEOUT) => return Ok(()),
            () = std::future::ready(()), if is_stopped && !is_blocked => break,
            Some(()) = timer(is_anonymous, login_by) => break,
            () = intake.changed() => {}
            read = read, if may_read => {
                let count = read?;
                active_at = Instant::now();
                gauges.received_bytes.add(count);
                has_input = count > 0;
            }
            Some(reply) = OptionFuture::from(blocked.as_mut()) => {
                (blocked, active_at) = (None, Instant::now());
                session.require_latest();
                match reply {
                    Some(reply) => session.send(reply.unwrap_or_else(|it| Failure::Api(it).into())),
                    None => session.is_closing = true,
                }
            }
            () = session.message_arrived(), if sender.is_flushed => {}
            Some(()) = timer(listing.is_retiring() && !is_stopped, retire_at) => stop.cancel(),
            Some(()) = timer(may_time_out, active_at + idle_timeout) => break,
        }
    }
    drop((blocked, connection.intake, arrival));
    listing.invalidations().close();
    let is_flushed = sender.is_flushed;
    let linger = match connection.session.replication.on_end {
        Some(_) => DOWNLOAD_TIMEOUT,
        None if stop.is_cancelled() && !is_flushed => SHED_LINGER,
        None => LINGER,
    };
    let close = async {
        sender.send().await;
        sender.writer.shutdown().await?;
        tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.map(drop)
    };
    match connection.session.shared.stop.is_cancelled() && is_flushed {
        true => Ok(()),
        false => tokio::select! {
            closed = timeout(linger, close) => closed?,
            () = account.evicted() => Ok(()),
        },
    }
}

/// The unsent replies, and the charge for all of the connection's buffers.
struct Sender<'a, W> {
    writer: W,
    output: Output,
    is_flushed: bool,
    /// Whether a write has failed. Later replies are discarded.
    is_broken: bool,
    charge: Charge,
    /// The part of the charge that is for commands.
    input_bytes: usize,
    gauges: &'a Gauges,
}

impl<W: AsyncWrite + Unpin> Sender<'_, W> {
    fn has_capacity(&self, is_anonymous: bool) -> bool {
        let limit = match is_anonymous {
            true => MAX_ANONYMOUS_OUTPUT_BYTES,
            false => MAX_OUTPUT_BYTES,
        };
        self.output.remaining() < limit
    }

    /// Takes the session's replies, and the reservation that they were built with.
    fn take(&mut self, session: &mut Session, unparsed_bytes: usize) {
        self.output.append(&mut session.output);
        self.is_flushed &= !self.output.has_remaining();
        self.input_bytes = unparsed_bytes + session.buffered_bytes();
        session.reservation.finish(&mut self.charge);
        self.recharge();
    }

    fn recharge(&mut self) {
        self.charge.resize(self.input_bytes + self.output.owned_bytes());
        self.gauges.unsent_bytes.set(self.output.remaining());
        self.gauges.charged_bytes.set(self.charge.bytes());
    }

    /// Sends all replies. Cancelling it loses nothing.
    async fn send(&mut self) {
        self.is_broken = self.is_broken || self.write().await.is_err();
        if self.is_broken {
            self.output = Output::default();
            self.recharge();
        }
        self.is_flushed = true;
    }

    async fn write(&mut self) -> io::Result<()> {
        while self.output.has_remaining() {
            // The kernel takes a shorter path for a single piece.
            let piece = self.output.chunk();
            let count = match piece.len() == self.output.remaining() {
                true => {
                    self.writer.write(piece).await.inspect(|count| self.output.advance(*count))?
                }
                false => self.writer.write_buf(&mut self.output).await?,
            };
            match count {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.gauges.sent_bytes.add(count),
            }
            self.charge.note_drained();
            self.recharge();
        }
        self.writer.flush().await
    }
}

struct Connection {
    session: Session,
    parser: Parser,
    input: BytesMut,
    commands: VecDeque<parse::Args>,
    /// The parse error that follows `commands` in the input.
    invalid: Option<Invalid>,
    /// Whether `input` has the rest of the pipeline that `commands` began, which will ask for a turn.
    has_deferred_input: bool,
    intake: Intake,
}

impl Connection {
    fn has_work(&self) -> bool {
        !self.commands.is_empty() || !self.input.is_empty() || self.invalid.is_some()
    }

    /// Runs the next command or batch. Returns false if there is none.
    async fn step(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        stop: &CancellationToken,
    ) -> bool {
        if self.session.download.is_some() {
            return false;
        }
        let mut turn = None;
        if self.may_parse() {
            let mut pipeline = Pipeline::new(self.session.transaction_bytes().is_some());
            let needs_turn = self.parse(&mut pipeline, Pipeline::needs_turn);
            // The commands so far run first, because they may change the namespace.
            self.has_deferred_input = needs_turn && pipeline.is_divided;
            if needs_turn && !pipeline.is_divided && !self.session.is_closing {
                turn = Box::pin(self.parse_in_turn(pipeline, stop)).await;
            }
        }
        if self.session.is_closing {
            return false;
        }
        if let Some(of_writes) = self.commands.front().and_then(|it| self.session.pause_of(it)) {
            drop(turn);
            self.session.is_closing = !Box::pin(self.outlasts_pause(of_writes, reader)).await;
        } else if !self.commands.is_empty() {
            self.session.arrival.release_unless_subscribing(self.commands.iter());
            if self.session.flights.is_shared {
                Box::pin(self.run_ahead(reader, stop)).await;
            }
            self.session.run(&mut self.commands).await;
            if self.session.transaction_bytes().is_none() {
                self.intake = Intake::Small;
            }
            if self.commands.is_empty() && self.session.was_slow() {
                let has_more =
                    !self.input.is_empty() || self.read(reader).now_or_never() == Some(true);
                self.session.flights.is_shared = has_more;
            }
        } else if let Some(invalid) = self.invalid.take() {
            self.session.reject(invalid);
        } else {
            return false;
        }
        true
    }

    /// Waits for the end of a pause. Returns false if the client has left, so that its commands are dropped.
    async fn outlasts_pause(
        &mut self,
        of_writes: bool,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> bool {
        let Connection { session, input, .. } = self;
        let gauges = session.listing.gauges();
        let mut ended = std::pin::pin!(session.pause_ended(of_writes));
        loop {
            tokio::select! {
                biased;
                has_input = read_into(input, reader, gauges), if input.len() < READ_AHEAD_BYTES => {
                    if !has_input {
                        return false;
                    }
                }
                stays = &mut ended => return stays,
            }
        }
    }

    /// Whether there is input, and all earlier commands have started.
    fn may_parse(&self) -> bool {
        self.commands.len() <= self.session.flights.commands()
            && self.invalid.is_none()
            && !self.input.is_empty()
    }

    /// Parses commands until the pipeline `is_full`. Returns whether only that has stopped it.
    fn parse(&mut self, pipeline: &mut Pipeline, is_full: impl Fn(&Pipeline) -> bool) -> bool {
        let session = &mut self.session;
        let max_bytes = session.max_command_bytes();
        // A login changes the size limit, so nothing is parsed beyond one.
        let mut free = if session.has_logged_in { READ_AHEAD_BYTES } else { 1 };
        let unparsed = self.input.len();
        while free > 0 && !is_full(pipeline) {
            match self.parser.next(&mut self.input, max_bytes) {
                Ok(Some(args)) => {
                    free = free.saturating_sub(parse::size(&args));
                    pipeline.add(session.receive(&args));
                    self.commands.push_back(args);
                }
                Ok(None) => break,
                Err(invalid) => (self.invalid, free) = (Some(invalid), 0),
            }
        }
        // A buffer that has grown for a large argument would double the memory of its command.
        if unparsed - self.input.len() >= LARGE_COMMAND_BYTES.max(self.input.len()) {
            self.input = BytesMut::from(&self.input[..]);
        }
        is_full(pipeline) && free > 0 && !self.input.is_empty()
    }

    /// Waits until the namespace's queue has space for a batch, and parses the rest of that batch. Returns its turn.
    async fn parse_in_turn(
        &mut self,
        mut pipeline: Pipeline,
        stop: &CancellationToken,
    ) -> Option<Turn> {
        self.intake = Intake::Small;
        let Session { shared, namespace, arrival, reservation, .. } = &self.session;
        // The rest of the queue is for short pipelines and for other clients.
        let capacity = (shared.redis.store.settings().max_inflight * 3).div_ceil(4);
        let (budget, wanted) = (shared.redis.intake.clone(), capacity.min(MAX_COMMANDS));
        let (store, whole) = (&shared.redis.store, ShardRef::whole(namespace));
        // The writes of a sharded namespace enter many queues.
        let unsharded = store.namespace(&whole).filter(|it| it.sharding.is_none());
        let queue = unsharded.map(|it| (it.region, store.is_eventual(&whole)));
        let claim = budget.of_pipeline((namespace, queue), &pipeline, wanted, capacity);
        let had_script = pipeline.has_script;
        arrival.release();
        let turn = tokio::select! {
            biased;
            turn = budget.take(claim) => turn?,
            () = stop.cancelled() => return None,
            () = reservation.account.evicted() => {
                self.session.is_closing = true;
                return None;
            }
        };
        let has_first_script = |it: &Pipeline| it.has_script != had_script;
        self.parse(&mut pipeline, |it| {
            it.commands >= wanted || it.is_divided || has_first_script(it)
        });
        if has_first_script(&pipeline) {
            drop(turn);
            return Box::pin(self.parse_in_turn(pipeline, stop)).await;
        }
        Some(turn.shrink(pipeline.writes, wanted))
    }

    /// Reads a little during a step. Returns false if it may not, or at the end of the input, which [`serve`] then finds too.
    async fn read(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> bool {
        self.has_input_space()
            && read_into(&mut self.input, reader, self.session.listing.gauges()).await
    }

    /// A larger command needs a turn, which only [`serve`] requests.
    fn has_input_space(&self) -> bool {
        self.input.len() + self.parser.buffered_bytes() < MAX_FLIGHT_BYTES
    }

    /// Starts the commands that arrive as [flights](super::session::flights), until the first of those has ended.
    async fn run_ahead(&mut self, reader: &mut (impl AsyncRead + Unpin), stop: &CancellationToken) {
        let (listing, mut has_input) = (self.session.listing.clone(), true);
        let mut may_start = true;
        loop {
            may_start &= !stop.is_cancelled();
            let (flights, now) = (&self.session.flights, Instant::now());
            let is_due = flights.is_empty() || flights.next_start().is_some_and(|at| at <= now);
            if may_start && is_due {
                if self.may_parse() {
                    self.parse(&mut Pipeline::default(), |_| false);
                }
                if self.commands.len() > self.session.flights.commands() {
                    may_start = self.session.start_flight(&self.commands).await;
                }
            }
            let next_start = self.session.flights.next_start().filter(|at| may_start && *at > now);
            let may_read = has_input && may_start && self.has_input_space();
            tokio::select! {
                biased;
                () = self.session.flights.first_ended() => return,
                () = listing.aborted() => return,
                Some(()) = OptionFuture::from(next_start.map(sleep_until)) => {}
                has_more = read_into(&mut self.input, reader, listing.gauges()), if may_read => has_input = has_more,
            }
        }
    }
}

async fn read_into(
    input: &mut BytesMut,
    reader: &mut (impl AsyncRead + Unpin),
    gauges: &Gauges,
) -> bool {
    input.reserve(READ_BYTES);
    let count = reader.read_buf(input).await.unwrap_or(0);
    gauges.received_bytes.add(count);
    count > 0
}
