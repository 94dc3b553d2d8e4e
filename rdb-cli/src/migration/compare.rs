//! Finds and reports the keys that differ. Writes nothing.
//!
//! Whichever is the source, the namespace is read in key order, and each key is looked up in Redis. Then the other keys of Redis are
//! listed. A key that seems to differ is read once more on both sides, because it may have expired or changed in between.

use super::changes::Keys;
use super::copier::{Copier, keys_in};
use super::digest::{Digests, ONLY_IN_TARGET};
use super::side::{Host, Pair, Side};
use super::spool::KeyList;
use super::table::{Id, Table};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use bytes::Bytes;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::process::ExitCode;

const BATCH_KEYS: usize = 2000;
/// Further differences wait in a temporary file.
const SORTED_KEYS: usize = 10_000;

type Differences = Vec<(Bytes, String)>;

/// Both sides, whichever is the source.
struct Sides<'a> {
    cluster: &'a mut dyn Side,
    redis: Lookup<'a>,
}

struct Lookup<'a> {
    side: &'a mut dyn Side,
    host: &'a dyn Host,
    is_source: bool,
}

impl Lookup<'_> {
    /// The differences between these values of the cluster and those that Redis has.
    fn compare(&mut self, pair: &Pair, ours: Digests) -> Result<Differences, Error> {
        let keys = Vec::from_iter(ours.0.keys().cloned());
        let (mut theirs, now_ms) =
            (Digests::of(|emit| self.side.read(pair, &keys, emit))?, self.host.now_ms());
        let differences =
            ours.0.into_iter().filter_map(|(key, ours)| match (ours, theirs.take(&key)) {
                (_, Err(why)) | (Err(why), _) => Some((key, why)),
                (Ok(ours), Ok(theirs)) if self.is_source => {
                    Some((key, theirs.difference(&ours, now_ms)?.to_owned()))
                }
                (Ok(ours), Ok(theirs)) => Some((key, ours.difference(&theirs, now_ms)?.to_owned())),
            });
        Ok(differences.collect())
    }
}

#[derive(Default)]
pub(super) struct Comparison {
    keys: u64,
    /// The first ones, by namespace and key.
    pub(super) differences: BTreeMap<(String, Bytes), String>,
    /// The others, by namespace.
    overflow: BTreeMap<String, KeyList>,
}

impl Copier {
    fn sides(&mut self) -> Sides<'_> {
        let (source, target, is_source) =
            (&mut *self.source, &mut *self.target.side, self.options.is_import);
        let (side, cluster) = if is_source { (source, target) } else { (target, source) };
        Sides { cluster, redis: Lookup { side, host: &*self.target.host, is_source } }
    }

    /// Compares all keys and the functions.
    pub(super) fn compare(&mut self) -> Result<Comparison, Error> {
        let mut comparison = Comparison::default();
        let counts =
            self.databases.iter().map(|it| self.source.count(it.pair.database, &it.pair.namespace));
        let counts: Vec<_> = counts.collect::<Result<_, _>>()?;
        self.status.lock().begin("compared ", counts.iter().copied().sum());
        for (at, count) in counts.into_iter().enumerate() {
            let pair = &self.databases[at].pair.for_reading();
            if let Some(why) = self.target.host.misplacement(pair).filter(|_| count != Some(0)) {
                comparison.add(pair, format!("SELECT {}", pair.database).into(), why);
            }
            for line in self.missing_libraries(pair)? {
                comparison.add(pair, line, "this library of functions differs".to_owned());
            }
            for page in self.suspects(pair, &mut comparison.keys)?.pages() {
                self.recheck(at, &page?.0, &mut comparison)?;
            }
        }
        Ok(comparison)
    }

    /// Adds the differences among some keys, and returns whether there are any.
    pub(super) fn compare_some(
        &mut self,
        keys: &Keys,
        comparison: &mut Comparison,
    ) -> Result<bool, Error> {
        let mut differs = false;
        for at in 0..self.databases.len() {
            for keys in keys_in(keys, &self.databases[at].pair).chunks(BATCH_KEYS) {
                differs |= self.recheck(at, keys, comparison)?;
            }
        }
        Ok(differs)
    }

    fn recheck(
        &mut self,
        at: usize,
        keys: &[Bytes],
        comparison: &mut Comparison,
    ) -> Result<bool, Error> {
        let pair = &self.databases[at].pair.for_reading();
        let mut differences = self.compare_keys(pair, keys)?;
        let ledger = &self.databases[at].ledger;
        differences.retain(|(key, why)| {
            !self.options.mode.merge || why != ONLY_IN_TARGET || ledger.is_copied(Id::of(key))
        });
        let differs = !differences.is_empty();
        differences.into_iter().for_each(|(key, why)| comparison.add(pair, key, why));
        Ok(differs)
    }

    pub(super) fn compare_keys(
        &mut self,
        pair: &Pair,
        keys: &[Bytes],
    ) -> Result<Differences, Error> {
        let Sides { cluster, mut redis } = self.sides();
        redis.compare(pair, Digests::of(|emit| cluster.read(pair, keys, emit))?)
    }

    /// The keys that seem to differ.
    fn suspects(&mut self, pair: &Pair, count: &mut u64) -> Result<KeyList, Error> {
        let (mut seen, mut batch, mut suspects) =
            (Table::default(), Digests::default(), KeyList::default());
        let (status, Sides { cluster, mut redis }) = (self.status.clone(), self.sides());
        let mut is_new = |key: &[u8]| {
            let is_new = seen.set(Id::of(key), Some(())).is_none();
            *count += u64::from(is_new);
            is_new
        };
        let mut check = |batch: Digests| {
            status.lock().compared += batch.0.keys().filter(|it| is_new(it)).count() as u64;
            redis
                .compare(pair, batch)
                .map(|it| it.iter().for_each(|(key, _)| suspects.push(key, &[])))
        };
        cluster.read_all(
            pair,
            &mut |event| match batch.add(event) && batch.0.len() >= BATCH_KEYS {
                true => check(std::mem::take(&mut batch)),
                false => Ok(()),
            },
        )?;
        check(batch)?;
        redis.side.list(pair, &mut |key, _| {
            if is_new(&key) {
                suspects.push(&key, &[])
            }
        })?;
        Ok(suspects)
    }
}

impl Comparison {
    pub(super) fn is_equal(&self) -> bool {
        self.differences.is_empty()
    }

    fn add(&mut self, Pair { namespace, .. }: &Pair, key: Bytes, why: String) {
        match self.differences.len() < SORTED_KEYS {
            true => drop(
                self.differences.insert((namespace.clone(), Bytes::copy_from_slice(&key)), why),
            ),
            false => self.overflow.entry(namespace.clone()).or_default().push(&key, why.as_bytes()),
        }
    }

    /// Lists the differences on stdout, and gives the verdict on stderr.
    pub(super) fn report(mut self, shared: &Shared) -> Result<ExitCode, Error> {
        let mut out = Output::list(shared.output, &["NAMESPACE", "KEY", "DIFFERENCE"]);
        let mut list = |namespace: &String, key: &Bytes, why: &String| {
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
        };
        let listed = self
            .differences
            .iter()
            .try_for_each(|((namespace, key), why)| list(namespace, key, why));
        let listed = listed.and_then(|()| {
            for (namespace, keys) in &mut self.overflow {
                for page in keys.pages() {
                    let (keys, reasons) = page?;
                    keys.iter().zip(reasons).try_for_each(|(key, why)| {
                        list(namespace, key, &String::from_utf8_lossy(&why).into())
                    })?;
                }
            }
            Ok(())
        });
        match listed
            .and_then(|()| if self.is_equal() && out.is_table() { Ok(()) } else { out.end() })
        {
            // A closed pipe must not turn the verdict into a success.
            Ok(()) | Err(Error::BrokenPipe) => {}
            Err(error) => return Err(error),
        }
        let (keys, differing) = (
            super::keys(self.keys),
            self.differences.len() as u64 + self.overflow.values().map(|it| it.count).sum::<u64>(),
        );
        if self.is_equal() {
            exit::note(&format!("flaredb: both sides are equal: {keys}"));
            return Ok(ExitCode::SUCCESS);
        }
        exit::note(&format!(
            "flaredb: the sides are not equal: {keys} compared, {differing} listed above. Unless the application has moved, a copy with --delete updates the target"
        ));
        Ok(ExitCode::from(exit::ERROR))
    }
}
