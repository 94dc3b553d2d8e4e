//! Client and per-call options, with their defaults.
//!
//! Start from the default, and change a field with the method of its name: `PutOptions::default().with_ttl(ttl)`.

use bytes::Bytes;
use rdb_proto::kv;
use std::time::Duration;

/// Gives an options struct a builder method for each listed field. A field after `into` takes anything that converts,
/// so an optional one takes a plain value too.
macro_rules! builders {
    ($options:ident { $($method:ident($field:ident: $($into:ident)? [$type:ty]),)* }) => {
        impl $options {$(
            #[doc = concat!("Sets [`", stringify!($field), "`](field@Self::", stringify!($field), ").")]
            #[must_use]
            pub fn $method(mut self, $field: $crate::options::builders!(@ $($into)? [$type])) -> $options {
                self.$field = $field.into();
                self
            }
        )*}
    };
    (@ into [$type:ty]) => { impl Into<$type> };
    (@ [$type:ty]) => { $type };
}
pub(crate) use builders;

/// The configuration of a [`crate::Client`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// Store addresses (`host:port` or `http://host:port`) in order of preference. With one
    /// endpoint there is no failover. With several, the client leaves a connected but silent store
    /// within 1 s, or within 200 ms for unsent writes and eventual reads.
    pub endpoints: Vec<String>,
    /// The default timeout of a call, including all retries.
    pub request_timeout: Duration,
    /// The timeout of one connection attempt.
    pub connect_timeout: Duration,
    /// The retry policy.
    pub retry: RetryPolicy,
    /// Whether concurrent operations share messages on a Batch stream. If false, each is a unary
    /// gRPC call.
    pub batch: bool,
    /// The maximum number of operations in one message.
    pub max_batch_ops: usize,
    /// The maximum size of a batch message. A larger operation is sent as a unary call, so its
    /// rejection affects no others.
    pub max_batch_bytes: usize,
    /// The number of Batch streams per endpoint.
    pub streams_per_endpoint: usize,
    /// The capacity of each stream's send queue. When it is full, callers wait until their
    /// deadline.
    pub max_queued_ops: usize,
    /// Whether to retry until the deadline while no endpoint is reachable or there is no quorum. If
    /// false, a call fails after trying each endpoint, which suits interactive tools.
    pub wait_for_ready: bool,
    /// Whether to periodically discover other stores, leaders and the nearest eventual replica, to
    /// avoid forwarding. Requires more than one endpoint.
    pub discover: bool,
}

builders!(ClientOptions {
    with_request_timeout(request_timeout: [Duration]),
    with_connect_timeout(connect_timeout: [Duration]),
    with_retry(retry: [RetryPolicy]),
    with_batch(batch: [bool]),
    with_max_batch_ops(max_batch_ops: [usize]),
    with_max_batch_bytes(max_batch_bytes: [usize]),
    with_streams_per_endpoint(streams_per_endpoint: [usize]),
    with_max_queued_ops(max_queued_ops: [usize]),
    with_wait_for_ready(wait_for_ready: [bool]),
    with_discover(discover: [bool]),
});

impl ClientOptions {
    /// Returns the default options with these endpoints.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> ClientOptions {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        ClientOptions { endpoints, ..ClientOptions::default() }
    }
}

impl Default for ClientOptions {
    fn default() -> ClientOptions {
        ClientOptions {
            endpoints: vec!["127.0.0.1:50051".to_owned()],
            request_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            retry: RetryPolicy::default(),
            batch: true,
            // Beyond a few hundred operations, the fixed cost of a message is negligible.
            max_batch_ops: 512,
            // A quarter of what a store accepts (limits.max_request).
            max_batch_bytes: 1 << 20,
            streams_per_endpoint: 1,
            max_queued_ops: 4096,
            wait_for_ready: true,
            discover: true,
        }
    }
}

/// Exponential backoff between attempts.
///
/// If a store requests a delay (`RetryInfo`), that is the minimum backoff.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RetryPolicy {
    /// The upper bound of the first delay. It doubles with each attempt.
    pub initial_backoff: Duration,
    /// The limit at which the bound stops doubling.
    pub max_backoff: Duration,
    /// Whether delays are uniformly random between 0 and the bound (full jitter), which spreads out
    /// retries. If false, they equal the bound, which is useful in tests.
    pub jitter: bool,
    /// The maximum number of attempts per call. With `None`, only the deadline limits them.
    pub max_attempts: Option<u32>,
    /// Whether attempts rejected during a mode switch, which is brief, are exempt from
    /// `max_attempts`.
    pub outlast_switches: bool,
}

builders!(RetryPolicy {
    with_initial_backoff(initial_backoff: [Duration]),
    with_max_backoff(max_backoff: [Duration]),
    with_jitter(jitter: [bool]),
    with_max_attempts(max_attempts: into [Option<u32>]),
    with_outlast_switches(outlast_switches: [bool]),
});

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy {
            initial_backoff: Duration::from_millis(10),
            max_backoff: Duration::from_millis(500),
            jitter: true,
            max_attempts: None,
            outlast_switches: false,
        }
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The guarantee of the namespace's mode: linearizable if it is strong.
    #[default]
    Default,
    /// A linearizable read. Fails if the namespace cannot provide one.
    Linearizable,
    /// A read of the store's local data. The receipt gives the staleness bound.
    Stale,
}

impl Consistency {
    fn to_wire(self) -> kv::Consistency {
        match self {
            Consistency::Default => kv::Consistency::Default,
            Consistency::Linearizable => kv::Consistency::Linearizable,
            Consistency::Stale => kv::Consistency::Stale,
        }
    }
}

/// Options for a read.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// The session token of an earlier response, or empty for none.
    pub session: Bytes,
    /// The highest epoch seen for this region, or 0 for none.
    pub seen_epoch: u64,
    /// Overrides [`ClientOptions::request_timeout`].
    pub timeout: Option<Duration>,
}

builders!(ReadOptions {
    with_consistency(consistency: [Consistency]),
    with_session(session: into [Bytes]),
    with_seen_epoch(seen_epoch: [u64]),
    with_timeout(timeout: into [Option<Duration>]),
});

impl ReadOptions {
    /// Options for a [`Consistency::Linearizable`] read.
    pub fn linearizable() -> ReadOptions {
        ReadOptions { consistency: Consistency::Linearizable, ..ReadOptions::default() }
    }

    /// Options for a [`Consistency::Stale`] read.
    pub fn stale() -> ReadOptions {
        ReadOptions { consistency: Consistency::Stale, ..ReadOptions::default() }
    }

    pub(crate) fn to_wire(&self) -> kv::ReadOptions {
        kv::ReadOptions {
            consistency: self.consistency.to_wire() as i32,
            session: self.session.clone(),
            seen_epoch: self.seen_epoch,
        }
    }
}

/// Options for a put or a compare-and-swap.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PutOptions {
    /// The time to live. `None` uses the namespace's default.
    pub ttl: Option<Duration>,
    /// An idempotency key of at most 64 bytes: retries with the same id apply the write once.
    /// `None` generates a UUIDv7.
    pub request_id: Option<Bytes>,
    /// Set this if [`PutOptions::request_id`] has never been sent. Otherwise an earlier call may
    /// have applied the write, so a rejection reports an unknown outcome.
    pub request_id_is_new: bool,
    /// Sends no request id. The write is then retried only if it was certainly not applied.
    pub no_request_id: bool,
    /// Overrides [`ClientOptions::request_timeout`].
    pub timeout: Option<Duration>,
}

builders!(PutOptions {
    with_ttl(ttl: into [Option<Duration>]),
    with_request_id(request_id: into [Option<Bytes>]),
    with_request_id_is_new(request_id_is_new: [bool]),
    with_no_request_id(no_request_id: [bool]),
    with_timeout(timeout: into [Option<Duration>]),
});

impl PutOptions {
    /// The options that all writes share: the request id and the timeout.
    pub(crate) fn write_options(&self) -> WriteOptions {
        WriteOptions {
            request_id: self.request_id.clone(),
            request_id_is_new: self.request_id_is_new,
            no_request_id: self.no_request_id,
            timeout: self.timeout,
        }
    }
}

/// Options for a delete.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct WriteOptions {
    /// As in [`PutOptions::request_id`].
    pub request_id: Option<Bytes>,
    /// As in [`PutOptions::request_id_is_new`].
    pub request_id_is_new: bool,
    /// As in [`PutOptions::no_request_id`].
    pub no_request_id: bool,
    /// Overrides [`ClientOptions::request_timeout`].
    pub timeout: Option<Duration>,
}

builders!(WriteOptions {
    with_request_id(request_id: into [Option<Bytes>]),
    with_request_id_is_new(request_id_is_new: [bool]),
    with_no_request_id(no_request_id: [bool]),
    with_timeout(timeout: into [Option<Duration>]),
});

/// The change that a successful compare-and-swap makes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Stores this value.
    Put(Bytes),
    /// Removes the key.
    Delete,
}

/// The range and options of a scan.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScanOptions {
    /// The inclusive start of the range. Empty means unbounded.
    pub start: Bytes,
    /// The exclusive end of the range. Empty means unbounded.
    pub end: Bytes,
    /// Selects keys with this prefix. Overrides `start` and `end`.
    pub prefix: Bytes,
    /// The maximum number of entries, or 0 for all.
    pub limit: u32,
    /// Scans in descending order.
    pub reverse: bool,
    /// Omits values.
    pub keys_only: bool,
    /// Read options. The timeout applies to each page, not to the whole scan.
    pub read: ReadOptions,
}

builders!(ScanOptions {
    with_start(start: into [Bytes]),
    with_end(end: into [Bytes]),
    with_prefix(prefix: into [Bytes]),
    with_limit(limit: [u32]),
    with_reverse(reverse: [bool]),
    with_keys_only(keys_only: [bool]),
    with_read(read: [ReadOptions]),
});

/// The keys and starting point of a watch.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Watches only this key, if not empty.
    pub key: Bytes,
    /// Watches keys with this prefix, instead of `key`. If both are empty, watches the whole
    /// namespace.
    pub prefix: Bytes,
    /// The first revision to deliver, or 0 to start now. Requires a strong namespace in a single
    /// region.
    pub from_revision: u64,
    /// Resumes after this token, from a watch response or a receipt. Empty starts now.
    pub session: Bytes,
    /// The timeout for starting the watch and for each reconnection. Overrides
    /// [`ClientOptions::request_timeout`].
    pub timeout: Option<Duration>,
}

builders!(WatchOptions {
    with_key(key: into [Bytes]),
    with_prefix(prefix: into [Bytes]),
    with_from_revision(from_revision: [u64]),
    with_session(session: into [Bytes]),
    with_timeout(timeout: into [Option<Duration>]),
});
