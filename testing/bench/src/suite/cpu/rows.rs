//! The Redis workloads of the cpu section, with their data and their floors.
//!
//! Values are random, so that no engine gains from compression. The numbers of keys are those for the default `--keys`, and scale with it.

use crate::valkey::{self, Connection, SYNCED_KVROCKS, SYNCED_VALKEY};
use bytes::Bytes;
use rand::RngExt;
use rdb_load::{Caller, Measurement};
use rdb_testkit::Error;
use redis::{Cmd, ErrorKind, Pipeline, RedisError, cmd};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(in crate::suite) const VALUE_BYTES: usize = 100;
const LARGE_BYTES: usize = 64 << 10;
/// The elements of a sorted set or a list.
const ELEMENTS: u64 = 1000;

/// Adds a job to a queue, in 6 calls.
const ENQUEUE: &str = "
    local id = redis.call('INCR', KEYS[1] .. 'id')
    if redis.call('EXISTS', KEYS[1] .. id) == 1 then return 0 end
    redis.call('HSET', KEYS[1] .. id, 'data', ARGV[1], 'attempts', 0)
    local list = redis.call('HEXISTS', KEYS[1] .. 'meta', 'paused') == 1 and 'paused' or 'wait'
    redis.call('LPUSH', KEYS[1] .. list, id)
    redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 1000, '*', 'added', id)
    return id";
/// Takes a job and completes it, in 10 calls.
const COMPLETE: &str = "
    local id = redis.call('RPOPLPUSH', KEYS[1] .. 'wait', KEYS[1] .. 'active')
    if not id then return 0 end
    local job = KEYS[1] .. id
    redis.call('SET', job .. ':lock', 1, 'PX', 30000)
    redis.call('HINCRBY', job, 'attempts', 1)
    local data = redis.call('HGET', job, 'data')
    redis.call('LREM', KEYS[1] .. 'active', -1, id)
    redis.call('ZADD', KEYS[1] .. 'completed', id, id)
    redis.call('ZREMRANGEBYRANK', KEYS[1] .. 'completed', 0, -101)
    redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 1000, '*', 'completed', id)
    redis.call('DEL', job .. ':lock')
    redis.call('DEL', job)
    return data";

/// A number of connections, each of which sends a pipeline and waits for its replies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) connections: usize,
    depth: usize,
}

pub(super) const ONE: Shape = Shape { connections: 1, depth: 1 };
pub(super) const MANY: Shape = Shape { connections: 50, depth: 1 };
const PIPELINED: Shape = Shape { connections: 50, depth: 16 };
const FLOODS: [Shape; 3] = [
    Shape { connections: 4, depth: 500 },
    Shape { connections: 400, depth: 500 },
    Shape { connections: 900, depth: 500 },
];

impl Shape {
    /// Counts commands instead of pipelines. The latencies remain those of a pipeline.
    pub(super) fn per_command(self, of_pipelines: Measurement) -> Measurement {
        Measurement {
            operations: of_pipelines.operations * self.depth as u64,
            per_second: of_pipelines.per_second * self.depth as f64,
            ..of_pipelines
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.connections, self.depth)
    }
}

/// The data of a workload: `--keys` times the first number, divided by the second, is the number of commands that write it.
type Data = (u64, u64, fn(Draw) -> Cmd);

/// What a command is made from.
#[derive(Clone, Copy)]
struct Draw {
    /// Chooses the key and the element. It is below the number of commands that write the data.
    number: u64,
    /// Counts the commands of a connection, for those that take turns.
    turn: u64,
}

/// A workload.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) shapes: &'static [Shape],
    /// Whether an eventual namespace can run it.
    pub(super) merges: bool,
    pub(super) runs_on_kvrocks: bool,
    /// The floor at [`MANY`], over a baseline.
    pub(super) most_of_baseline: f64,
    /// The shape whose CPU time the others should stay near.
    pub(super) level_with: Option<Shape>,
    data: Data,
    command: fn(Draw) -> Cmd,
    /// For one store and for three: [`ONE`] and [`MANY`] over Valkey, then [`MANY`] and [`PIPELINED`] over Kvrocks. 0 is none.
    most: [[f64; 4]; 2],
}

const STRINGS: Data = (1, 1, set);
const HASHES: Data = (1, 1, hset);
const LARGE: Data = (1, 100, set_large);
const NO_FLOORS: [f64; 4] = [0.0; 4];
const PLAIN: Row = Row {
    name: "",
    shapes: &[ONE, MANY, PIPELINED],
    merges: true,
    runs_on_kvrocks: true,
    most_of_baseline: 1.0,
    level_with: None,
    data: STRINGS,
    command: set,
    most: [NO_FLOORS; 2],
};
const EXTRA: Row = Row { shapes: &[MANY], ..PLAIN };

pub(super) static ROWS: &[Row] = &[
    Row {
        name: "GET",
        command: |it| with("GET", format!("string:{}", it.number), None),
        most: [[1.6, 2.0, 0.97, 0.5], NO_FLOORS],
        most_of_baseline: 0.75,
        ..PLAIN
    },
    Row {
        name: "SET",
        most: [[3.2, 3.2, 0.56, 0.14], [10.0, 6.8, 1.2, 0.33]],
        most_of_baseline: 0.8,
        ..PLAIN
    },
    Row {
        name: "HSET",
        data: HASHES,
        command: hset,
        most: [[3.7, 4.7, 0.69, 0.35], [12.0, 7.6, 1.1, 0.61]],
        most_of_baseline: 0.8,
        ..PLAIN
    },
    Row {
        name: "ZADD",
        data: (1, 1, zadd),
        command: zadd,
        most: [[3.9, 3.8, 0.62, 0.53], NO_FLOORS],
        ..PLAIN
    },
    Row {
        name: "LPUSH, LPOP",
        merges: false,
        data: (1, 1, lpush),
        command: |it| match it.turn % 2 {
            0 => lpush(it),
            _ => with("LPOP", format!("list:{}", it.number / ELEMENTS), None),
        },
        most: [[3.5, 3.5, 0.6, 0.2], NO_FLOORS],
        ..PLAIN
    },
    Row {
        name: "XADD",
        merges: false,
        data: (1, ELEMENTS, xadd),
        command: xadd,
        most: [[3.1, 3.6, 0.52, 0.25], NO_FLOORS],
        ..PLAIN
    },
    Row {
        name: "script",
        shapes: &[ONE, MANY],
        merges: false,
        runs_on_kvrocks: false,
        data: (1, ELEMENTS, |_| script(ENQUEUE)),
        command: |it| script(if it.turn % 2 == 0 { ENQUEUE } else { COMPLETE }),
        most: [[4.0, 3.8, 0.0, 0.0], [0.0, 7.6, 0.0, 0.0]],
        ..PLAIN
    },
    Row { name: "SET EX", command: |it| set(it).arg("EX").arg(600).take(), ..EXTRA },
    Row {
        name: "INCR of one key",
        data: (0, 1, set),
        command: |_| with("INCR", "counter".into(), None),
        ..EXTRA
    },
    Row {
        name: "HGETALL",
        data: HASHES,
        command: |it| with("HGETALL", format!("hash:{}", it.number / 10), None),
        ..EXTRA
    },
    Row { name: "MSET of 100", command: mset, ..EXTRA },
    Row { name: "large SET", data: LARGE, command: set_large, ..EXTRA },
    Row {
        name: "large GET",
        data: LARGE,
        command: |it| with("GET", format!("large:{}", it.number), None),
        ..EXTRA
    },
    Row {
        name: "tiny SET",
        shapes: &FLOODS,
        level_with: Some(FLOODS[0]),
        data: (1, 1, set_tiny),
        command: set_tiny,
        ..PLAIN
    },
];

fn value(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    rand::rng().fill(&mut value[..]);
    value
}

/// A command with a key, and with a value of this size.
fn with(name: &str, key: String, value_bytes: Option<usize>) -> Cmd {
    cmd(name).arg(key).arg(value_bytes.map(value)).take()
}

fn set(it: Draw) -> Cmd {
    with("SET", format!("string:{}", it.number), Some(VALUE_BYTES))
}

fn set_tiny(it: Draw) -> Cmd {
    with("SET", format!("t:{}", it.number), Some(3))
}

fn set_large(it: Draw) -> Cmd {
    with("SET", format!("large:{}", it.number), Some(LARGE_BYTES))
}

fn mset(it: Draw) -> Cmd {
    let pair = |at| (format!("string:{}", it.number - it.number % 100 + at), value(VALUE_BYTES));
    cmd("MSET").arg(Vec::from_iter((0..100).map(pair))).take()
}

fn hset(it: Draw) -> Cmd {
    with("HSET", format!("hash:{}", it.number / 10), None)
        .arg(it.number % 10)
        .arg(value(VALUE_BYTES))
        .take()
}

fn zadd(it: Draw) -> Cmd {
    let mut command = with("ZADD", format!("sorted:{}", it.number / ELEMENTS), None);
    command.arg(rand::random::<u32>()).arg(format!("member:{}", it.number % ELEMENTS)).take()
}

fn lpush(it: Draw) -> Cmd {
    with("LPUSH", format!("list:{}", it.number / ELEMENTS), Some(VALUE_BYTES))
}

fn xadd(it: Draw) -> Cmd {
    with("XADD", format!("stream:{}", it.number), None)
        .arg("*")
        .arg("f")
        .arg(value(VALUE_BYTES))
        .take()
}

fn script(code: &str) -> Cmd {
    cmd("EVAL").arg(code).arg(1).arg("{queue}").arg(value(VALUE_BYTES)).take()
}

impl Row {
    fn numbers(&self, keys: u64) -> u64 {
        (keys * self.data.0 / self.data.1).max(1)
    }

    /// Writes the data.
    pub(super) async fn fill(
        &self,
        (addr, database): (SocketAddr, u32),
        keys: u64,
    ) -> Result<(), Error> {
        let (connection, count) =
            (valkey::callers(addr, database, 1).await?.remove(0), self.numbers(keys));
        for first in (0..count).step_by(100) {
            let commands =
                (first..count.min(first + 100)).map(|number| self.data.2(Draw { number, turn: 0 }));
            let sent = connection.send(&pipeline(commands)).await;
            sent.map_err(|error| {
                Error::because(format!("cannot write the data of {}", self.name), error)
            })?;
        }
        Ok(())
    }

    pub(super) async fn callers(
        &'static self,
        (addr, database): (SocketAddr, u32),
        keys: u64,
        shape: Shape,
    ) -> Result<Vec<Pipelines>, Error> {
        let connections = valkey::callers(addr, database, shape.connections).await?;
        let (numbers, depth) = (self.numbers(keys), shape.depth);
        let caller =
            |connection| Pipelines { connection, row: self, numbers, depth, turns: 0.into() };
        Ok(connections.into_iter().map(caller).collect())
    }

    /// The peers that it is compared with, and the most CPU time over each.
    pub(super) fn floors(
        &self,
        stores: usize,
        shape: Shape,
    ) -> impl Iterator<Item = (&'static str, f64)> {
        let (valkey, kvrocks) = (SYNCED_VALKEY.name, SYNCED_KVROCKS.name);
        let columns = [(ONE, valkey), (MANY, valkey), (MANY, kvrocks), (PIPELINED, kvrocks)];
        let all = columns.into_iter().zip(self.most[usize::from(stores > 1)]);
        all.filter(move |((of, _), most)| *of == shape && *most > 0.0)
            .map(|((_, peer), most)| (peer, most))
    }
}

fn pipeline(commands: impl Iterator<Item = Cmd>) -> Pipeline {
    commands.fold(Pipeline::new(), |mut pipeline, command| {
        pipeline.add_command(command);
        pipeline
    })
}

/// A connection whose every "put" is a pipeline of a workload's commands. It fails if any of them does.
pub(super) struct Pipelines {
    connection: Connection,
    row: &'static Row,
    numbers: u64,
    depth: usize,
    turns: AtomicU64,
}

impl Caller for Pipelines {
    type Error = RedisError;

    async fn put(&self, _: Bytes, _: Bytes) -> Result<(), RedisError> {
        let draw = |_| Draw {
            number: rand::random_range(0..self.numbers),
            turn: self.turns.fetch_add(1, Relaxed),
        };
        let commands = pipeline((0..self.depth).map(draw).map(self.row.command));
        self.connection.send(&commands).await
    }

    async fn get(&self, _: Bytes) -> Result<bool, RedisError> {
        Err((ErrorKind::Client, "a workload has only its own commands").into())
    }

    async fn scan(&self, key: Bytes, _: Bytes) -> Result<bool, RedisError> {
        self.get(key).await
    }
}
