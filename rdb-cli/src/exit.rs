//! Exit codes and error messages. Scripts depend on the codes, so they never change.

use crate::escape::escaped;
use rdb_client::{ClientError, Outcome};
use rdb_types::Reason;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use tonic::Code;

/// 1: any error without a more specific code.
pub(crate) const ERROR: u8 = 1;
/// 2: the command line or the request is malformed.
pub(crate) const USAGE: u8 = 2;
/// 3: the key or the namespace does not exist.
pub(crate) const NOT_FOUND: u8 = 3;
/// 4: no store responds, or the stores have no quorum.
pub(crate) const UNAVAILABLE: u8 = 4;
/// 5: a compare-and-swap or a transaction's compare failed, or a lock is held.
pub(crate) const LOST: u8 = 5;

/// The exit codes, as listed in `--help`.
pub(crate) const TABLE: &str = "Exit codes: 0 done, 1 error, 2 usage, 3 not found, 4 unavailable or no quorum, \
                                5 compare-and-swap failed, compare did not hold, or lock is held.";

/// The reason that a command failed.
#[derive(Debug)]
pub(crate) enum Error {
    /// An error from the client library.
    Client(Box<ClientError>),
    /// The arguments are invalid.
    Usage(String),
    /// Reading or writing a file or a stream failed.
    Io(String),
    /// Continuing would destroy data. A retry does not help.
    Stopped(String),
    /// The reader of stdout closed the pipe. This is not reported.
    BrokenPipe,
}

impl Error {
    pub(crate) fn io(what: &str, error: &io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Error::BrokenPipe,
            _ => Error::Io(format!("{what}: {error}")),
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        Error::Client(Box::new(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Client(error) if error.reason == Some(Reason::Unreachable) => {
                write!(
                    f,
                    "{error}\n  Start your stores, each with its own flags and data directory (for a \
                 new cluster, run rdb-server),\n  \
                 or choose others with --endpoints HOST:PORT,... (or FLAREDB_ENDPOINTS)"
                )
            }
            Error::Client(error) if error.is_denied() && error.outcome != Outcome::Unknown => {
                error.fmt(f)
            }
            Error::Client(error) if error.reason == Some(Reason::NotGrpc) => write!(
                f,
                "{error}\n  The endpoint does not speak gRPC. If it is a store's HTTP port (50061 \
                 by default), use the gRPC port (50051)"
            ),
            Error::Client(error) => {
                let said = error.to_string();
                f.write_str(&said)?;
                if error.code == Code::DeadlineExceeded && error.outcome != Outcome::Unknown {
                    write!(
                        f,
                        "\n  or ask another store with --endpoints HOST:PORT,... (or FLAREDB_ENDPOINTS)"
                    )?;
                }
                // Stores word some messages with the outcome, and some without.
                if error.outcome == Outcome::NotApplied && !said.contains("applied") {
                    write!(f, "\n  Nothing was applied.")?;
                }
                let id = error.request_id.as_deref().and_then(|id| std::str::from_utf8(id).ok());
                match id.filter(|_| error.is_repeatable()) {
                    Some(id) => {
                        write!(f, "\n  To retry safely, repeat the command with --request-id {id}")
                    }
                    None => Ok(()),
                }
            }
            Error::Usage(text) | Error::Io(text) | Error::Stopped(text) => f.write_str(text),
            Error::BrokenPipe => Ok(()),
        }
    }
}

/// The exit code of a failure.
pub(crate) fn code(error: &Error) -> u8 {
    match error {
        Error::Client(error) => client_code(error),
        Error::Usage(_) => USAGE,
        Error::Io(_) | Error::Stopped(_) => ERROR,
        Error::BrokenPipe => 0,
    }
}

fn client_code(error: &ClientError) -> u8 {
    match error.code {
        Code::InvalidArgument => USAGE,
        Code::NotFound => NOT_FOUND,
        _ if error.is_unavailable() || error.reason == Some(Reason::ConnectionLost) => UNAVAILABLE,
        _ => ERROR,
    }
}

/// Prints the error to stderr and returns its exit code.
pub(crate) fn report(error: &Error) -> ExitCode {
    if !matches!(error, Error::BrokenPipe) {
        note(&format!("flaredb: {error}"));
    }
    ExitCode::from(code(error))
}

/// Succeeds if the user agrees to `action`, a verb phrase: with `--yes`, or by answering on a terminal. Input that is
/// not a terminal is never an answer.
pub(crate) fn confirm(action: &str, yes: bool) -> Result<(), Error> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Error::Usage(format!(
            "this would {action}, and there is no terminal to ask on. If you intend that, add --yes. Nothing was changed"
        )));
    }
    let _ = write!(io::stderr().lock(), "This will {}. Continue? [y/N] ", escaped(action));
    let mut answer = String::new();
    // A read error or the end of the input counts as no.
    let _ = io::stdin().read_line(&mut answer);
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::Stopped("nothing was changed".to_owned())),
    }
}

/// Prints a line to stderr, ignoring write errors. It is escaped even in a log, which someone will display.
pub(crate) fn note(line: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", escaped(line));
}

/// Drops "Nothing was applied" from the error of one request, where it would read as the outcome of the whole command.
pub(crate) fn of_one_request(error: &mut ClientError) {
    if error.outcome == Outcome::NotApplied {
        error.outcome = Outcome::NotAWrite;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use rdb_client::{Client, ClientOptions};

    pub(crate) fn error(message: &str, outcome: Outcome) -> ClientError {
        let mut error = Client::new(ClientOptions::new([""; 0])).unwrap_err();
        (error.message, error.outcome) = (message.to_owned(), outcome);
        error
    }

    #[test]
    fn write_outcome_is_reported_once() {
        let said = |message, outcome| Error::from(error(message, outcome)).to_string();
        let no_quorum = "region 1 has had no leader with a quorum for 3.0 s";
        assert!(said(no_quorum, Outcome::NotApplied).ends_with("Nothing was applied."));
        assert_eq!(said(no_quorum, Outcome::Unknown).matches("may have been applied").count(), 1);
        assert!(!said("so the write was not applied", Outcome::NotApplied).contains("Nothing"));
        assert!(said(no_quorum, Outcome::NotAWrite).ends_with(no_quorum), "a read");
    }
}
