//! Streams the pages of a scan to its reader, with backpressure.
//!
//! # Invariants
//!
//! - A page is read only when the channel has capacity, so a slow reader holds no thread.
//! - The scan is aborted if the reader takes no page within its [`PageTimeout`].
//! - The stream ends normally only after all pages were sent. Any other end is an error, which needs no channel
//!   capacity.

use super::forward::Answer;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use prost::Message;
use rdb_proto::kv::ScanResponse;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::Reason;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;

/// Aborts a scan whose reader takes no page for this long, because the scan pins a snapshot. An in-process request can
/// override it when another layer detects stalled readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageTimeout(pub Duration);

impl Default for PageTimeout {
    /// The timeout for ordinary readers.
    fn default() -> PageTimeout {
        PageTimeout(Duration::from_secs(30))
    }
}
/// Pages buffered for the reader.
const BUFFERED_PAGES: usize = 2;

/// The reader's end of a scan.
pub(crate) struct Pages<Page = ScanResponse>(Source<Page>);

enum Source<Page> {
    /// The only item of a finished scan, or `None` once it has been returned.
    Single(Option<Result<Page, Error>>),
    Task {
        pages: mpsc::Receiver<Page>,
        /// The scan's final result, or `None` once it has been returned.
        end: Option<oneshot::Receiver<Result<(), Error>>>,
    },
    /// Pages that are read elsewhere, where the reader is timed too.
    Remote(BoxStream<'static, Result<Page, Error>>),
}

impl<Page: Message + Default + 'static> Pages<Page> {
    /// The pages of a scan that was forwarded.
    pub(crate) fn remote(answer: Answer, reader_timeout: PageTimeout) -> Self {
        let pages =
            stream::try_unfold((answer, Instant::now()), move |(mut answer, since)| async move {
                let is_late = since.elapsed() >= reader_timeout.0;
                match answer.next().await {
                    Ok(page) => Ok(page.map(|page| (page, (answer, Instant::now())))),
                    Err(error) if error.reason != Reason::NotReady => Err(error),
                    Err(_) if is_late => Err(too_slow(reader_timeout)),
                    Err(error) => Err(interrupted_error(error.message)),
                }
            });
        Pages(Source::Remote(pages.fuse().boxed()))
    }
}

impl<Page: Send + 'static> Pages<Page> {
    /// A scan that has finished with one page or an error. It pins no snapshot, so it needs no permit or timeout.
    pub(super) fn single(result: Result<Page, Error>) -> Self {
        Pages(Source::Single(Some(result)))
    }

    /// The pages of a stream, which must end after an error.
    pub(crate) fn of(
        pages: impl futures::Stream<Item = Result<Page, Error>> + Send + 'static,
    ) -> Self {
        Pages(Source::Remote(pages.fuse().boxed()))
    }

    /// Like [`Pages::of`], but drops the stream if its reader is too slow.
    pub(super) fn timed(
        stream: impl futures::Stream<Item = Result<Page, Error>> + Send + 'static,
        reader_timeout: PageTimeout,
    ) -> Self {
        Pages::spawn(|sender| async move {
            let mut stream = std::pin::pin!(stream);
            while let Some(page) = stream.next().await
                && deliver(page?, &sender, reader_timeout).await?
            {}
            Ok(())
        })
    }

    /// Like [`Pages::send`], but reads a page only when it is asked for. The owner must time its own reader.
    pub(super) fn on_demand(
        first: Option<Page>,
        read: impl FnMut() -> Result<Option<Page>, Error> + Send + 'static,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let rest = stream::try_unfold((read, permit), |(read, permit)| async move {
            let (read, page) = read_page(read).await?;
            Ok(page.map(|page| (page, (read, permit))))
        });
        Pages::of(stream::iter(first).map(Ok).chain(rest))
    }

    /// Whether asking for a page starts no read.
    pub(crate) fn is_single(&self) -> bool {
        matches!(self.0, Source::Single(_))
    }

    /// Whether it is known to have no further page.
    pub(super) fn is_finished(&self) -> bool {
        matches!(self.0, Source::Single(None))
    }

    /// Calls `read` on a blocking thread until it returns no page. Holds `permit` until the last page is sent.
    pub(super) fn send(
        read: impl FnMut() -> Result<Option<Page>, Error> + Send + 'static,
        permit: OwnedSemaphorePermit,
        reader_timeout: PageTimeout,
    ) -> Self {
        Pages::spawn(|sender| async move {
            let _permit = permit;
            send_all(read, &sender, reader_timeout).await
        })
    }

    fn spawn<F: Future<Output = Result<(), Error>> + Send + 'static>(
        send: impl FnOnce(mpsc::Sender<Page>) -> F,
    ) -> Self {
        let (sender, pages) = mpsc::channel(BUFFERED_PAGES);
        let ((ended, end), sending) = (oneshot::channel(), send(sender));
        tasks::spawn(async move {
            // The reader may be gone.
            let _ = ended.send(sending.await);
        });
        Pages(Source::Task { pages, end: Some(end) })
    }

    /// The next page, or `None` after the last. An error is the last item.
    pub(crate) async fn next(&mut self) -> Option<Result<Page, Error>> {
        let (pages, end) = match &mut self.0 {
            Source::Single(result) => return result.take(),
            Source::Remote(pages) => return pages.next().await,
            Source::Task { pages, end } => (pages, end),
        };
        if let Some(page) = pages.recv().await {
            return Some(Ok(page));
        }
        match end.take()?.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error)),
            Err(_dropped) => Some(Err(interrupted_error("the store stopped it"))),
        }
    }
}

async fn read_page<
    Page: Send + 'static,
    R: FnMut() -> Result<Option<Page>, Error> + Send + 'static,
>(
    mut read: R,
) -> Result<(R, Option<Page>), Error> {
    tasks::blocking(move || read().map(|page| (read, page))).await.map_err(interrupted_error)?
}

async fn send_all<Page: Send + 'static>(
    mut read: impl FnMut() -> Result<Option<Page>, Error> + Send + 'static,
    sender: &mpsc::Sender<Page>,
    reader_timeout: PageTimeout,
) -> Result<(), Error> {
    loop {
        let page;
        (read, page) = read_page(read).await?;
        let Some(page) = page else { return Ok(()) };
        if !deliver(page, sender, reader_timeout).await? {
            return Ok(());
        }
    }
}

/// Returns false if the reader is gone.
async fn deliver<Page>(
    page: Page,
    sender: &mpsc::Sender<Page>,
    reader_timeout: PageTimeout,
) -> Result<bool, Error> {
    match sender.send_timeout(page, reader_timeout.0).await {
        Ok(()) => Ok(true),
        Err(mpsc::error::SendTimeoutError::Timeout(_)) => Err(too_slow(reader_timeout)),
        Err(mpsc::error::SendTimeoutError::Closed(_)) => Ok(false),
    }
}

pub(super) fn interrupted_error(why: impl std::fmt::Display) -> Error {
    Error::new(
        Reason::NotReady,
        format!("the scan was interrupted: {why}; resume after the last key"),
    )
}

fn too_slow(reader_timeout: PageTimeout) -> Error {
    let limit = format!("{}s", reader_timeout.0.as_secs());
    Error::new(
        Reason::Overloaded,
        format!(
            "this scan was read too slowly: no page was taken for {limit}; resume after the last key"
        ),
    )
    .with("limit", limit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    fn pages(count: usize, final_result: Result<(), Error>) -> (Pages, Arc<Semaphore>) {
        let permits = Arc::new(Semaphore::new(1));
        let permit = permits.clone().try_acquire_owned().unwrap();
        let mut left = count;
        let read = move || {
            if left == 0 {
                return final_result.clone().map(|()| None);
            }
            left -= 1;
            Ok(Some(ScanResponse::default()))
        };
        (Pages::send(read, permit, PageTimeout::default()), permits)
    }

    async fn read_all(pages: &mut Pages) -> (usize, Option<Error>) {
        let mut count = 0;
        while let Some(page) = pages.next().await {
            match page {
                Ok(_) => count += 1,
                Err(error) => return (count, Some(error)),
            }
        }
        (count, None)
    }

    /// Regression: a client that stalled for 30 s received two pages and then a normal end of stream.
    #[tokio::test(start_paused = true)]
    async fn stalled_reader_gets_an_error() {
        let (mut pages, permits) = pages(9, Ok(()));
        tokio::time::sleep(PageTimeout::default().0 * 2).await;
        assert_eq!(permits.available_permits(), 1, "it holds no snapshot");
        let (count, error) = read_all(&mut pages).await;
        assert_eq!(count, BUFFERED_PAGES);
        assert_eq!(error.unwrap().reason, Reason::Overloaded);
        assert!(pages.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_gets_all_pages() {
        let (mut pages, _permits) = pages(9, Ok(()));
        for _ in 0..9 {
            tokio::time::sleep(PageTimeout::default().0 * 9 / 10).await;
            assert!(pages.next().await.unwrap().is_ok());
        }
        assert!(pages.next().await.is_none());
    }

    #[tokio::test]
    async fn finished_scan_yields_its_page_or_error_once() {
        let corrupted = Error::new(Reason::Corruption, "damaged");
        for (result, expected) in [
            (Ok(ScanResponse::default()), (1, None)),
            (Err(corrupted), (0, Some(Reason::Corruption))),
        ] {
            let mut pages = Pages::single(result);
            let (count, error) = read_all(&mut pages).await;
            assert_eq!((count, error.map(|error| error.reason)), expected);
            assert!(pages.next().await.is_none());
        }
    }

    #[tokio::test]
    async fn scan_error_is_the_last_item() {
        let corrupted = Error::new(Reason::Corruption, "damaged");
        let (mut broken, _permits) = pages(5, Err(corrupted));
        let (count, error) = read_all(&mut broken).await;
        assert_eq!((count, error.map(|error| error.reason)), (5, Some(Reason::Corruption)));
        // A read that panics sends no result.
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let mut stopped =
            Pages::send(|| panic!("as a defect would"), permit, PageTimeout::default());
        let (count, error) = read_all(&mut stopped).await;
        assert_eq!((count, error.map(|error| error.reason)), (0, Some(Reason::NotReady)));
    }
}
