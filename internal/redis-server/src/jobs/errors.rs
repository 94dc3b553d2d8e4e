//! The errors of jobs, and what the result of a commit means for them.

use bytes::Bytes;
use rdb_proto::kv::TxnResponse;
use rdb_request::locate::is_cross_group;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;

/// The metadata key that marks [`too_contended`].
const CONTENDED: &str = "contended";

pub(super) fn too_contended() -> Error {
    let text =
        "other clients kept changing these keys until the request timed out; nothing was applied";
    Error::new(Reason::DeadlineExceeded, text).with(CONTENDED, true).outcome(Outcome::NotApplied)
}

/// Whether a job failed because its keys kept changing.
pub(crate) fn is_contended(error: &Error) -> bool {
    error.metadata.contains_key(CONTENDED)
}

pub(super) fn panicked(error: std::io::Error) -> Error {
    Error::new(Reason::Refused, format!("the command failed: {error}"))
}

pub(super) fn too_late() -> Error {
    let text = "the transaction ran past the request timeout; nothing was applied";
    Error::new(Reason::DeadlineExceeded, text).outcome(Outcome::NotApplied)
}

/// Makes a job's store send it to the place for the new mode.
pub(super) fn has_switched() -> Error {
    Error::new(Reason::ModeChanged, "the namespace has switched its mode")
        .outcome(Outcome::NotApplied)
}

pub(super) fn unexpected() -> Error {
    Error::new(Reason::OutcomeUnknown, "unexpected message from another store")
        .outcome(Outcome::Unknown)
}

pub(super) fn decode<T: prost::Message + Default>(reply: Bytes) -> Result<T, Error> {
    T::decode(reply).map_err(|_| unexpected())
}

/// Whether a commit failed because the mode has changed since its snapshot, or a split has divided its keys.
pub(super) fn is_outdated(error: &Error) -> bool {
    error.reason == Reason::ModeChanged || is_cross_group(error)
}

/// Returns false if the job must run again.
pub(super) fn commit_succeeded(committed: Result<TxnResponse, Error>) -> Result<bool, Error> {
    let is_stale = |error: &Error| error.reason == Reason::WrongMode || is_outdated(error);
    match committed {
        Err(error) if !error.is_unknown() && is_stale(&error) => Ok(false),
        committed => committed.map(|response| response.succeeded),
    }
}
