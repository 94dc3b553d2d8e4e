//! An archive: a folder with one file for each point of a continuous backup. `docs/reference/formats.md` specifies it.
//!
//! [`follow`] writes it, [`list`] describes it, and [`replay`] turns one of its points into an ordinary backup.

mod drops;
mod file;
pub(super) mod follow;
mod index;
pub(super) mod list;
mod name;
pub(super) mod replay;
mod time;

use crate::exit::Error;
use crate::location::{Folder, Location};
use futures::{Stream, StreamExt, stream};
use index::Index;
use name::Entry;
use rdb_proto::archive::Point;
use std::io::{self, Read};

/// The size of the first read of a point's description.
const HEAD_BYTES: u64 = 16 << 10;
const DOWNLOADS_IN_FLIGHT: usize = 32;

/// The name by which the cluster reports an archive's lag.
pub(super) fn reported_name(location: &Location) -> String {
    let absolute = match location {
        Location::Path(path) => std::path::absolute(path).ok(),
        _ => None,
    };
    let name = absolute.map_or_else(|| location.to_string(), |path| path.display().to_string());
    name.trim_end_matches('/').replace(char::is_control, "?")
}

#[derive(Clone)]
struct Archive {
    location: Location,
    folder: Folder,
}

const HEADS_IN_FLIGHT: usize = 16;

impl Archive {
    fn open(location: &Location) -> Result<Archive, Error> {
        Ok(Archive { location: location.clone(), folder: location.folder()? })
    }

    async fn index(&self) -> Result<Index, Error> {
        self.index_with(None).await
    }

    /// A listing can be late, so it asks for each file that should be there: a `known` one, and the parents of the others.
    async fn index_with(&self, known: Option<Entry>) -> Result<Index, Error> {
        let failed = |error| Error::Io(format!("cannot list {}: {error}", self.location));
        let listed = Index::new(self.folder.list(Entry::parse).await.map_err(failed)?);
        let (mut wanted, mut found) = (Vec::from_iter(known), Vec::<Entry>::new());
        let parent_of =
            async |child: &Entry| Entry::parse(&self.head(child).await.ok()?.parent_file, 0);
        for orphan in listed.orphans() {
            wanted.extend(parent_of(orphan).await);
        }
        while let Some(entry) = wanted.pop() {
            if listed.get(entry.id).is_none()
                && found.iter().all(|it| it.id != entry.id)
                && let Some(bytes) = self.folder.size(&entry.to_string()).await.map_err(failed)?
            {
                let entry = Entry { bytes, ..entry };
                wanted.extend(parent_of(&entry).await);
                found.push(entry);
            }
        }
        Ok(if found.is_empty() { listed } else { Index::new([listed.entries(), &found].concat()) })
    }

    /// The wanted point that was taken last. Cluster time orders the chains, because it never goes back.
    async fn last_point(&self, index: &Index, is_wanted: impl Fn(&Entry) -> bool) -> Option<Entry> {
        let timed = futures::stream::iter(index.last_of_each_chain(is_wanted)).map(async |entry| {
            let lead_ms = self.head(&entry).await.map_or(0, |it| it.clock_lead_ms);
            (entry.time_ms.saturating_add_signed(lead_ms), entry)
        });
        let timed: Vec<_> = timed.buffered(HEADS_IN_FLIGHT).collect().await;
        timed.into_iter().max().map(|(_, entry)| entry)
    }

    /// The index of an archive that has points, all of one cluster.
    async fn index_to_read(&self) -> Result<Index, Error> {
        let (index, location) = (self.index().await?, &self.location);
        let Some(first) = index.entries().first() else {
            return Err(Error::Io(format!(
                "{location} has no points: check the name, or write some with `flaredb backup follow`"
            )));
        };
        match index.other_than(first.source) {
            None => Ok(index),
            Some(other) => Err(Error::Io(format!(
                "{location} mixes two archives, such as {first} and {other}: move the files of one elsewhere. The part after the time tells them apart"
            ))),
        }
    }

    /// Reads only the description of a point, which needs no secret key. Errors are messages for the user.
    async fn head(&self, entry: &Entry) -> Result<Point, String> {
        self.fetch_head(entry).await.map_err(|error| error.to_string())?
    }

    /// The inner error means that the file is corrupt.
    async fn fetch_head(&self, entry: &Entry) -> std::io::Result<Result<Point, String>> {
        let (name, mut bytes) = (entry.to_string(), HEAD_BYTES);
        loop {
            let start = self.folder.start_of(&name, bytes.min(entry.bytes)).await?;
            match file::head_bytes(&start).filter(|it| *it > bytes && bytes < entry.bytes) {
                Some(needed) => bytes = needed,
                None => return Ok(file::read_head(&start[..], entry).map(|(point, _)| point)),
            }
        }
    }

    /// Opens the files of a chain in order, and downloads ahead.
    fn files(
        &self,
        chain: &[Entry],
    ) -> impl Stream<Item = (Entry, io::Result<Box<dyn Read + Send>>)> {
        let download = move |&entry: &Entry| {
            let folder = self.folder.clone();
            let opened =
                tokio::spawn(async move { folder.open(&entry.to_string(), entry.bytes).await });
            async move { (entry, opened.await.map_err(io::Error::from).flatten()) }
        };
        stream::iter(chain).map(download).buffered(DOWNLOADS_IN_FLIGHT)
    }

    fn path_of(&self, name: impl std::fmt::Display) -> String {
        format!("{}/{name}", self.location.to_string().trim_end_matches('/'))
    }
}
