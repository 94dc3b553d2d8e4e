//! One connection of a round. It sends pipelines in pieces, and records the calls that may have taken effect.

use super::generator::{Generator, transaction};
use super::{Call, Op, facts};
use crate::client::{CALL_TIMEOUT, Environment};
use crate::client_network::Operation;
use crate::invariants::in_time;
use crate::resp::{Connection, rejection, words};
use crate::workload::jobs::api_error;
use futures::FutureExt;
use rand::RngExt;
use rdb_cases::frame::{encode, exact};
use rdb_cases::{Args, Command, Frame};
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::time::Duration;
use tokio::time::sleep;

const INCREMENT: &str = "HINCRBY hot n 1";
const WATCHED: &str = "a change of a watched key aborts EXEC";

pub(super) struct Session<'a> {
    env: &'a Environment,
    number: usize,
    store: StoreId,
    /// `None` once it has failed.
    connection: Option<Connection>,
    /// Whether the next pipeline trickles in, like the commands of many callers.
    is_shared: bool,
    pub(super) generator: Generator,
    pub(super) calls: Vec<Call>,
    pub(super) rejections: Vec<Error>,
}

impl Op {
    fn requests(&self) -> Vec<Args> {
        let (commands, bracket) = (self.commands.iter().map(|it| it.args.clone()), |name| {
            self.is_transaction.then(|| words(name))
        });
        bracket("MULTI").into_iter().chain(commands).chain(bracket("EXEC")).collect()
    }

    /// The parts that may take effect without the others. A sharded namespace deletes the keys of two groups separately.
    fn parts(self) -> Vec<Op> {
        let command = &self.commands[0];
        if self.is_transaction || !matches!(&command.args[0][..], b"DEL" | b"UNLINK") {
            return vec![self];
        }
        let part = |key: &bytes::Bytes| {
            let mut part = self.clone();
            part.commands[0].args = vec!["DEL".into(), key.to_vec()];
            part
        };
        self.keys.iter().map(part).collect()
    }
}

impl<'a> Session<'a> {
    pub(super) async fn open(
        env: &'a Environment,
        (number, store): (usize, StoreId),
        greeting: String,
        generator: Generator,
    ) -> Session<'a> {
        let open: Operation<_> = Box::new(|api| {
            async move { Connection::open(&api, &greeting).await.map_err(api_error) }.boxed()
        });
        let connection = env.net.call(store, CALL_TIMEOUT, open).await.ok();
        Session {
            env,
            number,
            store,
            connection,
            is_shared: false,
            generator,
            calls: Vec::new(),
            rejections: Vec::new(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.is_some()
    }

    /// Returns all replies, or none. With `hang_up_ms`, it closes the connection that long after sending.
    async fn exchange(&mut self, requests: &[Args], hang_up_ms: Option<u64>) -> Option<Vec<Frame>> {
        let (mut connection, bytes, count) =
            (self.connection.take()?, encode(requests), requests.len());
        let rng = &mut self.generator.rng;
        let first_bytes = rng.random_range(0..4 * bytes.len()).min(bytes.len());
        // The pause before each piece, in milliseconds.
        let pieces = match std::mem::take(&mut self.is_shared) {
            true => {
                Vec::from_iter(requests.chunks(1).map(|it| (rng.random_range(0..5), encode(it))))
            }
            false => vec![(0, bytes[..first_bytes].to_vec()), (1, bytes[first_bytes..].to_vec())],
        };
        let exchange = async move {
            for (pause_ms, piece) in pieces {
                if pause_ms > 0 {
                    sleep(Duration::from_millis(pause_ms)).await;
                }
                connection.send(&piece).await?;
            }
            let mut replies = Vec::new();
            if let Some(ms) = hang_up_ms {
                sleep(Duration::from_millis(ms)).await;
                return Ok(None);
            }
            for _ in 0..count {
                replies.push(connection.receive().await?);
            }
            Ok(Some((connection, replies)))
        };
        // Each command has its own timeout, and a blocked one waits until the outcome of its pop is known.
        let limit = Duration::from_millis(self.env.until_ms) + 7 * CALL_TIMEOUT * count as u32;
        let result = self
            .env
            .net
            .call(self.store, limit, Box::new(|_| exchange.map(|it| it.map_err(api_error)).boxed()))
            .await;
        if result.as_ref().is_err_and(|it| !it.disconnected && it.message.is_empty()) {
            self.env.findings.report(
                in_time::NAME,
                format!(
                    "store {} never answers {:.300}",
                    self.store,
                    encode(requests).escape_ascii().to_string()
                ),
            );
        }
        let (connection, replies) = result.ok()??;
        self.connection = Some(connection);
        Some(replies)
    }

    /// Sends a pipeline. An unknown outcome closes the connection.
    pub(super) async fn send(&mut self, ops: Vec<Op>, hang_up_ms: Option<u64>) {
        if !self.is_open() {
            return;
        }
        let (requests, began_ms) =
            (Vec::from_iter(ops.iter().map(Op::requests)), self.env.trace.now_ms());
        let mut all = self.exchange(&requests.concat(), hang_up_ms).await.into_iter().flatten();
        for (op, requests) in ops.into_iter().zip(requests) {
            let (reply, ended_ms) = (all.nth(requests.len() - 1), self.env.trace.now_ms());
            let error = reply.as_ref().and_then(rejection);
            let name = op.commands[0].args[0].escape_ascii();
            self.env.trace.record(format_args!(
                "redis {}: {name} at store {}: {:?}",
                self.generator.group,
                self.store,
                error.as_ref().map(|it| it.reason)
            ));
            let call = |op, replies| Call {
                op,
                connection: self.number,
                store: self.store,
                began_ms,
                ended_ms,
                replies,
            };
            match (reply, error) {
                (_, Some(error)) if !error.is_unknown() => self.rejections.push(error),
                (Some(Frame::Line(b'*' | b'_', _)), _) if op.is_transaction => {}
                (Some(Frame::List(_, replies)), _) if op.is_transaction => self
                    .calls
                    .extend(without_missing_code(op, replies).map(|(op, it)| call(op, Some(it)))),
                (Some(reply), None) => self.calls.push(call(op, Some(vec![reply]))),
                _ => {
                    self.calls.extend(
                        op.parts().into_iter().filter(|it| it.writes).map(|it| call(it, None)),
                    );
                    self.connection = None;
                }
            }
        }
    }

    fn some_ops(&mut self, most: usize) -> Vec<Op> {
        (0..self.generator.rng.random_range(1..=most)).flat_map(|_| self.generator.ops()).collect()
    }

    /// Sends a command, a pipeline or a transaction.
    pub(super) async fn step(&mut self) {
        let ops = match self.generator.rng.random_range(0..100) {
            0..25 if self.generator.is_contended => {
                vec![local_transaction(self.generator.parse(INCREMENT))]
            }
            25..45 if self.generator.is_contended => self.generator.parse(INCREMENT),
            0 => return self.replace_large_set().await,
            1..45 => self.some_ops(1),
            45..57 => self.some_ops(4),
            57..65 => {
                self.is_shared = true;
                [self.some_ops(3), self.some_ops(3), self.some_ops(3)].concat()
            }
            65..76 => vec![transaction(self.some_ops(3))],
            76..80 => vec![local_transaction(self.some_ops(2))],
            80..88 => return self.watch().await,
            88..90 => {
                let (ops, after_ms) = (self.some_ops(2), self.generator.rng.random_range(0..10));
                return self.send(ops, Some(after_ms)).await;
            }
            _ => [b"a", b"b"].map(|it| facts::read(&self.generator.key(it))).into(),
        };
        self.send(ops, None).await;
    }

    /// Sends a transaction that reads its keys before and after it writes them.
    pub(super) async fn observed_step(&mut self) {
        let op = transaction(self.some_ops(2));
        let reads = Vec::from_iter(op.keys.iter().map(facts::read));
        self.send(vec![transaction([reads.clone(), vec![op], reads].concat())], None).await;
    }

    /// Reads a new set while the rows of its predecessor await their sweep.
    async fn replace_large_set(&mut self) {
        let members = Vec::from_iter((0..600).map(|it: u32| it.to_string())).join(" ");
        for members in [&members[..], "new"] {
            let ops = self.generator.parse(&format!("DEL b; SADD b {members}"));
            self.send(vec![transaction(ops)], None).await;
        }
        let mut ops = self.generator.parse("SMISMEMBER b 0 599 99 new");
        ops.push(facts::read(&self.generator.key(b"b")));
        self.send(ops, None).await;
    }

    async fn watch(&mut self) {
        let (key, from) = (self.generator.key(b"a"), self.calls.len());
        if self.exchange(&[vec!["WATCH".into(), key.to_vec()]], None).await
            != Some(vec![Frame::text("OK")])
        {
            return;
        }
        self.send(vec![facts::read(&key)], None).await;
        let ops = [vec![facts::read(&key)], self.some_ops(2)].concat();
        self.send(vec![transaction(ops)], None).await;
        // A key that was missing may be created and deleted unnoticed.
        if let [before, after] =
            Vec::from_iter(self.calls[from..].iter().flat_map(|it| it.views_of(&key)))[..]
            && before != after
            && !facts::expires_soon(before)
            && !after.items().is_empty()
        {
            self.env.findings.report(WATCHED, super::describe(&self.calls[from..]));
        }
    }

    /// Whether `WAIT` confirms that this many other stores have the connection's writes.
    pub(super) async fn is_replicated(&mut self, others: usize) -> bool {
        let replies = self.exchange(&[words(&format!("WAIT {others} 2500"))], None).await;
        replies.is_some_and(|it| it[0].number() >= Some(others as i64))
    }

    /// Sends commands about the connection or the server, and lingers while other clients work.
    pub(super) async fn aside(mut self, flushes: bool) {
        let requests = if flushes {
            vec![words("FLUSHDB")]
        } else {
            [self.generator.aside(), self.generator.aside()].concat()
        };
        sleep(Duration::from_millis(self.generator.rng.random_range(0..80))).await;
        self.exchange(&requests, Some(100)).await;
    }
}

/// Drops the commands of a transaction whose script or function the store did not have.
fn without_missing_code(mut op: Op, replies: Vec<Frame>) -> Option<(Op, Vec<Frame>)> {
    assert_eq!(op.commands.len(), replies.len(), "EXEC has a reply for each command");
    let kept: Vec<Frame>;
    (op.commands, kept) =
        op.commands.into_iter().zip(replies).filter(|(_, it)| rejection(it).is_none()).unzip();
    (!kept.is_empty()).then_some((op, kept))
}

/// `READONLY` keeps a transaction on its own store, like one that is too large to travel.
fn local_transaction(ops: Vec<Op>) -> Op {
    let mut op = transaction(ops);
    op.commands.push(Command { args: words("READONLY"), normalize: exact });
    op
}
