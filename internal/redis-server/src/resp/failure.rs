//! Errors of the Redis front end, and their replies.

use crate::jobs::{from_abort, is_contended};
use rdb_redis::reply::{self, Reply};
use rdb_runtime::error::{Error, Kind};
use rdb_types::Reason;

/// Why a command failed.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// Redis would give this error too. The text starts with a code.
    Command(String),
    /// Nothing of the transaction is applied, unless this comes from its commit.
    Api(Error),
}

pub(super) type Outcome<T = Reply> = Result<T, Failure>;

/// An `ERR` failure.
pub(super) fn err<T>(text: impl std::fmt::Display) -> Outcome<T> {
    Ok(reply::err(text)?)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Api(error)
    }
}

impl From<reply::Failure> for Failure {
    fn from(failure: reply::Failure) -> Failure {
        match failure {
            reply::Failure::Command(text) => Failure::Command(text),
            reply::Failure::Abort(abort) => Failure::Api(from_abort(abort)),
        }
    }
}

impl From<Failure> for Reply {
    fn from(failure: Failure) -> Reply {
        Reply::Error(match failure {
            Failure::Command(text) => text,
            Failure::Api(error) => describe(&error),
        })
    }
}

/// The code is the reason without its underscores, unless Redis has one that clients know.
fn describe(error: &Error) -> String {
    let text = &error.message;
    match (error.code(), error.reason) {
        _ if error.is_unknown() => {
            // The message is that of the last attempt.
            let error = error.to_string().replace("; the write was not applied", "");
            let error = error.replace("; nothing was applied", "");
            format!("OUTCOMEUNKNOWN the write may have been applied: {error}")
        }
        _ if error.metadata.contains_key("loading") => format!("LOADING {text}"),
        _ if is_contended(error) => format!("TRYAGAIN {text}"),
        _ if error.kind == Some(Kind::NoCredentials) => {
            "NOAUTH Authentication required. Send AUTH with a password, or a token's secret."
                .to_owned()
        }
        _ if error.kind == Some(Kind::Unreplicated) => format!("NOREPLICAS {text}"),
        _ if error.kind == Some(Kind::CrossGroup) => format!("CROSSSLOT {text}"),
        _ if error.kind == Some(Kind::WrongType) => {
            "WRONGTYPE Operation against a key holding the wrong kind of value".to_owned()
        }
        (tonic::Code::Unauthenticated, _) => format!("NOAUTH {text}"),
        (tonic::Code::PermissionDenied, _) => format!("NOPERM {text}"),
        (_, Reason::InvalidArgument | Reason::Refused) => format!("ERR {text}"),
        (_, Reason::WrongMode) => {
            let name = error.metadata.get("namespace").map_or("NAME", String::as_str);
            let remedy = format!(
                "{name} is eventual: SELECT a strong one, or run `flaredb ns set-mode {name} strong`"
            );
            match error.metadata.contains_key("needs_strong") {
                true => format!(
                    "WRONGMODE writes to lists and streams, pops and blocking commands need a strong namespace, and {remedy}"
                ),
                false => format!(
                    "WRONGMODE increments, conditional and read-modify-write commands need a strong namespace, and {remedy}. To allow them with no coordination between stores, run `flaredb ns update {name} --atomics local`. A script that only reads can use EVAL_RO"
                ),
            }
        }
        (_, reason) => format!("{} {text}", reason.as_str().replace('_', "")),
    }
}
