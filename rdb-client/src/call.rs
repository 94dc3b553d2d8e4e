//! The retry loop of a call: its deadline, its attempts and its final error.
//!
//! An attempt is a closure. `retry` decides whether to try again, and `endpoints` decides where.
//!
//! The loop, connection setup and unary calls return boxed futures from non-`async` functions.
//! Otherwise every crate that awaits them would compile the HTTP/2 stack again.

use crate::cache::Shard;
use crate::client::Client;
use crate::credentials::TokenFile;
use crate::endpoints::Endpoints;
use crate::error::{ClientError, Outcome, Stage, shown};
use crate::failure::Failure;
use crate::node::Node;
use crate::retry::{self, Idempotency, Next, RetryContext, RetryTarget};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_types::reason::NOT_APPLIED;
use rdb_types::{Mode, Reason};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;
use tracing::Instrument;
use uuid::Uuid;

/// The cap on timeouts, which keeps deadline arithmetic from overflowing.
pub(crate) const LONGEST_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A timed-out attempt counts against its endpoint only if it ran this long. A short deadline says
/// nothing about the store.
const HANG_THRESHOLD: Duration = Duration::from_millis(250);

/// The properties of a call that the retry loop needs.
#[derive(Clone)]
pub(crate) struct Call<'a> {
    pub(crate) operation: &'static str,
    /// Empty if the call does not concern a single namespace.
    pub(crate) namespace: &'a str,
    /// In a sharded namespace, the shard of the call's key.
    pub(crate) shard: Option<Shard>,
    pub(crate) idempotency: Idempotency,
    pub(crate) request_id: Option<Bytes>,
    /// An earlier call may have been sent under the same id.
    pub(crate) may_be_repeat: bool,
    pub(crate) timeout: Option<Duration>,
    /// Retry until the deadline, ignoring `max_attempts` and `wait_for_ready`.
    pub(crate) until_deadline: bool,
    /// A single-key operation or a transaction, which a healthy store answers immediately.
    pub(crate) expects_prompt_response: bool,
}

/// Parameters of an attempt that depend on earlier attempts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptParams {
    /// If not 0, the only epoch in which the store may execute this retry as a new write.
    /// It is set for a write that may have been applied and is retried under the rules of strong namespaces. In another
    /// epoch, an eventual replica may have accepted the write without any other store knowing.
    pub(crate) only_epoch: u64,
    /// An earlier attempt may have been applied, and the namespace is not known to be eventual. This attempt may
    /// therefore go to any store, which is safe only in a strong namespace.
    pub(crate) is_blind_retry: bool,
    /// In a sharded namespace, the region that probably holds the call's key.
    pub(crate) shard: Option<u64>,
}

/// Runs one attempt against a store, until a deadline. The closure stores the response itself.
type Attempt<'a> =
    dyn Fn(Arc<Node>, Instant, AttemptParams) -> BoxFuture<'a, Result<(), Failure>> + Sync + 'a;

impl<'a> Call<'a> {
    pub(crate) fn read(
        operation: &'static str,
        namespace: &'a str,
        timeout: Option<Duration>,
    ) -> Call<'a> {
        Call {
            operation,
            namespace,
            shard: None,
            idempotency: Idempotency::Read,
            request_id: None,
            may_be_repeat: false,
            timeout,
            until_deadline: false,
            expects_prompt_response: false,
        }
    }

    /// An idempotent change to the cluster's metadata.
    pub(crate) fn declaration(operation: &'static str, namespace: &'a str) -> Call<'a> {
        Call { idempotency: Idempotency::Declaration, ..Call::anonymous(operation, namespace) }
    }

    /// A write that has no request id.
    pub(crate) fn anonymous(operation: &'static str, namespace: &'a str) -> Call<'a> {
        Call {
            operation,
            namespace,
            shard: None,
            idempotency: Idempotency::Anonymous,
            request_id: None,
            may_be_repeat: false,
            timeout: None,
            until_deadline: false,
            expects_prompt_response: false,
        }
    }
}

impl Client {
    /// Retries until an attempt succeeds, the attempts run out, or the deadline passes.
    pub(crate) async fn run<T, F, Fut>(&self, call: Call<'_>, attempt: F) -> Result<T, ClientError>
    where
        T: Send,
        F: Fn(Arc<Node>, Instant, AttemptParams) -> Fut + Sync,
        Fut: Future<Output = Result<T, Failure>> + Send,
    {
        let answer = Mutex::new(None);
        let attempt = |node, deadline, params| -> BoxFuture<'_, Result<(), Failure>> {
            let attempt = attempt(node, deadline, params);
            Box::pin(async {
                *answer.lock() = Some(attempt.await?);
                Ok(())
            })
        };
        self.attempts(call, &attempt).await?;
        let Some(answer) = answer.into_inner() else {
            unreachable!("an attempt that succeeds leaves its answer");
        };
        Ok(answer)
    }

    fn attempts<'a>(
        &'a self,
        call: Call<'a>,
        attempt: &'a Attempt<'a>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        let span = tracing::debug_span!(
            "flaredb.call",
            operation = call.operation,
            namespace = call.namespace,
            attempts = tracing::field::Empty,
        );
        Box::pin(self.retry_loop(call, attempt).instrument(span))
    }

    async fn retry_loop(&self, call: Call<'_>, attempt: &Attempt<'_>) -> Result<(), ClientError> {
        let options = self.options();
        let timeout = call.timeout.unwrap_or(options.request_timeout).min(LONGEST_TIMEOUT);
        let deadline = Instant::now() + timeout;
        let mut policy = options.retry.clone();
        policy.max_attempts = policy.max_attempts.filter(|_| !call.until_deadline);
        let (mut state, token_file) = (CallState::default(), self.cluster_pin().token_file());
        state.shard = call.shard.map(|it| it.region);
        // Each shard of a strong namespace has its own leader.
        let shard =
            call.shard.filter(|it| !it.is_first && !self.cache().is_eventual(call.namespace));
        let shard = shard.map(|it| shard_route(call.namespace, it.region));
        let route = shard.as_deref().unwrap_or(call.namespace);
        loop {
            let began = Instant::now();
            let (position, node) = match state.required_endpoint.take() {
                Some(endpoint) => endpoint,
                None => self.route(route, &state.tried, began),
            };
            state.attempts += 1;
            let params = AttemptParams {
                only_epoch: state.only_epoch,
                is_blind_retry: state.is_blind_retry,
                shard: state.shard,
            };
            state.tried.push(position);
            let attempt = attempt(node.clone(), deadline, params);
            let failure =
                match self.await_with_failover(&call, &node, &state, deadline, attempt).await {
                    Ok(()) => {
                        node.record_success(Instant::now());
                        if let Some(file) = token_file {
                            file.record_accepted();
                        }
                        if state.attempts > 1 {
                            tracing::Span::current().record("attempts", state.attempts);
                            self.endpoints().prefer(route, position);
                        }
                        self.discover_if_due(&node);
                        return Ok(());
                    }
                    Err(failure) => failure,
                };
            let now = Instant::now();
            tracing::debug!(
                endpoint = node.address(),
                attempt = state.attempts,
                reason = failure.reason.map(Reason::as_str),
                error = failure.message,
                "attempt failed"
            );
            self.cache().record_rejection(call.namespace, &failure);
            // The key may have moved to a child, which has its own mode and epoch.
            if let Some((shard, (region, _))) = state.shard.as_mut().zip(failure.region_and_epoch())
            {
                (*shard, state.is_shard_confirmed) = (region, true);
            }
            if failure.may_be_applied {
                state.maybe_applied_at(position, &node);
                // The mode determines where the write may be retried.
                if call.idempotency.is_write() && self.cache().mode(call.namespace).is_none() {
                    self.probe_mode(call.namespace, deadline).await;
                }
            }
            let eventual =
                self.cache().is_eventual(call.namespace) || failure.reports_eventual_mode();
            state.eventual = self.cache().may_be_eventual_in(call.namespace, state.shard);
            let retry_target = match call.idempotency {
                Idempotency::Identified | Idempotency::Anonymous if state.eventual => {
                    state.retry_target(position)
                }
                _ => RetryTarget::Any,
            };
            // Mark a hanging store as failed, so that other callers do not each wait for it.
            let hangs =
                failure.stage == Stage::Deadline && now.duration_since(began) >= HANG_THRESHOLD;
            if failure.stage == Stage::Refused {
                node.record_rejection(now);
            }
            let write_hangs = hangs && call.expects_prompt_response && call.idempotency.is_write();
            if eventual && (failure.is_store_specific() || write_hangs) {
                node.mark_unfit(now, now.duration_since(began));
                self.endpoints().clear_preference(call.namespace, position);
            }
            if failure.is_network() || hangs {
                node.mark_failed(now);
            } else if !eventual {
                follow_leader(self.endpoints(), route, &failure, &mut state.tried);
            }
            let awaits_token = failure.code == Code::Unauthenticated
                && token_file.is_some_and(TokenFile::record_rejected);
            let context = RetryContext {
                idempotency: call.idempotency,
                attempts: state.counted_attempts(),
                other_endpoint: self.has_untried_endpoint(&state.tried, now),
                wait_for_ready: options.wait_for_ready || call.until_deadline,
                eventual,
                retry_target,
                last_rejection: state.last_rejection.as_ref(),
                awaits_token,
                policy: &policy,
                random_fraction: random_fraction(),
            };
            let Next::Again { wait, elsewhere } = retry::next(&failure, &context) else {
                return Err(state.error(&call, failure));
            };
            // An attempt that begins at the deadline would only hide this failure behind another.
            if now + wait >= deadline {
                return Err(state.error(&call, failure));
            }
            if !elsewhere {
                state.required_endpoint = match retry_target {
                    RetryTarget::Any => None,
                    _ => state.maybe_applied.first().cloned(),
                };
                state.tried.pop();
            } else if !context.other_endpoint {
                // Start a new round over all endpoints, with the one that just failed last.
                state.tried.drain(..state.tried.len() - 1);
            }
            state.exempt_attempts += u32::from(
                awaits_token || policy.outlast_switches && retry::is_being_switched(&failure),
            );
            if failure.stage == Stage::Refused {
                state.last_rejection = Some(failure);
            } else {
                state.last_transport_failure = Some(failure);
            }
            // Computed before the sleep. A mode that other calls learn during the backoff does not make a retry
            // elsewhere safe.
            state.only_epoch = self.only_epoch(call.namespace, &state);
            state.is_blind_retry = !state.maybe_applied.is_empty() && !state.eventual;
            if !wait.is_zero() {
                sleep(wait).await;
            }
        }
    }
}

impl Client {
    /// Waits for an attempt, and detects a store that has stopped responding to all callers.
    ///
    /// If another store could serve the call, a read fails over immediately. A write may have been applied, so it keeps
    /// waiting, and only later calls go elsewhere. For that reason, a write is sent only to a store that has responded
    /// recently.
    async fn await_with_failover(
        &self,
        call: &Call<'_>,
        node: &Node,
        state: &CallState,
        deadline: Instant,
        mut attempt: BoxFuture<'_, Result<(), Failure>>,
    ) -> Result<(), Failure> {
        if !self.may_use_any_endpoint() {
            self.check_fallback(node, deadline).await?;
        }
        let mut since = Instant::now();
        // The timeout grows with each attempt, in case the request is slow on every store.
        let silence_timeout = node.silence_timeout() * state.attempts;
        // There is no failover after the last attempt that the policy allows.
        let max_attempts = self.options().retry.max_attempts;
        let is_last = !call.until_deadline
            && max_attempts.is_some_and(|max_attempts| state.counted_attempts() >= max_attempts);
        let can_fail_over = |now| !is_last && self.has_untried_endpoint(&state.tried, now);
        if call.expects_prompt_response
            && call.idempotency.is_write()
            && !self.has_single_endpoint()
        {
            let until = match can_fail_over(since) {
                true => deadline.min(since + silence_timeout),
                false => deadline,
            };
            node.ensure_alive(since, until).await?;
        }
        // In a strong namespace the store may be waiting for its peers, and any other store would wait as well.
        if !call.expects_prompt_response || self.cache().mode(call.namespace) == Some(Mode::Strong)
        {
            return attempt.await;
        }
        loop {
            tokio::select! {
                biased;
                answer = &mut attempt => return answer,
                () = node.wait_for_silence(since, silence_timeout) => {}
            }
            since = Instant::now();
            if !can_fail_over(since) {
                continue;
            }
            node.mark_failed(since);
            if !call.idempotency.is_write() {
                return Err(Failure::silent(node.address(), silence_timeout));
            }
        }
    }

    /// The `seen_epoch` of a transaction or a compare-and-swap.
    pub(crate) fn seen_epoch_of_atomic(&self, namespace: &str, params: AttemptParams) -> u64 {
        match params.shard {
            // Any shard that has become eventual rejects the first epoch, even a child that this client does not know.
            Some(_) if params.is_blind_retry => 1,
            shard => self.cache().seen_epoch_of_atomic(namespace, shard),
        }
    }

    fn only_epoch(&self, namespace: &str, state: &CallState) -> u64 {
        let cache = self.cache();
        match state.shard {
            _ if state.maybe_applied.is_empty() || state.eventual => 0,
            // An unknown child may be eventual in the epoch in which its parent is strong. No shard has the highest
            // epoch, so the key's shard rejects that one and names itself.
            Some(region) => cache
                .epoch_of(namespace, region)
                .filter(|_| state.is_shard_confirmed)
                .unwrap_or(u64::MAX),
            // Likewise, the rejection reveals a mode that the probe did not.
            None if cache.mode(namespace).is_none() => u64::MAX,
            None => cache.common_epoch(namespace),
        }
    }
}

/// The history of a call's attempts.
#[derive(Default)]
struct CallState {
    attempts: u32,
    /// Attempts that do not count toward the limit. See [`crate::RetryPolicy::outlast_switches`].
    exempt_attempts: u32,
    /// See [`AttemptParams`].
    only_epoch: u64,
    is_blind_retry: bool,
    shard: Option<u64>,
    /// A rejection of this call has named `shard`.
    is_shard_confirmed: bool,
    /// The endpoints at which an attempt may have been applied.
    maybe_applied: Vec<(usize, Arc<Node>)>,
    /// The namespace is known to be eventual in a region that the call may use.
    eventual: bool,
    /// The endpoint that the next attempt must use, if any.
    required_endpoint: Option<(usize, Arc<Node>)>,
    /// The positions of the endpoints tried in this round.
    tried: Vec<usize>,
    /// The last failure that a store returned, and the last failure without a response.
    last_rejection: Option<Failure>,
    last_transport_failure: Option<Failure>,
}

impl CallState {
    /// Attempts that count toward the caller's limit.
    fn counted_attempts(&self) -> u32 {
        self.attempts - self.exempt_attempts
    }

    fn maybe_applied_at(&mut self, position: usize, node: &Arc<Node>) {
        if self.maybe_applied.iter().all(|(at, _)| *at != position) {
            self.maybe_applied.push((position, node.clone()));
        }
    }

    /// Determines where an eventual write may be retried after an attempt at `position`.
    /// Attempts sent under another mode count too, because the store may have applied them in the new mode.
    fn retry_target(&self, position: usize) -> RetryTarget {
        match &self.maybe_applied[..] {
            [] => RetryTarget::Any,
            [(at, _)] if *at == position => RetryTarget::Current,
            [_] => RetryTarget::Earlier,
            _ => RetryTarget::None,
        }
    }

    /// Builds the caller's error from `failure`, the result of the last attempt.
    fn error(&self, call: &Call<'_>, failure: Failure) -> ClientError {
        let failure = self.most_informative(failure);
        let is_eventual = self.eventual || failure.reports_eventual_mode();
        let Failure { stage, code, reason, mut message, mut metadata, .. } = failure;
        // An invalid request was also invalid in any earlier call. The exception is a request id under which a
        // different request was applied.
        let is_request_id_error = !metadata.contains_key("limit")
            && metadata.get("field").is_some_and(|field| field == "request_id");
        let was_refused_before = reason == Some(Reason::InvalidArgument) && !is_request_id_error;
        let earlier_call_may_have_applied = call.may_be_repeat && !was_refused_before;
        let outcome = match (call.idempotency.is_write(), self.maybe_applied.is_empty()) {
            (false, _) => Outcome::NotAWrite,
            (true, true) if !earlier_call_may_have_applied => Outcome::NotApplied,
            (true, _) => Outcome::Unknown,
        };
        // Replace the last attempt's outcome, in the metadata and in the text, because another attempt may have been
        // applied.
        match outcome {
            Outcome::NotAWrite => {}
            Outcome::NotApplied => drop(metadata.insert("outcome".into(), "not_applied".into())),
            Outcome::Unknown => {
                message = strip_not_applied(&message);
                metadata.insert("outcome".into(), "unknown".into());
            }
        }
        ClientError {
            reason,
            code,
            message,
            metadata,
            outcome,
            attempts: self.attempts,
            stage,
            operation: call.operation,
            request_id: call.request_id.clone(),
            is_eventual,
        }
    }
}

impl CallState {
    /// Prefers a store's own error to a later connection failure or timeout.
    fn most_informative(&self, failure: Failure) -> Failure {
        let describe = |failure: &Failure| match shown(failure.reason) {
            Some(reason) => format!("{reason}: {}", failure.message),
            None => failure.message.clone(),
        };
        match (failure.stage, &self.last_rejection, &self.last_transport_failure) {
            (Stage::Connect | Stage::Broken | Stage::Deadline, Some(answer), _) => Failure {
                message: format!("{}; and {}", answer.message, failure.message),
                ..answer.clone()
            },
            (Stage::Deadline, None, Some(before)) => {
                let message = format!("{}; before that: {}", failure.message, describe(before));
                Failure { message, ..failure }
            }
            _ => failure,
        }
    }
}

/// Removes the clauses in which a store says that its own attempt was not applied. This only edits the text for
/// display: stores put the clause in the message, and the outcome comes from the metadata.
fn strip_not_applied(message: &str) -> String {
    ["; ", " and ", ". "].iter().fold(message.to_owned(), |text, separator| {
        text.replace(&format!("{separator}{NOT_APPLIED}"), "")
    })
}

/// The name under which a shard's preferred endpoint is kept.
pub(crate) fn shard_route(namespace: &str, region: u64) -> String {
    format!("{namespace}#{region}")
}

/// Routes the next attempt to the leader, if the error names one that is a known endpoint.
fn follow_leader(
    endpoints: &Endpoints,
    namespace: &str,
    failure: &Failure,
    tried: &mut Vec<usize>,
) {
    let leader = failure.leader_address().and_then(|address| endpoints.position_of(address));
    if let Some(leader) = leader
        && tried.last() != Some(&leader)
    {
        endpoints.prefer(namespace, leader);
        tried.retain(|position| *position != leader);
    }
}

/// Returns a uniform random number in `[0, 1]`. It uses `Uuid`, which is already this crate's source of randomness.
pub(crate) fn random_fraction() -> f64 {
    let bits = Uuid::new_v4().as_u128() & u128::from(u32::MAX);
    u32::try_from(bits).map_or(0.5, |bits| f64::from(bits) / f64::from(u32::MAX))
}
