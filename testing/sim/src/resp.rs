//! A Redis client, whose bytes pass through a store's real connection and session.

use rdb_cases::frame::encode;
use rdb_cases::{Args, Frame};
use rdb_redis::reply::Reply;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::permits::Permits;
use rdb_server::api::Api;
use rdb_types::Reason;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

/// The secret of the root token. A cluster without auth accepts it too.
pub(crate) const ROOT_SECRET: &str = "root-secret";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

pub(crate) struct Connection {
    stream: DuplexStream,
    input: Vec<u8>,
}

pub(crate) fn words(command: &str) -> Args {
    command.split_whitespace().map(Vec::from).collect()
}

/// The error in a reply, if it comes from the store and not from the command.
pub(crate) fn rejection(reply: &Frame) -> Option<Error> {
    let text = reply.error()?;
    let reason = match text.split(' ').next()? {
        "TRYAGAIN" => Reason::DeadlineExceeded,
        "CROSSSLOT" => Reason::InvalidArgument,
        "NOREPLICAS" => Reason::NotReady,
        "NOAUTH" | "NOPERM" | "NOSCRIPT" | "EXECABORT" => Reason::Refused,
        _ if text == "ERR Function not found" => Reason::Refused,
        // A store can pass this on from another, in the moment before it exits.
        _ if text.contains("was removed from the cluster") => Reason::Refused,
        code => *Reason::IN_STORES.iter().find(|it| it.as_str().replace('_', "") == code)?,
    };
    let outcome =
        if reason == Reason::OutcomeUnknown { Outcome::Unknown } else { Outcome::NotApplied };
    Some(Error::new(reason, text).outcome(outcome))
}

fn closed() -> Error {
    Error::new(Reason::OutcomeUnknown, "the connection closed").outcome(Outcome::Unknown)
}

impl Connection {
    /// Connects, and sends commands that must succeed.
    pub(crate) async fn open(api: &Api, greeting: &str) -> Result<Connection, Error> {
        let mut connection =
            Connection { stream: api.redis.connect(Permits::new(1)), input: Vec::new() };
        let commands = Vec::from_iter(greeting.split(';').map(words));
        match timeout(CONNECT_TIMEOUT, connection.exchange(&commands)).await {
            Ok(Ok(replies)) if replies.iter().all(|it| it.error().is_none()) => Ok(connection),
            failed => Err(Error::new(Reason::NotReady, format!("cannot connect: {failed:?}"))
                .outcome(Outcome::NotApplied)),
        }
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.stream.write_all(bytes).await.map_err(|_| closed())
    }

    /// Skips pushed messages.
    pub(crate) async fn receive(&mut self) -> Result<Frame, Error> {
        loop {
            let mut rest = &self.input[..];
            let Some(frame) = Frame::read(&mut rest) else {
                self.input.reserve(16 << 10);
                self.stream
                    .read_buf(&mut self.input)
                    .await
                    .ok()
                    .filter(|it| *it > 0)
                    .ok_or_else(closed)?;
                continue;
            };
            self.input.drain(..self.input.len() - rest.len());
            if !matches!(frame, Frame::List(b'>', _)) {
                return Ok(frame);
            }
        }
    }

    pub(crate) async fn exchange(&mut self, commands: &[Args]) -> Result<Vec<Frame>, Error> {
        self.send(&encode(commands)).await?;
        let mut replies = Vec::new();
        for _ in commands {
            replies.push(self.receive().await?);
        }
        Ok(replies)
    }
}

/// Sends one command, or several between semicolons as a transaction, on a new connection. Returns a reply for each.
///
/// # Errors
/// The store rejected them, or their outcome is unknown.
pub async fn run_job(api: &Api, namespace: &str, job: &str) -> Result<Vec<Reply>, Error> {
    let mut connection =
        Connection::open(api, &format!("AUTH default {ROOT_SECRET}; SELECT {namespace}")).await?;
    let is_transaction = job.contains(';');
    let job = if is_transaction { &format!("MULTI; {job}; EXEC") } else { job };
    let replies = connection.exchange(&Vec::from_iter(job.split(';').map(words))).await?;
    replies.iter().find_map(rejection).map_or(Ok(()), Err)?;
    Ok(match replies.last().map(reply_of) {
        Some(Reply::Array(replies)) if is_transaction => replies,
        reply => Vec::from_iter(reply),
    })
}

fn reply_of(frame: &Frame) -> Reply {
    match frame {
        Frame::Line(b'+', text) => Reply::Status(text.clone()),
        Frame::Line(b'-', text) => Reply::Error(text.clone()),
        Frame::Line(kind, _) => {
            frame.number().filter(|_| *kind == b':').map_or(Reply::Nil, Reply::Integer)
        }
        Frame::Blob(_, bytes) => Reply::Bulk(bytes.clone().into()),
        Frame::List(_, items) => Reply::Array(items.iter().map(reply_of).collect()),
    }
}
