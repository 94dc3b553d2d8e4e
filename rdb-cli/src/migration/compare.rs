//! Finds and reports the keys that differ. Writes nothing.
//!
//! Whichever is the source, the namespace is read in key order, and each key is looked up in Redis. Then the other keys of Redis are
//! listed. A key that seems to differ is read once more on both sides, because a scan can repeat an element.

use super::changes::Keys;
use super::copier::{Copier, keys_in};
use super::digest::Digest;
use super::side::{Event, Pair, Side};
use crate::cmd::import::write::now_ms;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use bytes::Bytes;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::process::ExitCode;
use xxhash_rust::xxh3::xxh3_64;

const BATCH_KEYS: usize = 2000;
/// If more keys of a database differ, no second look will make it equal.
const RECHECKED_KEYS: usize = 10_000;

/// Each key's value, or why it cannot be read.
#[derive(Default)]
struct Digests(HashMap<Bytes, Result<Digest, String>>);

impl Digests {
    fn read(side: &mut dyn Side, pair: &Pair, keys: &[Bytes]) -> Result<Digests, Error> {
        let mut all = Digests(HashMap::with_capacity(keys.len()));
        side.read(pair, keys, &mut |event| {
            all.add(event);
            Ok(())
        })?;
        Ok(all)
    }

    fn add(&mut self, event: Event) {
        match event {
            Event::Record(record) => {
                // The key shares its memory with a page of values.
                if let Ok(digest) = self
                    .0
                    .entry(Bytes::copy_from_slice(&record.key))
                    .or_insert_with(|| Ok(Digest::default()))
                {
                    digest.add(record);
                }
            }
            Event::Gone(key) => drop(self.0.insert(key, Ok(Digest::default()))),
            Event::Omitted(key, why) => drop(self.0.insert(key, Err(why))),
        }
    }

    /// The differences between these values of the cluster and those that Redis has.
    fn against(
        self,
        redis: &mut dyn Side,
        pair: &Pair,
        is_import: bool,
    ) -> Result<Vec<(Bytes, String)>, Error> {
        let (mut theirs, now_ms) =
            (Digests::read(redis, pair, &Vec::from_iter(self.0.keys().cloned()))?, now_ms());
        let differences = self.0.into_iter().filter_map(|(key, ours)| {
            match (ours, theirs.0.remove(&key).unwrap_or(Ok(Digest::default()))) {
                (_, Err(why)) | (Err(why), _) => Some((key, why)),
                (Ok(ours), Ok(theirs)) if is_import => {
                    Some((key, theirs.difference(&ours, now_ms)?.to_owned()))
                }
                (Ok(ours), Ok(theirs)) => Some((key, ours.difference(&theirs, now_ms)?.to_owned())),
            }
        });
        Ok(differences.collect())
    }
}

#[derive(Default)]
pub(super) struct Comparison {
    keys: u64,
    /// By namespace and key.
    differences: BTreeMap<(String, Bytes), String>,
}

impl Copier {
    /// Compares some keys, or else all keys and the functions.
    pub(super) fn compare(&mut self, only: Option<&Keys>) -> Result<Comparison, Error> {
        let mut comparison = Comparison::default();
        let pairs = Vec::from_iter(
            self.databases
                .iter()
                .map(|it| Pair { limits: it.pair.limits.for_reading(), ..it.pair.clone() }),
        );
        let total = pairs.iter().map(|it| self.cluster.count(it)).sum();
        self.status.lock().begin("compared ", total);
        for pair in &pairs {
            let differences = match only {
                Some(keys) => self.compare_keys(pair, &keys_in(keys, pair))?,
                None => {
                    [self.compare_all(pair, &mut comparison.keys)?, self.compare_libraries(pair)?]
                        .concat()
                }
            };
            comparison.differences.extend(
                differences.into_iter().map(|(key, why)| ((pair.namespace.clone(), key), why)),
            );
        }
        Ok(comparison)
    }

    fn compare_keys(&mut self, pair: &Pair, keys: &[Bytes]) -> Result<Vec<(Bytes, String)>, Error> {
        let (is_import, mut differences) = (self.is_import(), Vec::new());
        for keys in keys.chunks(BATCH_KEYS) {
            differences.extend(Digests::read(&mut self.cluster, pair, keys)?.against(
                &mut self.redis,
                pair,
                is_import,
            )?);
        }
        Ok(differences)
    }

    fn compare_all(&mut self, pair: &Pair, count: &mut u64) -> Result<Vec<(Bytes, String)>, Error> {
        let (is_import, mut seen, mut batch, mut differences) =
            (self.is_import(), HashSet::new(), Digests::default(), Vec::new());
        let Copier { cluster, redis, status, .. } = self;
        if !is_import {
            cluster.check_current(pair)?;
        }
        cluster.read_all(pair, &mut |event| {
            if let Event::Record(record) = &event
                && seen.insert(xxh3_64(&record.key))
                && batch.0.len() >= BATCH_KEYS
            {
                status.lock().compared += batch.0.len() as u64;
                differences.extend(std::mem::take(&mut batch).against(redis, pair, is_import)?);
            }
            batch.add(event);
            Ok(())
        })?;
        differences.extend(batch.against(redis, pair, is_import)?);
        let mut others = Vec::new();
        redis.list(pair, &mut |key| others.extend(seen.insert(xxh3_64(&key)).then_some(key)))?;
        *count += seen.len() as u64;
        if differences.len() <= RECHECKED_KEYS {
            others.extend(differences.drain(..).map(|(key, _)| key));
        }
        Ok([differences, self.compare_keys(pair, &others)?].concat())
    }

    /// The target may have more libraries. Those of a Redis server belong to all its databases.
    fn compare_libraries(&mut self, pair: &Pair) -> Result<Vec<(Bytes, String)>, Error> {
        let (source, target, _) = self.sides();
        let wanted = source.libraries(pair)?;
        let found = if wanted.is_empty() { Vec::new() } else { target.libraries(pair)? };
        let first_line =
            |code: &Bytes| code.slice(..code.iter().position(|it| *it == b'\n').unwrap_or(0));
        let missing = wanted.iter().filter(|it| !found.contains(it));
        Ok(missing
            .map(|it| (first_line(it), "this library of functions differs".to_owned()))
            .collect())
    }
}

impl Comparison {
    pub(super) fn is_equal(&self) -> bool {
        self.differences.is_empty()
    }

    pub(super) fn merge(&mut self, other: Comparison) {
        self.differences.extend(other.differences);
    }

    /// Lists the differences on stdout, and gives the verdict on stderr.
    pub(super) fn report(&self, copier: &Copier) -> Result<ExitCode, Error> {
        copier.status.lock().finish();
        let mut out =
            Output::list(copier.migration.shared.output, &["NAMESPACE", "KEY", "DIFFERENCE"]);
        let listed = self.differences.iter().try_for_each(|((namespace, key), why)| {
            let mut json = Map::from_iter(
                [("namespace", namespace), ("difference", why)]
                    .map(|(name, it)| (name.to_owned(), it.as_str().into())),
            );
            text::insert(&mut json, "key", key);
            out.add(Item {
                json: Value::Object(json),
                raw: key.to_vec(),
                row: vec![namespace.clone(), text::cell(key), why.clone()],
            })
        });
        match listed
            .and_then(|()| if self.is_equal() && out.is_table() { Ok(()) } else { out.end() })
        {
            // A closed pipe must not turn the verdict into a success.
            Ok(()) | Err(Error::BrokenPipe) => {}
            Err(error) => return Err(error),
        }
        let (keys, differing) = (super::keys(self.keys), self.differences.len());
        if self.is_equal() {
            exit::note(&format!("flaredb: both sides are equal: {keys}"));
            return Ok(ExitCode::SUCCESS);
        }
        exit::note(&format!(
            "flaredb: the sides are not equal: {keys} compared, {differing} listed above. A copy with --delete updates the target, and warns of what it cannot keep"
        ));
        Ok(ExitCode::from(exit::ERROR))
    }
}
