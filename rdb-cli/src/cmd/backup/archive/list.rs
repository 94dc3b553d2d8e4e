//! `flaredb backup list`: shows which times an archive can restore, and where namespaces lost keys.

use super::index::Index;
use super::name::Entry;
use super::{Archive, drops};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::Location;
use crate::output::{Item, Output};
use clap::Args;
use futures::{StreamExt, stream};
use rdb_status::text::{bytes, uptime, utc};
use serde_json::{Value, json};

/// Each drop costs two reads, so only the latest ones are shown.
const MAX_DROPS: usize = 1000;
const READS_IN_FLIGHT: usize = 16;
/// Another follower's point that is this close fills a gap.
const MIN_GAP_MS: u64 = 2000;

#[derive(Args, Debug)]
pub(crate) struct List {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_parser = Location::of_folder)]
    archive: Location,
}

struct Line {
    kind: &'static str,
    from_ms: u64,
    to_ms: u64,
    note: String,
    details: Value,
}

impl List {
    pub(crate) async fn run(self, shared: &Shared) -> Result<(), Error> {
        let archive = Archive::open(&self.archive)?;
        let index = archive.index_to_read().await?;
        let mut lines = spans(&index);
        lines.extend(drops_of(&archive, &index, shared.given_namespace()).await);
        lines.sort_by_key(|line| line.from_ms);
        let mut out = Output::list(shared.output, &["KIND", "FROM", "TO", "NOTE"]);
        for Line { kind, from_ms, to_ms, note, details: mut json } in lines {
            let (from, to) = (utc(from_ms), utc(to_ms));
            (json["kind"], json["from"], json["to"]) = (json!(kind), json!(from), json!(to));
            let raw = format!("{kind} {from} {to}").into_bytes();
            out.add(Item { json, raw, row: vec![kind.to_owned(), from, to, note] })?;
        }
        out.end()
    }
}

/// The runs of points of one kind, and the gaps between them.
fn spans(index: &Index) -> Vec<Line> {
    let kind_of = |entry: &Entry| match index.is_restorable(entry) {
        false => ("broken", "; a file that they need is missing"),
        true if entry.flags.has_unread => ("partial", "; a namespace could not be read"),
        true => ("restorable", ""),
    };
    let is_gap = |one: &Entry, next: &Entry| {
        next.flags.follows_gap && next.time_ms - one.time_ms > MIN_GAP_MS
    };
    let (mut lines, mut previous) = (Vec::new(), None);
    for run in
        index.entries().chunk_by(|one, next| kind_of(one) == kind_of(next) && !is_gap(one, next))
    {
        let (first, last) = (&run[0], &run[run.len() - 1]);
        if let Some(before) = previous.replace(last).filter(|before| is_gap(before, first)) {
            let (from_ms, to_ms) = (before.time_ms, first.time_ms);
            let note = format!("no points for {}", uptime(to_ms - from_ms));
            lines.push(Line { kind: "gap", from_ms, to_ms, note, details: json!({}) });
        }
        let ((kind, why), size) = (kind_of(first), run.iter().map(|it| it.bytes).sum::<u64>());
        let full = run.iter().filter(|it| it.parent == 0).count();
        lines.push(Line {
            kind,
            from_ms: first.time_ms,
            to_ms: last.time_ms,
            note: format!("points: {}, full: {full}, {}{why}", run.len(), bytes(size)),
            details: json!({ "points": run.len(), "full_points": full, "bytes": size.to_string() }),
        });
    }
    lines
}

async fn drops_of(archive: &Archive, index: &Index, only: Option<&str>) -> Vec<Line> {
    let flagged = index.entries().windows(2).rev().filter(|pair| pair[1].flags.has_drop);
    let pairs = Vec::from_iter(
        flagged.map(|pair| (*index.get(pair[1].parent).unwrap_or(&pair[0]), pair[1])),
    );
    if pairs.len() > MAX_DROPS {
        exit::note(&format!(
            "flaredb: {} points have drops; showing the last {MAX_DROPS}",
            pairs.len()
        ));
    }
    let head = async |entry: Entry| {
        let unreadable =
            |why| exit::note(&format!("flaredb: cannot read {}: {why}", archive.path_of(entry)));
        archive.head(&entry).await.map_err(unreadable).ok()
    };
    let heads = stream::iter(pairs.into_iter().take(MAX_DROPS))
        .map(async |(before, after)| head(before).await.zip(head(after).await));
    let (mut heads, mut lines) = (std::pin::pin!(heads.buffered(READS_IN_FLIGHT)), Vec::new());
    let mut seen = std::collections::BTreeSet::new();
    while let Some(pair) = heads.next().await {
        let Some((before, after)) = pair else { continue };
        for drop in drops::between(&before, &after) {
            let (name, keys) = (drop.namespace.escape_debug(), drop.decline.from_keys);
            let (from_ms, left) = (drop.decline.from_ms, drop.decline.low_keys);
            let note = match drop.is_deleted {
                _ if only.is_some_and(|only| only != drop.namespace) => continue,
                // The latest point of a drop comes first.
                _ if !seen.insert((drop.namespace.to_owned(), from_ms)) => continue,
                false => format!("{name} went from {keys} keys to {left}"),
                true => format!("{name} was deleted; keys: {keys}"),
            };
            let details = json!({
                "namespace": drop.namespace,
                "keys_before": keys.to_string(),
                "keys_after": left.to_string(),
                "deleted": drop.is_deleted,
            });
            lines.push(Line { kind: "drop", from_ms, to_ms: after.time_ms, note, details });
        }
    }
    lines
}
