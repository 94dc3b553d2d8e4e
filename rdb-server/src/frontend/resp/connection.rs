//! Moves bytes between a socket and its session.
//!
//! Many clients send a whole pipeline before they read, so reading continues while replies are waiting.
//!
//! Invariant: no command is read or run while [`MAX_OUTPUT_BYTES`] of replies are unsent.

use super::parse::{self, Invalid, Parser};
use super::session::Session;
use bytes::BytesMut;
use futures::FutureExt;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

const MAX_OUTPUT_BYTES: usize = 64 << 20;
/// Commands are parsed ahead up to this size, so that they can be batched.
const READ_AHEAD_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 16 << 10;
/// How long a connection may take to authenticate, where that is required.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last replies may take. Closing a socket with unread input would discard them.
const LINGER: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite,
    session: Session,
    stop: CancellationToken,
) -> io::Result<()> {
    let account = session.shared.buffers.open();
    let (mut charge, mut evicted) = (account.charge(0), std::pin::pin!(account.evicted()));
    let login_by = Instant::now() + LOGIN_TIMEOUT;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut connection = Connection {
        session,
        parser: Parser::default(),
        input: BytesMut::new(),
        commands: VecDeque::new(),
        invalid: None,
    };
    let (mut is_flushed, mut has_input) = (true, true);
    loop {
        let is_busy = connection.session.output.len() < MAX_OUTPUT_BYTES
            && !stop.is_cancelled()
            && connection.step().await;
        let Connection {
            session,
            input,
            parser,
            ..
        } = &mut connection;
        charge.resize(input.len() + parser.buffered_bytes() + session.buffered_bytes());
        let may_read = has_input && !session.is_closing && session.output.len() < MAX_OUTPUT_BYTES;
        let must_log_in = !session.is_logged_in();
        is_flushed &= session.output.is_empty();
        let mut write = std::pin::pin!(async {
            writer.write_all_buf(&mut session.output).await?;
            writer.flush().await
        });
        if is_busy {
            is_flushed = write.now_or_never().transpose()?.is_some();
            if evicted.as_mut().now_or_never().is_some() {
                return Ok(());
            }
            continue;
        }
        if is_flushed && !may_read {
            break;
        }
        if input.is_empty() && input.capacity() > READ_AHEAD_BYTES {
            *input = BytesMut::new();
        }
        input.reserve(READ_BYTES);
        tokio::select! {
            biased;
            () = &mut evicted => return Ok(()),
            written = &mut write, if !is_flushed => is_flushed = written.map(|()| true)?,
            () = stop.cancelled() => break,
            () = sleep_until(login_by), if must_log_in => break,
            read = reader.read_buf(input), if may_read => has_input = read? > 0,
        }
    }
    let close = async {
        writer.write_all_buf(&mut connection.session.output).await?;
        writer.shutdown().await?;
        tokio::io::copy(&mut reader, &mut tokio::io::sink())
            .await
            .map(drop)
    };
    match stop.is_cancelled() && is_flushed {
        true => Ok(()),
        false => timeout(LINGER, close).await?,
    }
}

struct Connection {
    session: Session,
    parser: Parser,
    input: BytesMut,
    commands: VecDeque<parse::Args>,
    /// What follows `commands` in the input.
    invalid: Option<Invalid>,
}

impl Connection {
    /// Runs the next command or batch. Returns false if there is none.
    async fn step(&mut self) -> bool {
        let session = &mut self.session;
        if session.output.is_empty() && session.output.capacity() > READ_AHEAD_BYTES {
            session.output = BytesMut::new();
        }
        if self.commands.is_empty() && self.invalid.is_none() && !self.input.is_empty() {
            // A login changes the size limit, so nothing is parsed beyond one.
            let mut free = if session.is_logged_in() {
                READ_AHEAD_BYTES
            } else {
                1
            };
            let max_bytes = session.max_command_bytes();
            while free > 0 {
                match self.parser.next(&mut self.input, max_bytes) {
                    Ok(Some(args)) => {
                        free = free.saturating_sub(parse::size(&args));
                        self.commands.push_back(args);
                    }
                    Ok(None) => break,
                    Err(invalid) => (self.invalid, free) = (Some(invalid), 0),
                }
            }
        }
        if session.is_closing {
            return false;
        }
        if !self.commands.is_empty() {
            session.run(&mut self.commands).await;
        } else if let Some(invalid) = self.invalid.take() {
            session.reject(invalid);
        } else {
            return false;
        }
        // A long pipeline of commands that never wait must not hold the thread.
        tokio::task::coop::consume_budget().await;
        true
    }
}
