//! The state of one connection: its token, database, protocol version, subscriptions and open transaction.

mod bounded;
mod calls;
pub(super) mod flights;
mod multi;
mod pausing;
pub(super) mod pipeline;
mod rules;
mod shedding;

use super::atomic::{self, Blocked};
use super::clients::{Names, Replies};
use super::cluster::KnownMap;
use super::databases::Selection;
use super::failure::{Failure, Outcome, err};
use super::wait::Wait;
use super::{Port, Shared, direct, server_commands};
use crate::channels::Subscriber;
use crate::clients::Listing;
use crate::jobs::{Job, Watched, is_blocking};
use crate::reservation::Reservation;
use crate::store::WrittenRanges;
use crate::topology::SENTINEL_NAMESPACE;
use bytes::Bytes;
use multi::Multi;
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::{Timeline, Timing};
use rdb_redis::command::{Command, Handler};
use rdb_redis::output::Output;
use rdb_redis::parse::{self, Args, Invalid};
use rdb_redis::reply::Reply;
use rdb_redis::{pubsub, table};
use rdb_request::context::{Caller, Credentials, RequestContext, require_tls};
use rdb_runtime::tasks;
use rdb_tls::Origin;
use rdb_types::NamespaceName;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const MAX_ANONYMOUS_COMMAND_BYTES: usize = 16 << 10;
const PROTECTED_MODE: &str = "DENIED FlareDB is running in protected mode and has no password, so it accepts only connections from its own host: start it with --requirepass, or open it to everyone with --protected-mode no or --insecure";

pub(super) struct Session {
    pub(super) shared: Arc<Shared>,
    pub(super) id: i64,
    pub(super) origin: Arc<Origin>,
    pub(super) credentials: Credentials,
    pub(super) namespace: String,
    /// The number of `namespace`, or 0 if it has none.
    pub(super) database: i64,
    pub(super) selection: Selection,
    pub(super) written: WrittenRanges,
    pub(super) names: Names,
    pub(super) listing: Arc<Listing>,
    /// `None` without subscriptions.
    pub(super) subscriber: Option<Subscriber>,
    pub(super) monitor: Option<super::monitor::Monitor>,
    pub(super) tracking: Option<Box<super::tracking::Tracking>>,
    pub(super) calls: calls::Calls,
    pub(super) flights: flights::Flights,
    pub(super) is_resp3: bool,
    pub(super) replies: Replies,
    /// Whether `READONLY` or `READWRITE` was the last of the two.
    pub(super) is_readonly: Option<bool>,
    pub(super) known_map: KnownMap,
    /// The end of the last command that may have written, or read at the leader.
    written_at: Option<Instant>,
    /// Whether this store may still be relaying messages of this connection.
    pub(super) has_published: bool,
    /// Encoded replies that the connection has not taken yet.
    pub(super) output: Output,
    pub(super) reservation: Arc<Reservation>,
    /// A command that must wait for its reply, until the connection takes it.
    pub(super) blocked: Option<Box<Blocked>>,
    pub(super) is_closing: bool,
    /// Whether the caller had a valid token when last asked, or needed none. Every command is checked again.
    pub(super) has_logged_in: bool,
    /// Whether `listing` is up to date.
    is_described: bool,
    screening: rules::Screening,
    /// Whether writes were paused when the current batch began.
    is_paused: bool,
    /// Whether the store was loading its RDB file at the last command.
    is_loading: bool,
    pub(super) replication: super::backups::Replication,
    /// The RDB file that is being sent. No command runs meanwhile.
    pub(super) download: Option<std::fs::File>,
    pub(super) arrival: Arc<super::arrivals::Arrival>,
    multi: Option<Multi>,
    watched: Watched,
    /// The keys of a `WATCH` that has failed. `EXEC` aborts, as if they had changed.
    unwatched: std::collections::BTreeSet<Bytes>,
    /// The memory of the watched keys beyond their names. `EXEC` releases it first, or it could wait for its own connection.
    watch_charge: Option<rdb_request::client_buffers::Charge>,
    queued_bytes: usize,
    /// The number of upcoming commands that failed as a merged transaction and must run one by one.
    unmerged: usize,
    /// The replies of the upcoming commands, if some shards have run theirs and others have not.
    merged: VecDeque<Option<Reply>>,
    /// The command that started the last batch. The next often starts with the same.
    last_command: Option<&'static Command>,
    /// The code of the current batch's first error.
    error_code: Option<&'static str>,
}

fn may_name_database(command: &Command, args: &[Bytes]) -> bool {
    command.name == "copy" && args.len() > 4
}

impl Session {
    /// `socket` has the fields of `CLIENT LIST` that describe it.
    pub(super) fn new(
        shared: Arc<Shared>,
        origin: Arc<Origin>,
        socket: String,
        stop: CancellationToken,
    ) -> Session {
        let reservation = Arc::new(Reservation::open(&shared.redis.buffers));
        let listing = Arc::new(shared.redis.clients.add(
            shared.redis.store_id,
            (shared.kind, stop),
            socket,
            reservation.account.clone(),
        ));
        let session = Session::listed_as(listing, reservation, shared, origin);
        session.describe();
        session
    }

    fn listed_as(
        listing: Arc<Listing>,
        reservation: Arc<Reservation>,
        shared: Arc<Shared>,
        origin: Arc<Origin>,
    ) -> Session {
        let store = &shared.redis.store;
        let (first, selection) = match (shared.kind, store.databases_revision()) {
            (Port::Sentinel, _) => (Some(SENTINEL_NAMESPACE.to_owned()), Selection::Name),
            (_, None) => (None, Selection::Unknown),
            (_, revision) => {
                (store.databases().and_then(|mut it| it.remove(&0)), Selection::Number(revision))
            }
        };
        Session {
            id: listing.id(),
            credentials: Credentials::new(Some(origin.clone()), None),
            origin,
            namespace: first.unwrap_or_else(|| NamespaceName::DEFAULT.to_owned()),
            database: 0,
            selection,
            written: WrittenRanges::default(),
            names: Names::default(),
            listing,
            subscriber: None,
            monitor: None,
            tracking: None,
            calls: calls::Calls::default(),
            flights: flights::Flights::default(),
            is_described: false,
            is_resp3: false,
            replies: Replies::ON,
            is_readonly: None,
            known_map: KnownMap::of(shared.redis.new_masters()),
            written_at: None,
            has_published: false,
            output: Output::default(),
            reservation,
            blocked: None,
            is_closing: false,
            has_logged_in: false,
            screening: rules::Screening::default(),
            is_paused: false,
            is_loading: true,
            replication: Default::default(),
            download: None,
            arrival: super::arrivals::Arrival::new(&shared.redis.arrivals),
            multi: None,
            watched: Watched::new(),
            unwatched: Default::default(),
            watch_charge: None,
            queued_bytes: 0,
            unmerged: 0,
            merged: VecDeque::new(),
            last_command: None,
            error_code: None,
            shared,
        }
    }

    /// The context of a command that starts now.
    pub(super) fn context(&self) -> RequestContext {
        RequestContext::new(Caller::Resp, Some(self.shared.redis.default_deadline()))
            .with_credentials(self.credentials.clone())
            .with_positions(self.written.positions.clone())
    }

    pub(super) fn is_logged_in(&mut self) -> bool {
        let is_permanent = self.has_logged_in && !self.shared.redis.access.may_deny();
        self.has_logged_in =
            is_permanent || self.shared.redis.access.is_authenticated(&self.context());
        self.has_logged_in
    }

    /// Whether the user `default` has no password.
    pub(super) fn needs_no_password(&self) -> bool {
        let anonymous = self.context().with_credentials(Credentials::default());
        self.shared.redis.access.is_authenticated(&anonymous)
    }

    pub(super) fn max_command_bytes(&mut self) -> usize {
        match self.is_logged_in() {
            true => self.shared.redis.store.settings().max_request_bytes as usize,
            false => MAX_ANONYMOUS_COMMAND_BYTES,
        }
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        let merged: usize = self.merged.iter().flatten().map(Reply::size).sum();
        self.queued_bytes
            + merged
            + self.flights.bytes()
            + self.subscriber.as_ref().map_or(0, Subscriber::bytes)
    }

    /// Waits until the client budget has space for what a command is about to keep.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<(), rdb_runtime::error::Error> {
        let deadline = self.shared.redis.default_deadline();
        while let Err(error) = self.reservation.cover(bytes) {
            self.reservation.recover(error, deadline).await?;
        }
        Ok(())
    }

    /// The size of the open transaction, if there is one.
    pub(super) fn transaction_bytes(&self) -> Option<usize> {
        self.multi.as_ref().map(|_| self.queued_bytes)
    }

    pub(super) fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Whether each command must pass its own checks, so that none may join a batch.
    fn runs_singly(&self) -> bool {
        self.screening.has_denial
            || self.is_paused
            || self.is_loading
            || self.selection == Selection::Unknown
    }

    /// Whether some commands have run whose replies must wait for those of earlier ones.
    pub(super) fn holds_replies(&self) -> bool {
        !self.merged.is_empty() || !self.flights.is_empty()
    }

    pub(super) fn record_write(&mut self, key: &Bytes) {
        let shard = || self.shared.redis.store.map().span_of(&self.namespace, key);
        self.written.add(&self.namespace, key, shard);
    }

    pub(super) fn send(&mut self, mut reply: Reply) {
        if let Reply::Error(text) = &mut reply {
            self.steer(text);
            self.error_code = self.error_code.or(Some(self.shared.redis.stats.count_error(text)));
        }
        self.report(&reply);
        let is_sent = self.replies.pass() || matches!(reply, Reply::Push(_));
        let is_large = Reply::are_large(std::slice::from_ref(&reply));
        // Dropping it takes as long as encoding it.
        tasks::in_place(is_large, move || {
            if is_sent {
                reply.encode(self.is_resp3, &mut self.output);
            }
        });
    }

    /// Ends the connection after invalid input.
    pub(super) fn reject(&mut self, invalid: Invalid) {
        match invalid {
            Invalid::Protocol(text) => {
                self.send(Reply::Error(format!("ERR Protocol error: {text}")))
            }
            Invalid::Http => {
                tracing::debug!(from = %self.origin.address, "closing a Redis connection that sent an HTTP request")
            }
        }
        self.is_closing = true;
    }

    /// Runs the first of `commands`, together with those that can share its batch.
    pub(super) async fn run(&mut self, commands: &mut VecDeque<Args>) {
        if self.last_command.is_none()
            && let Some(error) = Box::pin(self.rejection_of_connection(commands.front())).await
        {
            self.is_closing = true;
            return self.send(error);
        }
        if !self.has_current_database() && !self.holds_replies() {
            let name = commands.front().and_then(|args| table::named(args.first()?));
            if let Err(failure) =
                Box::pin(self.confirm_database(name.map_or("", |it| it.name))).await
            {
                commands.pop_front();
                // The client may already have sent the rest of a transaction.
                self.is_closing = true;
                return self.send(failure.into());
            }
            self.is_described = false;
        }
        let (mut now, pending) = (Instant::now(), commands.len());
        let mut subject = self.begin(commands.front().map_or(&[], Vec::as_slice), now);
        let _work = self.await_resume(commands.front()).await;
        if self.is_paused {
            now = Instant::now();
        }
        self.is_loading = self.is_loading && self.shared.redis.control.saves().is_loading;
        self.screen(commands);
        // A blocked command waits outside this function, so its wait is not timed.
        let (started, mut timeline) =
            self.flights.take_timeline().unwrap_or((now, Timeline::start(now)));
        self.calls.begin_batch(started);
        self.take_messages(usize::MAX);
        if !self.is_closing {
            let listing = self.listing.clone();
            tokio::select! {
                biased;
                () = self.run_next(commands).recorded(&mut timeline) => {}
                () = listing.aborted() => self.abandon(pending),
            }
        }
        self.end_batch();
        if let Some(tracking) = &mut self.tracking {
            tracking.is_exception &=
                self.multi.is_some() || self.last_command.is_some_and(|it| it.name == "client");
            self.take_invalidations(usize::MAX);
        }
        subject.operations = pending - commands.len();
        self.screening.advance(subject.operations);
        if timeline.is_slow(self.shared.redis.store.settings().slow_threshold) {
            let (context, result) = (self.context(), self.error_code.unwrap_or("OK"));
            self.shared.redis.store.log_slow(
                &context,
                &subject,
                &timeline,
                result,
                &self.names.client,
            );
        }
        let gauges = self.listing.gauges();
        gauges.commands.add(subject.operations);
        gauges.transaction_commands.set(self.multi.as_ref().map_or(0, |multi| 1 + multi.len()));
        gauges.transaction_bytes.set(self.queued_bytes);
        gauges.watched_keys.set(self.watched.len());
        if !std::mem::replace(&mut self.is_described, true) {
            self.describe();
        }
    }

    /// The error that ends a new connection, if it may not be served.
    async fn rejection_of_connection(&mut self, first: Option<&Args>) -> Option<Reply> {
        let (redis, context) = (&self.shared.redis, self.context());
        let settings = redis.store.settings();
        let is_local_socket = self.origin.address == super::LOCAL_SOCKET;
        let needs_tls = redis.access.has_tls() && !settings.allows_plaintext && !is_local_socket;
        if require_tls(needs_tls, Some(&self.origin)).is_err() {
            let text = "ERR this port requires TLS: use rediss://, or give redis-cli --tls";
            return Some(Reply::Error(text.to_owned()));
        }
        redis.access.await_users(&context).await;
        if settings.is_protected && !self.origin.is_loopback() {
            let anonymous = context.with_credentials(Credentials::default());
            match redis.access.authenticate(&anonymous, rdb_request::operation::Operation::Metrics)
            {
                Ok(_) => return Some(Reply::Error(PROTECTED_MODE.to_owned())),
                // The store does not know yet whether there is a password.
                Err(error) if !error.is_denial() => return Some(Failure::Api(error).into()),
                Err(_) => {}
            }
        }
        self.shared.rejection_of_first(first?)
    }

    /// Notes the first command of a batch for `CLIENT LIST`, and describes it for the slow log.
    fn begin(&mut self, args: &[Bytes], now: Instant) -> Subject {
        let given = args.first().map_or(&[][..], |name| name);
        let repeated =
            self.last_command.filter(|it| given.eq_ignore_ascii_case(it.name.as_bytes()));
        let command = repeated.or_else(|| table::named(given));
        (self.last_command, self.error_code) = (command, None);
        let name = command.map_or("NULL", |command| command.name);
        let key = command.filter(|it| it.accepts(args)).and_then(|it| it.first_key(args));
        let mut subject = Subject::new(name, &self.namespace, key.map_or(&[], |key| key));
        subject.subcommand = command.and_then(|it| table::subcommand(it, args)).unwrap_or_default();
        self.listing.touch([name, subject.subcommand], now);
        subject
    }

    async fn run_next(&mut self, commands: &mut VecDeque<Args>) {
        if self.shared.kind == Port::Cluster {
            self.note_use_of_map(commands);
        }
        if self.multi.is_none()
            && !self.is_in_subscriber_mode()
            && self.shared.kind != Port::Sentinel
        {
            if commands.front().is_some_and(|args| pubsub::message_of(args).is_some())
                && !self.runs_singly()
            {
                self.has_published = true;
                let replies = Box::pin(self.publish_all(commands)).await;
                return replies.into_iter().for_each(|reply| self.send(reply));
            }
            let may_batch = !self.tracking.as_ref().is_some_and(|it| it.is_exception);
            let had_flights = !self.flights.is_empty();
            let next = commands.iter().take(pipeline::MAX_COMMANDS);
            let replies = match self.first_redirected(next).filter(|_| !self.holds_replies()) {
                _ if !may_batch => Vec::new(),
                None => self.run_together(commands).await,
                Some(0) => Vec::new(),
                Some(count) => Box::pin(self.run_leading(commands, count)).await,
            };
            if !replies.is_empty() {
                return replies.into_iter().for_each(|reply| self.send(reply));
            }
            // A flight has failed, and its commands must now wait for the pause.
            if self.is_paused && had_flights {
                return;
            }
        }
        if let Some(args) = commands.pop_front() {
            self.unmerged = self.unmerged.saturating_sub(1);
            self.merged.pop_front();
            let may_write =
                args.first().and_then(|it| table::named(it)).is_some_and(|it| it.writes);
            let outcome = Box::pin(self.dispatch(args)).await;
            if may_write {
                self.require_latest();
            }
            match outcome {
                _ if self.blocked.is_some() => {}
                // `SYNC` and `SHUTDOWN` have no reply.
                Ok(Reply::Push(nothing)) if nothing.is_empty() => self.report(&Reply::ok()),
                outcome => self.send(outcome.unwrap_or_else(Reply::from)),
            }
        }
    }

    /// This future is copied for every command, so the rare branches box theirs.
    async fn dispatch(&mut self, args: Args) -> Outcome {
        if self.shared.kind == Port::Sentinel
            && let Some(reply) = Box::pin(self.run_as_sentinel(&args)).await?
        {
            return Ok(reply);
        }
        let command = self.check(&args).inspect_err(|_| {
            if let Some(multi) = &mut self.multi {
                multi.has_error = true;
            }
            // AUTH is not allowed in a transaction, so EXEC and DISCARD must end it even if the token is no longer
            // valid.
            if table::find(&args).is_ok_and(|it| matches!(it.name, "exec" | "discard")) {
                self.end_transaction();
            }
        })?;
        let is_subscriber_mode = self.is_in_subscriber_mode();
        match (command.handler, &mut self.multi) {
            (Handler::Control, _) => Box::pin(self.control(command.name, &args)).await,
            (_, Some(multi)) => {
                self.queued_bytes += parse::size(&args);
                multi.push(command, args);
                Ok(Reply::Status("QUEUED".to_owned()))
            }
            (_, None) if pubsub::message_of(&args).is_some() => {
                self.has_published = true;
                let replies = Box::pin(self.publish_all(&mut VecDeque::from([args]))).await;
                Ok(replies.into_iter().next().unwrap_or(Reply::Nil))
            }
            (_, None) if pubsub::has(command) => {
                self.is_described = false;
                Box::pin(self.run_pubsub(command.name, &args)).await
            }
            (Handler::Session, None) => Box::pin(self.run_on_session(command, &args, true)).await,
            (_, None)
                if command.name == "memory"
                    && table::subcommand(command, &args) == Some("stats") =>
            {
                Box::pin(self.memory_stats()).await
            }
            (_, None) if command.name == "info" => {
                Box::pin(self.run_on_session(command, &args, true)).await
            }
            (Handler::Plain(_), None) if is_subscriber_mode && args.len() <= 2 => {
                Ok(Reply::bulks(["pong".into(), args.get(1).cloned().unwrap_or_default()]))
            }
            (Handler::Plain(_), None) if command.name == "unwatch" => {
                self.end_transaction();
                Ok(Reply::ok())
            }
            (Handler::Plain(_), None) if command.name == "readonly" => {
                self.is_readonly = Some(true);
                Ok(Reply::ok())
            }
            (Handler::Plain(run), None) => Ok(run(&*self.shared, &args)?),
            (Handler::Whole(_), None) => {
                if command.writes {
                    self.written.add_all(&self.namespace);
                }
                Box::pin(self.run_on_all_keys(command.name, &args)).await
            }
            (_, None) if may_name_database(command, &args) => {
                Box::pin(self.copy(command, args)).await
            }
            (Handler::Data(_), None) => atomic::run_one(self, command, args).await,
        }
    }

    async fn run_on_session(
        &mut self,
        command: &Command,
        args: &[Bytes],
        may_block: bool,
    ) -> Outcome {
        self.is_described = false;
        match command.name {
            "wait" | "waitaof" if may_block => {
                self.blocked = Some(Box::new(Blocked::Copies(Wait::parse(self, args)?)));
                Ok(Reply::Nil)
            }
            "wait" | "waitaof" => {
                let wait = Wait::parse(self, args)?.without_blocking();
                Ok(wait.run(Default::default()).await?)
            }
            name => server_commands::run(self, name, args).await,
        }
    }

    /// Finds the command, and checks that it may run or be queued.
    fn check(&self, args: &Args) -> Outcome<&'static Command> {
        let command = table::find(args)?;
        if !matches!(command.name, "auth" | "hello" | "quit" | "reset") {
            self.check_login()?;
        }
        self.check_rules(command, args)?;
        let is_about_server = matches!(command.handler, Handler::Session | Handler::Control);
        if self.is_loading && !is_about_server && command.name != "info" {
            return Err(Failure::Command("LOADING this store is loading its RDB file".to_owned()));
        }
        self.check_subscriber_mode(command.name)?;
        self.check_slot(command, args)?;
        self.check_in_multi(command, args).map(|()| command)
    }

    async fn control(&mut self, name: &str, args: &[Bytes]) -> Outcome {
        match (name, self.multi.is_some()) {
            ("quit", _) => self.is_closing = true,
            ("reset", _) => {
                let fresh = Session::listed_as(
                    self.listing.clone(),
                    self.reservation.clone(),
                    self.shared.clone(),
                    self.origin.clone(),
                );
                let was_subscribed = self.subscriber.is_some();
                *self = Session {
                    output: std::mem::take(&mut self.output),
                    has_logged_in: self.has_logged_in,
                    arrival: self.arrival.clone(),
                    written: std::mem::take(&mut self.written),
                    written_at: self.written_at,
                    calls: std::mem::take(&mut self.calls),
                    ..fresh
                };
                if was_subscribed {
                    self.shared.redis.hub.announce().await;
                }
                return Ok(Reply::Status("RESET".to_owned()));
            }
            ("multi", false) => self.multi = Some(Multi::default()),
            ("multi", true) => return err("MULTI calls can not be nested"),
            ("watch", false) => self.watch(&args[1..]).await?,
            ("watch", true) => return err("WATCH inside MULTI is not allowed"),
            ("exec", true) => return self.exec().await,
            (_, true) => drop(self.end_transaction()),
            (_, false) => return err(format_args!("{} without MULTI", name.to_uppercase())),
        }
        Ok(Reply::ok())
    }
}
