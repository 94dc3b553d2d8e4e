//! The parts of a request that every protocol and every layer of a store share.
//!
//! | Module | Contents |
//! |---|---|
//! | [`context`], [`operation`], [`access`] | who asks for what, and whether they may |
//! | [`admitted`] | a request for keys, before and after its admission |
//! | [`passwords`] | slow hashes, and the limits on computing them |
//! | [`mod@write`], [`positions`] | a write before it is checked, and after it is accepted |
//! | [`shard`], [`locate`], [`retry`] | where a request goes, and when it goes again |
//! | [`admission`], [`client_buffers`], [`read_budget`] | limits on queues, memory and time on a worker |
//! | [`order`] | the order of a replica's writes, which keeps Redis jobs from conflicting |

pub mod access;
pub mod admission;
pub mod admitted;
pub mod client_buffers;
pub mod context;
pub mod locate;
pub mod operation;
pub mod order;
pub mod passwords;
pub mod positions;
pub mod read_budget;
pub mod retry;
pub mod shard;
pub mod write;
