//! `flaredb watch`

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures::StreamExt;
use rdb_client::{ClientError, WatchEvent, WatchOptions};
use rdb_server::json;
use rdb_types::Reason;
use serde_json::json;
use std::io;
use std::os::fd::AsFd;
use std::process::ExitCode;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;
use tokio::signal::unix::{SignalKind, signal};

const HEADER: &[&str] = &["WHAT", "KEY", "VERSION", "VALUE"];

/// Arguments of `watch`.
#[derive(Args, Debug)]
pub(crate) struct Watch {
    /// The key to watch [default: the whole namespace, unless --prefix is given]
    #[arg(conflicts_with = "prefix", value_parser = NonEmptyStringValueParser::new())]
    key: Option<String>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Start at this revision of a strong namespace, if it is still retained
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    from_revision: Option<u64>,
    /// Resume after this base64 token, from an earlier watch or a receipt's `session`
    #[arg(long, value_name = "TOKEN", conflicts_with = "from_revision")]
    session: Option<String>,
    /// Decode KEY and --prefix from base64
    #[arg(long)]
    base64_key: bool,
}

impl Watch {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let bytes = |name, given: &Option<String>| match given {
            Some(text) => text::argument(name, text, self.base64_key),
            None => Ok(Bytes::new()),
        };
        let session = match &self.session {
            // An empty token usually comes from a failed command. Watching from now on would miss the changes since
            // then.
            Some(token) if token.is_empty() => {
                let text = "--session is empty: pass the `session` of a receipt or the token of an earlier watch";
                return Err(Error::Usage(text.to_owned()));
            }
            Some(token) => STANDARD.decode(token).map_err(|error| {
                Error::Usage(format!("--session is not base64: {error}; give it as it was printed"))
            })?,
            None => Vec::new(),
        };
        let options = WatchOptions::default()
            .with_key(bytes("KEY", &self.key)?)
            .with_prefix(bytes("--prefix", &self.prefix)?)
            .with_from_revision(self.from_revision.unwrap_or_default())
            .with_session(session)
            .with_timeout(None);
        let mut messages = shared.client()?.watch(&shared.namespace, options);
        let mut out = Output::list(shared.output, HEADER);
        let interrupted = interrupted();
        let reader_gone = reader_gone();
        tokio::pin!(interrupted, reader_gone);
        let (mut last, mut begun) = (Bytes::new(), false);
        loop {
            let message = tokio::select! {
                biased;
                () = &mut interrupted => break,
                () = &mut reader_gone => return Err(Error::BrokenPipe),
                message = messages.next() => message,
            };
            let message = match message {
                Some(Ok(message)) => message,
                Some(Err(error)) => {
                    close(out)?;
                    // After compaction, the last token cannot be resumed from.
                    if error.reason != Some(Reason::Compacted) {
                        print_resume_token(&last);
                    }
                    return Err(with_resume_advice(error));
                }
                None => break,
            };
            if out.is_table() && !std::mem::replace(&mut begun, true) {
                out.line(&line(HEADER))?;
            }
            for event in &message.events {
                let item = item(event);
                if out.is_table() {
                    let row: Vec<&str> = item.row.iter().map(String::as_str).collect();
                    out.line(&line(&row))?;
                } else {
                    out.add(item)?;
                }
            }
            out.flush()?;
            last = message.session;
        }
        close(out)?;
        print_resume_token(&last);
        Ok(ExitCode::SUCCESS)
    }
}

/// Waits for SIGINT or SIGTERM, so that a JSON array is closed in either case.
async fn interrupted() {
    match signal(SignalKind::terminate()) {
        Ok(mut terminated) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminated.recv() => {}
            }
        }
        Err(_) => drop(tokio::signal::ctrl_c().await),
    }
}

/// Waits until stdout's reader is gone, which an idle watch would not notice by writing. Never returns if the system
/// cannot report that, as for a file.
async fn reader_gone() {
    // The descriptor is only polled for errors, so it may be blocking and need not be a pipe.
    let stdout = io::stdout().as_fd().try_clone_to_owned();
    if let Ok(stdout) = stdout.and_then(Sender::from_owned_fd_unchecked)
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Converts an error, adding recovery advice if the requested changes were compacted.
fn with_resume_advice(mut error: ClientError) -> Error {
    if error.reason == Some(Reason::Compacted) {
        let held = [("oldest_revision", "--from-revision"), ("oldest_session", "--session")];
        let held = held
            .into_iter()
            .filter_map(|(name, flag)| Some(format!("{flag} {}", error.metadata.get(name)?)));
        let held: Vec<String> = held.collect();
        error.message += "\n  Run `flaredb scan --receipt`, then pass the `session` that it prints on stderr to --session";
        if !held.is_empty() {
            error.message += &format!(
                "\n  To skip the compacted changes, resume from the oldest that this store retains: {}",
                held.join(" or ")
            );
        }
    }
    error.into()
}

/// Ends the output. Table rows were already printed one by one.
fn close(mut out: Output) -> Result<(), Error> {
    match out.is_table() {
        true => out.flush(),
        false => out.end(),
    }
}

/// Prints the token to resume from.
fn print_resume_token(token: &[u8]) {
    if !token.is_empty() {
        exit::note(&format!("flaredb: to resume: --session {}", STANDARD.encode(token)));
    }
}

/// Formats a row with fixed widths that fit most cells, since later rows are unknown.
fn line(cells: &[&str]) -> String {
    let widths = [6, 24, 19, 0];
    let cells = cells.iter().zip(widths);
    let padded: Vec<String> = cells.map(|(cell, width)| format!("{cell:width$}")).collect();
    padded.join("  ").trim_end().to_owned()
}

fn item(event: &WatchEvent) -> Item {
    let kv = event.kv.clone().unwrap_or_default();
    let change = json::Change::from(event.clone());
    let value = text::value_of(&kv);
    let raw = [change.kind.as_bytes(), b"\t", &kv.key, b"\t", &value].concat();
    Item {
        row: vec![
            change.kind.to_owned(),
            text::cell(&kv.key),
            kv.version.to_string(),
            text::cell(&value),
        ],
        json: json!(change),
        raw,
    }
}
