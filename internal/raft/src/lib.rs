//! Raft replication and the transport between stores. This is the only crate that depends on openraft.
//!
//! Commands are opaque here. The caller supplies a [`StateMachine`] that interprets them.
//!
//! | Module | Contents |
//! |---|---|
//! | [`replica`], [`status`], [`machine`] | the interface for other crates; start here |
//! | [`settings`], [`runtime`], [`wire`] | openraft's configuration, async runtime and protobuf encoding |
//! | [`adapter`], [`deferred`] | how openraft drives the state machine, in bounded memory |
//! | [`recovery`] | offline access to a log, after a permanent loss of quorum |
//! | [`log_store`] | a region's log, on disk with its tail in memory |
//! | [`network`] | outgoing messages |
//! | [`inbound`], [`snapshot_receiver`] | incoming messages |
//! | [`followers`], [`lease`] | leadership confirmation for reads |
//! | [`sleep`] | stopping the timers of an idle replica |
//! | [`snapshot`] | the snapshot format: sorted rows of a frozen view, in chunks |
//! | [`transport`], [`contacts`] | connections between stores, and when each store was last heard |
//!
//! # Invariants
//!
//! - A vote is durable before it is sent. An entry is durable before its replica counts toward a quorum, but it may
//!   be read and sent earlier.
//! - Raft reads the clock and the RNG only through [`runtime`].
//! - openraft's core is compiled only in this crate. An `async fn` is compiled in every crate that polls it, so
//!   [`Replica`] has no type parameter and boxes its cold futures.

mod adapter;
pub mod contacts;
mod deferred;
mod followers;
mod inbound;
pub mod lease;
mod log_disk;
pub mod log_keys;
mod log_retention;
mod log_state;
mod log_store;
mod log_tail;
mod machine;
mod network;
pub mod recovery;
mod replica;
mod runtime;
mod settings;
pub mod sleep;
pub mod snapshot;
mod snapshot_receiver;
mod status;
pub mod transport;
pub mod wire;

pub use adapter::Adapter;
pub use followers::{Followers, Round, is_quorum};
pub use inbound::Inbound;
pub use log_retention::{LogRetention, Purge, RetentionInputs};
pub use log_store::{LogStoreOptions, RaftLogStore};
pub use machine::StateMachine;
pub use network::{NetworkSettings, OnCorruption, QuorumView, RegionNetwork};
pub use replica::{LocalRead, MemberChange, ProposeError, Replica};
pub use settings::{RaftSettings, SettingsError, raft_config};
pub use snapshot::{
    FrozenSnapshot, InFlightSnapshots, ReceivedSnapshot, SnapshotData, SnapshotItem, SnapshotReader,
};
pub use snapshot_receiver::{
    FileSpool, MemorySpool, SnapshotReceiver, SnapshotSpool, SnapshotStream, Spooled,
};
pub use status::{Position, RaftStatus};
pub use wire::WireError;

use bytes::Bytes;
use prost::Message;
use std::fmt;

openraft::declare_raft_types!(
    /// The types that FlareDB plugs into openraft.
    ///
    /// The leader id is that of standard Raft, with one leader per term. openraft's default allows several leaders in a
    /// term, distinguished by node id, which every reader of a log would have to handle.
    pub TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = StoreNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = runtime::Runtime,
);

/// A log entry's payload: an encoded [`rdb_proto::raft::Command`]. It stays encoded in logs and on the network, and is
/// decoded once, when it is applied.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(pub Bytes);

impl Command {
    /// Encodes a command.
    pub fn encode(command: &rdb_proto::raft::Command) -> Command {
        Command(command.encode_to_vec().into())
    }

    /// Decodes the command.
    ///
    /// # Errors
    /// The bytes are not a valid command.
    pub fn decode(&self) -> Result<rdb_proto::raft::Command, WireError> {
        rdb_proto::raft::Command::decode(self.0.clone())
            .map_err(|error| WireError::undecodable("command", &error))
    }
}

/// Prints only the size, because openraft logs commands and user data must stay out of logs.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying a command. It never leaves the process, so it has no encoding. Empty for
/// entries without a command.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome(pub rdb_proto::raft::CommandOutcome);

/// A store's entry in a region's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreNode {
    /// The identity of the store's data directory.
    pub store_uuid: String,
    /// The `host:port` that other stores dial.
    pub address: String,
}

/// openraft's handle to a replica.
pub type Raft = openraft::Raft<TypeConfig, Adapter>;
/// Term and index of an entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A replica's vote: the term, the candidate, and whether the candidate was elected.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// An entry of the log.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The payload of an entry.
pub type EntryPayload = openraft::alias::PayloadOf<TypeConfig>;
/// The voters and learners of a region.
pub type Membership = openraft::Membership<u64, StoreNode>;
/// A membership with the entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The last purged entry and the last entry of a log.
pub type LogState = openraft::storage::LogState<TypeConfig>;
/// The last entry and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;
/// An entry to apply and the responder for its proposer.
pub type EntryResponder = openraft::storage::EntryResponder<TypeConfig>;
/// The state that openraft publishes for a replica.
pub type Metrics = openraft::RaftMetrics<TypeConfig>;

/// Builds a log id from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}
