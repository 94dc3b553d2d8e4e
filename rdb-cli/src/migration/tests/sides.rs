//! The engine's view of the [`World`].

use super::world::{Key, TARGET, Value, World};
use crate::exit::Error;
use crate::migration::changes::Changes;
use crate::migration::side::{Continuity, Emit, Event, Eviction, Host, Pair, Side};
use crate::records::{Part, Record};
use bytes::Bytes;
use rdb_proto::collections::{Element, element};
use rdb_proto::migrations::Migration;
use rdb_types::collection::Kind;
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

pub(super) struct Memory {
    pub(super) world: Rc<RefCell<World>>,
    pub(super) at: usize,
}

impl Memory {
    fn is_cluster(&self, world: &World) -> bool {
        world.options.as_ref().unwrap().is_import == (self.at == TARGET)
    }

    fn call(&self) -> Result<RefMut<'_, World>, Error> {
        let mut world = self.world.borrow_mut();
        world.call(self.at).map(|()| world)
    }

    /// A failure can come before the write or after it.
    fn store(&self, key: Key, value: impl FnOnce(Option<&Value>) -> Value) -> Result<(), Error> {
        let mut world = self.call()?;
        if !world.servers[self.at].is_touched {
            let value = value(world.servers[self.at].data.get(&key));
            world.write(self.at, key, value);
        }
        world.call(self.at)
    }

    fn scan(
        &mut self,
        pair: &Pair,
        mut visit: impl FnMut(&mut Memory, Bytes, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (all, flushes) =
            self.call().map(|it| (it.live(self.at), it.servers[self.at].flushes))?;
        for (key, value) in all.into_iter().filter(|(key, _)| key.0 == pair.database) {
            if self.world.borrow().get(self.at, &key).is_some() {
                visit(self, key.1, value.written_ms)?;
            }
        }
        (self.call()?.servers[self.at].flushes == flushes)
            .then_some(())
            .ok_or(Error::Io("flushed".to_owned()))
    }
}

impl Side for Memory {
    fn refresh(&mut self) -> Result<Continuity, Error> {
        let server = &mut self.world.borrow_mut().servers[self.at];
        (server.watched, server.is_touched) = Default::default();
        Ok(std::mem::take(&mut server.continuity))
    }

    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        Ok(self.call()?.live(self.at).into_keys().map(|it| (it.0, 1)).collect())
    }

    /// As wrong as a proxy's `DBSIZE`.
    fn count(&mut self, _: u32, _: &str) -> Result<Option<u64>, Error> {
        self.call().map(|_| Some(0))
    }

    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes, u64)) -> Result<(), Error> {
        let has_times = self.is_cluster(&*self.call()?);
        self.scan(pair, |_, key, at_ms| {
            visit(key, if has_times { at_ms } else { 0 });
            Ok(())
        })
    }

    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error> {
        self.scan(pair, |side, key, _| side.read(pair, &[key], emit))
    }

    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        for key in BTreeSet::from_iter(keys.iter().map(|it| (pair.database, it.clone()))) {
            let found = self.call()?.get(self.at, &key).cloned();
            let Some(Value { items, is_list, expires_at_ms, .. }) = found else {
                emit(Event::Gone(key.1))?;
                continue;
            };
            self.world.borrow_mut().offered.extend((self.at != TARGET).then(|| key.clone()));
            for (item, number) in items.iter().zip(1..) {
                let elements = vec![Element { kind: Some(element::Kind::Item(item.clone())) }];
                let part = is_list.then_some(Part {
                    kind: Kind::List,
                    number,
                    more: number < items.len() as u64,
                    elements,
                });
                emit(Event::Record(Record {
                    key: key.1.clone(),
                    value: item.clone(),
                    expires_at_ms,
                    part,
                    has_lease: false,
                    has_lifetimes: false,
                }))?;
            }
        }
        Ok(())
    }

    fn watch(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        self.call()?.servers[self.at]
            .watched
            .extend(keys.iter().map(|it| (pair.database, it.clone())));
        self.read(pair, keys, emit)
    }

    fn watch_missing(&mut self, pair: &Pair, keys: &[Bytes]) -> bool {
        let mut world = self.world.borrow_mut();
        let is_cluster = self.is_cluster(&world);
        for key in keys.iter().filter(|_| is_cluster).map(|it| (pair.database, it.clone())) {
            let exists = world.get(self.at, &key).is_some();
            world.servers[self.at].is_touched |= exists;
            world.servers[self.at].watched.insert(key);
        }
        is_cluster
    }

    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        self.store((pair.database, record.key.clone()), |old| {
            let mut items = old
                .filter(|_| record.is_continuation())
                .map(|it| it.items.clone())
                .unwrap_or_default();
            items.push(match record.elements() {
                [Element { kind: Some(element::Kind::Item(item)) }] => item.clone(),
                _ => record.value.clone(),
            });
            Value {
                items,
                is_list: record.part.is_some(),
                expires_at_ms: record.expires_at_ms,
                ..Value::default()
            }
        })
    }

    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error> {
        self.store((pair.database, key), |_| Value::default())
    }

    fn flush(&mut self, _: &Pair) -> Result<bool, Error> {
        let mut world = self.call()?;
        world.servers[self.at].watched.clear();
        let is_touched = std::mem::take(&mut world.servers[self.at].is_touched);
        world.races += u64::from(is_touched);
        Ok(!is_touched)
    }

    fn eviction(&mut self, _: &Pair) -> Result<Eviction, Error> {
        self.call().map(|_| Eviction::Never)
    }

    fn libraries(&mut self, _: &Pair) -> Result<Vec<Bytes>, Error> {
        self.call().map(|_| Vec::new())
    }

    fn load_libraries(&mut self, _: &Pair, _: &[Bytes], _: &[String]) -> Result<(), Error> {
        self.call().map(drop)
    }

    /// In some seeds, the target reports nothing.
    fn follow(&mut self, _: &Pair, changes: &Changes) -> Result<(), Error> {
        let mut world = self.call()?;
        if world.servers[self.at].feed.is_none() && (self.at != TARGET || world.seed % 4 < 2) {
            world.deliver(self.at);
            world.servers[self.at].feed = Some(changes.clone());
        }
        Ok(())
    }

    fn catch_up(&mut self) {
        self.world.borrow_mut().deliver(self.at);
    }

    fn await_writes(&mut self, _: &[Pair]) -> Result<(), Error> {
        self.call().map(|mut it| it.replicate(usize::MAX))
    }
}

impl Host for Memory {
    fn now_ms(&self) -> u64 {
        self.world.borrow().now_ms
    }

    fn sleep(&self, time: Duration) {
        self.world.borrow_mut().now_ms += time.as_millis() as u64;
        (0..10).for_each(|_| drop(self.call()));
    }

    fn namespace_of(&self, database: u32) -> Result<String, Error> {
        Ok(format!("db{database}"))
    }

    fn open(
        &mut self,
        database: u32,
        _: [Option<u64>; 2],
    ) -> Result<(Pair, Vec<Migration>), Error> {
        let pair =
            Pair { database, namespace: self.namespace_of(database)?, limits: Default::default() };
        Ok((pair, self.call()?.records.clone()))
    }

    fn check_lease(&self) -> Result<(), Error> {
        self.call().map(drop)
    }

    fn is_flushed(&self, pair: &Pair) -> Result<bool, Error> {
        self.call().map(|it| !self.is_cluster(&it) && it.flushed.contains(&pair.database))
    }

    fn misplacement(&self, _: &Pair) -> Option<String> {
        None
    }
}
