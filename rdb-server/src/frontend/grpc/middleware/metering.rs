//! Charges a connection's HTTP/2 buffers to its [`Account`], and closes it when it is evicted.
//!
//! h2 does not report what it buffers. A response frame carries its charge until h2 drops it. Unread
//! requests are estimated as the bytes read from the socket minus the bytes that calls have taken,
//! and the estimate returns to zero whenever every call is waiting for more.

use crate::frontend::grpc::server::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use bytes::Bytes;
use futures::task::AtomicWaker;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use rdb_request::client_buffers::{Account, Charge};
use rdb_runtime::permits::Permit;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use tonic::transport::server::Connected;

/// The charge for an open call: the initial size of tonic's encoding buffer.
const CALL_BYTES: usize = 8 << 10;

/// The state of one connection. Each of its requests has it as an extension.
pub(crate) struct Meter {
    pub(super) permit: Arc<Permit>,
    pub(super) account: Arc<Account>,
    unread: Mutex<Unread>,
}

/// The request bytes buffered in h2.
struct Unread {
    bytes: usize,
    /// The number of request bodies that may have unread data.
    pending_bodies: usize,
    charge: Charge,
}

impl Meter {
    fn update(&self, change: impl FnOnce(&mut Unread)) {
        let mut unread = self.unread.lock();
        change(&mut unread);
        let windows = unread.pending_bodies.saturating_mul(STREAM_WINDOW_BYTES as usize);
        unread.bytes = unread.bytes.min(CONNECTION_WINDOW_BYTES as usize);
        let bytes = unread.bytes.min(windows);
        unread.charge.resize(bytes);
    }

    /// Meters the messages of a call.
    pub(super) fn request(self: &Arc<Self>, body: Body) -> Body {
        self.update(|unread| unread.pending_bodies += 1);
        let reader = Arc::new(Reader {
            meter: self.clone(),
            waiting: AtomicBool::new(false),
            woken: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        Body::new(RequestBody { body, reader })
    }

    /// The charge for a call, to be passed to [`Meter::response`].
    pub(super) fn call(&self) -> Charge {
        self.account.charge(CALL_BYTES)
    }

    /// Meters the response to a call. If it is `rejectable`, a message that is not admitted ends the
    /// call with `OVERLOADED`.
    pub(super) fn response(&self, body: Body, call: Charge, rejectable: bool) -> Body {
        Body::new(ResponseBody { body, account: self.account.clone(), rejectable, _call: call })
    }
}

/// Observes the wakeups of one request body. A wakeup means that data has arrived for it.
struct Reader {
    meter: Arc<Meter>,
    /// Whether the body is left out of [`Unread::pending_bodies`]. Changed only under that lock.
    waiting: AtomicBool,
    /// Whether the body was woken since the start of the last poll.
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Reader {
    fn set_pending(&self, unread: &mut Unread) {
        unread.pending_bodies += usize::from(self.waiting.swap(false, Ordering::SeqCst));
    }

    fn set_waiting(&self, unread: &mut Unread) {
        unread.pending_bodies -= usize::from(!self.waiting.swap(true, Ordering::SeqCst));
        if unread.pending_bodies == 0 {
            unread.bytes = 0;
        }
    }
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        self.meter.update(|unread| self.set_pending(unread));
        self.task.wake();
    }
}

/// h2 can wake a body after it was dropped, so only the last reference updates the count.
impl Drop for Reader {
    fn drop(&mut self) {
        self.meter.update(|unread| self.set_waiting(unread));
    }
}

struct RequestBody {
    body: Body,
    reader: Arc<Reader>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let RequestBody { body, reader } = &mut *self;
        reader.task.register(context.waker());
        reader.woken.store(false, Ordering::SeqCst);
        let waker = Waker::from(reader.clone());
        let poll = Pin::new(body).poll_frame(&mut Context::from_waker(&waker));
        reader.meter.update(|unread| match &poll {
            Poll::Ready(Some(Ok(frame))) => {
                let taken = frame.data_ref().map_or(0, Bytes::len);
                unread.bytes = unread.bytes.saturating_sub(taken);
                reader.set_pending(unread);
            }
            Poll::Pending if reader.woken.load(Ordering::SeqCst) => {}
            Poll::Pending | Poll::Ready(_) => reader.set_waiting(unread),
        });
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

struct ResponseBody {
    body: Body,
    account: Arc<Account>,
    rejectable: bool,
    _call: Charge,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| {
            let bytes = match frame?.into_data() {
                Ok(bytes) => bytes,
                Err(trailers) => return Ok(trailers),
            };
            // tonic's frames end at message boundaries, so the stream can end here.
            if self.rejectable
                && let Err(error) = self.account.admit(bytes.len())
            {
                self.body = Body::empty();
                let mut trailers = HeaderMap::new();
                error.to_status(true).add_header(&mut trailers)?;
                return Ok(Frame::trailers(trailers));
            }
            Ok(Frame::data(self.account.attach(bytes)))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A connection with a [`Meter`].
pub(crate) struct Metered<I> {
    io: I,
    meter: Arc<Meter>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<I: Connected<ConnectInfo = Arc<Permit>>> Metered<I> {
    pub(super) fn new(io: I, account: Arc<Account>) -> Metered<I> {
        let unread = Mutex::new(Unread { bytes: 0, pending_bodies: 0, charge: account.charge(0) });
        Metered {
            evicted: Box::pin(account.evicted()),
            meter: Arc::new(Meter { permit: io.connect_info(), account, unread }),
            io,
        }
    }
}

impl<I> Metered<I> {
    /// Turns waiting for the socket into an error once the connection is evicted.
    fn or_evicted<T>(
        &mut self,
        poll: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            return poll;
        }
        ready!(self.evicted.as_mut().poll(context));
        Poll::Ready(Err(io::Error::other("the client does not read its responses")))
    }
}

impl<I> Connected for Metered<I> {
    type ConnectInfo = Arc<Meter>;

    fn connect_info(&self) -> Arc<Meter> {
        self.meter.clone()
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Metered<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let poll = Pin::new(&mut self.io).poll_read(context, buffer);
        if let read @ 1.. = buffer.filled().len() - before {
            self.meter.update(|unread| unread.bytes += read);
        }
        self.or_evicted(poll, context)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Metered<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.io).poll_write(context, bytes);
        self.or_evicted(poll, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.io).poll_write_vectored(context, parts);
        self.or_evicted(poll, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
