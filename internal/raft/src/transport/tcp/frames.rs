//! Carries one lane's messages on a TCP connection of its own.
//!
//! ```text
//! preface, from each side | length: 4 bytes, big-endian | protobuf message | length | ...
//! ```
//!
//! The messages are `PeerRequest`s and `PeerResponse`s, starting with `Hello`. An empty frame is a keepalive. An error with
//! the id [`CLOSING_ID`] tells the caller why the connection ends.
//!
//! The preface and `Hello` stay readable by every release since 0.5.0, so that stores can tell each other's version.
//!
//! # Invariants
//!
//! - A frame over the limit ends the connection before anything is allocated for it.
//! - Callers queue nothing while the output [is full](Frames::is_full), so it holds at most one large message.
//! - The buffers do not keep the size of a large message.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use prost::Message;
use std::io;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::codec::{Framed, FramedParts, LengthDelimitedCodec, LengthDelimitedCodecError};

/// The first byte starts no other protocol on the port. The empty line makes a proxy that expects HTTP respond.
pub const PREFACE: &[u8] = b"\xf1FlareDB frames 1\r\n\r\n";
/// No call has this id.
pub const CLOSING_ID: u64 = 0;
/// The limit of `Hello` and its reply, which are read before the other side is known.
const MAX_HELLO_BYTES: usize = 1 << 20;
/// Messages are written once they have this size together.
const FULL_BYTES: usize = 64 << 10;
/// A buffer is replaced after a message of this size.
const LARGE_BYTES: usize = 256 << 10;
const BUFFER_BYTES: usize = 8 << 10;

/// A connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// One end of a framed connection.
pub struct Frames {
    framed: Framed<Box<dyn Io>, LengthDelimitedCodec>,
    is_flushed: bool,
    has_large_output: bool,
    has_received: bool,
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection")
}

fn encode(message: &impl Message, output: &mut BytesMut) -> usize {
    let length = message.encoded_len();
    output.reserve(size_of::<u32>() + length);
    // The other side rejects the largest length.
    output.put_u32(length.try_into().unwrap_or(u32::MAX));
    // The buffer grows, so this cannot fail.
    let _ = message.encode(output);
    length
}

impl Frames {
    /// Exchanges the prefaces, and sends `first` with its own. `input` has been read from `io` already.
    ///
    /// # Errors
    /// The connection has failed, or the other side speaks another protocol.
    pub async fn open(
        mut io: Box<dyn Io>,
        mut input: BytesMut,
        first: Option<&impl Message>,
    ) -> io::Result<Frames> {
        let mut output = BytesMut::from(PREFACE);
        if let Some(first) = first {
            encode(first, &mut output);
        }
        io.write_all(&output).await?;
        io.flush().await?;
        input.reserve(BUFFER_BYTES);
        while !input.starts_with(PREFACE) {
            if !PREFACE.starts_with(&input) {
                return Err(invalid(
                    "it speaks another protocol: it is no store, runs a release before 0.5.0, or is behind a proxy that does not pass TCP through",
                ));
            }
            if io.read_buf(&mut input).await? == 0 {
                return Err(closed());
            }
        }
        input.advance(PREFACE.len());
        let codec = LengthDelimitedCodec::builder().max_frame_length(MAX_HELLO_BYTES).new_codec();
        let mut parts = FramedParts::new::<Bytes>(io, codec);
        parts.read_buf = input;
        let framed = Framed::from_parts(parts);
        Ok(Frames { framed, is_flushed: true, has_large_output: false, has_received: false })
    }

    /// Sets the size limit of incoming messages, after the handshake.
    pub fn limit(&mut self, max_bytes: usize) {
        self.framed.codec_mut().set_max_frame_length(max_bytes);
    }

    /// Polls for the next message. An error is final.
    pub fn poll_message<M: Message + Default>(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<M>> {
        loop {
            let buffered = self.framed.read_buffer().len();
            let polled = self.framed.poll_next_unpin(context);
            self.has_received |= polled.is_ready() || self.framed.read_buffer().len() != buffered;
            let frame = ready!(polled).ok_or_else(closed)?.map_err(|error| self.explain(error))?;
            if frame.len() > LARGE_BYTES {
                let mut input = BytesMut::with_capacity(BUFFER_BYTES);
                input.extend_from_slice(self.framed.read_buffer());
                *self.framed.read_buffer_mut() = input;
            }
            if !frame.is_empty() {
                return Poll::Ready(M::decode(frame.freeze()).map_err(invalid));
            }
        }
    }

    fn explain(&self, error: io::Error) -> io::Error {
        if !error.get_ref().is_some_and(|cause| cause.is::<LengthDelimitedCodecError>()) {
            return error;
        }
        let limit = self.framed.codec().max_frame_length();
        invalid(format!("a message exceeds the limit of {limit} bytes"))
    }

    /// Sends `last`, and discards the input until the other side closes. Unread input would reset the connection, and
    /// the other side could lose `last`.
    pub(super) async fn close_with(mut self, last: &impl Message) -> io::Result<()> {
        self.queue(last);
        SinkExt::<Bytes>::close(&mut self.framed).await?;
        tokio::io::copy(&mut self.framed.into_inner(), &mut tokio::io::sink()).await.map(drop)
    }

    /// Whether any bytes have arrived since the last call, even of an incomplete message.
    pub(super) fn take_received(&mut self) -> bool {
        std::mem::take(&mut self.has_received)
    }

    /// Queues a message. `()` is a keepalive.
    pub(super) fn queue(&mut self, message: &impl Message) {
        self.has_large_output |= encode(message, self.framed.write_buffer_mut()) > LARGE_BYTES;
        self.is_flushed = false;
    }

    pub(super) fn is_full(&self) -> bool {
        self.framed.write_buffer().len() >= FULL_BYTES
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    /// Writes the queued messages.
    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_flushed {
            ready!(SinkExt::<Bytes>::poll_flush_unpin(&mut self.framed, context))?;
            self.is_flushed = true;
            if std::mem::take(&mut self.has_large_output) {
                *self.framed.write_buffer_mut() = BytesMut::new();
            }
        }
        Poll::Ready(Ok(()))
    }
}
