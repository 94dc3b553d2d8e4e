//! Follows all namespaces as `flaredb backup follow` does, through any store, and replays each point.
//!
//! Every shard of a point must equal a backup of the view that it was read from. The follower is sometimes killed, and then
//! continues from the last point that it had stored.

use crate::client::{Client, Workload};
use crate::features::{Counts, Feature};
use crate::operator::Operator;
use rand::RngExt;
use rdb_client::ClientError;
use rdb_proto::archive::{Point, PointRequest, part::Kind};
use rdb_region::archive::Replay;
use rdb_storage::{KeyRange, MemoryEngine};
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const EQUAL: &str = "every point of an archive equals a backup of the same view";

pub(crate) struct Archive {
    operator: Operator,
    counts: Counts,
    store: Option<StoreId>,
    replay: Replay,
    /// The last point, and the last that has changed.
    taken: Option<Point>,
    stored: Option<Point>,
}

impl Workload for Archive {
    async fn step(&mut self, client: &mut Client) {
        let store = self.store.filter(|_| client.rng.random_bool(0.9));
        let store = *self.store.insert(store.unwrap_or_else(|| client.pick_store()));
        let request = PointRequest {
            last: self.taken.clone(),
            is_full: client.rng.random_bool(0.01),
            is_aligned: client.rng.random_bool(0.03),
            wants_checksums: true,
            ..PointRequest::default()
        };
        let is_killed = client.rng.random_bool(0.05);
        let limit =
            Duration::from_millis(if is_killed { client.rng.random_range(1..20) } else { 3000 });
        let Ok(cli) = self.operator.cli(store) else { return self.store = None };
        match timeout(limit, take(&cli, request)).await {
            Ok(Ok(parts)) => {
                if let Err(why) = self.add(parts) {
                    client.env.findings.report(EQUAL, why);
                    (self.taken, self.stored, self.replay) = (None, None, empty());
                }
            }
            // A recovery has made it another cluster.
            Ok(Err(error)) if error.reason == Some(Reason::Refused) => self.taken = None,
            _ if is_killed => self.taken = self.stored.clone(),
            _ => self.store = None,
        }
    }
}

fn empty() -> Replay {
    Replay::new(Arc::new(MemoryEngine::new()), None)
}

async fn take(cli: &rdb_client::Client, request: PointRequest) -> Result<Vec<Kind>, ClientError> {
    let (mut stream, mut parts) = (cli.take_point(request).await?, Vec::new());
    while let Some(part) = stream.next().await? {
        parts.extend(part.kind);
    }
    Ok(parts)
}

impl Archive {
    pub(crate) fn new(operator: Operator, counts: Counts) -> Archive {
        Archive { operator, counts, store: None, replay: empty(), taken: None, stored: None }
    }

    fn add(&mut self, parts: Vec<Kind>) -> Result<(), String> {
        // A stream ends early without an error if its store stops.
        let (Some(Kind::Point(point)), Some(last)) = (parts.first().cloned(), parts.last()) else {
            return Ok(());
        };
        if point.is_unchanged {
            self.counts.add("unchanged points");
            self.taken = Some(Point { id: point.parent, ..point });
            return Ok(());
        }
        if !matches!(last, Kind::End(_)) {
            return Ok(());
        }
        let mut checksums = BTreeMap::new();
        for part in parts {
            if let Kind::Shard(shard) = &part {
                checksums.insert(shard.id, shard.checksum);
            }
            self.replay.add(part).map_err(|error| error.to_string())?;
        }
        for namespace in &point.namespaces {
            for position in namespace.shards.iter().filter(|_| namespace.unread.is_empty()) {
                let (id, name) = (position.shard_id, &namespace.name);
                let found = self.replay.records(id, &KeyRange::all())?.checksum();
                if checksums.get(&id) != Some(&Some(found.map_err(|error| error.to_string())?)) {
                    return Err(format!("namespace {name} has other records at {position:?}"));
                }
                if !self.replay.matches_digest(id)? {
                    return Err(format!("namespace {name} has another digest at {position:?}"));
                }
            }
        }
        let all = Vec::from_iter(point.namespaces.iter().filter(|it| !it.shards.is_empty()));
        self.replay.back_up(&all, b"", |_| Ok(()))?;
        self.counts.add(match point.parent {
            0 => "full points",
            _ if point.through_ms == 0 => "partial points",
            _ => "points",
        });
        if point.parent != 0 {
            self.counts.exercise(Feature::Archives);
        }
        (self.taken, self.stored) = (Some(point.clone()), Some(point));
        Ok(())
    }
}
