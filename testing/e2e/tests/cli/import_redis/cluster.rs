//! Compares shards of slots with a Valkey Cluster of three nodes, and moves applications from one to the other.

use super::following::Follower;
use super::{Valkey, until};
use crate::cli::collections::run_all;
use crate::placement::slots::Stores;
use crate::redis_clients::discovery::{Report, all_progress};
use crate::redis_clients::workload::Workload;
use crate::redis_clients::{NODE, PYTHON};
use bytes::Bytes;
use futures::future::join_all;
use rdb_cases::{Args, Connection, Frame, Plan, Target};
use rdb_e2e::cluster::SLOW_ELECTIONS;
use rdb_e2e::tool::{TIMEOUT, Tool};
use rdb_e2e::wait::eventually;
use rdb_redis::table;
use rdb_testkit::ports::Port;
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::ensure;
use std::net::SocketAddr;

async fn valkey_cluster() -> Option<Vec<Valkey>> {
    let mut nodes: Vec<Valkey> = Vec::new();
    for slots in ["0 5460", "5461 10922", "10923 16383"] {
        let mut node = Valkey::start(&[
            ("--cluster-enabled", "yes"),
            ("--cluster-announce-ip", "127.0.0.1"),
            ("--hz", "500"),
        ])
        .await?;
        run_all(&mut node.redis, &[&format!("CLUSTER ADDSLOTSRANGE {slots}")]).await;
        for other in &nodes {
            run_all(
                &mut node.redis,
                &[&format!(
                    "CLUSTER MEET {} {}",
                    other.host_and_port(),
                    other.node.http_addr().port()
                )],
            )
            .await;
        }
        nodes.push(node);
    }
    for node in &mut nodes {
        until(&mut node.redis, "CLUSTER INFO", "cluster_state:ok").await;
    }
    Some(nodes)
}

fn words(text: &str) -> Args {
    text.split(' ').map(|it| it.as_bytes().to_vec()).collect()
}

/// A Cluster client that puts the keys of each sequence into a random slot, with the tag in different places.
struct Tagging {
    connection: Connection,
    rng: Rng,
    tag: String,
}

impl Tagging {
    fn new(seed: SocketAddr) -> Tagging {
        Tagging { connection: Connection::open(seed), rng: Rng::new(1), tag: String::new() }
    }

    /// Returns the reply to the first command that is not redirected.
    fn follow(&mut self, command: &Args) -> Frame {
        loop {
            let reply = self.connection.send(&[command]).remove(0);
            let Some(to) = reply.error().and_then(|it| it.strip_prefix("MOVED ")) else {
                return reply;
            };
            self.connection = Connection::open(to.split_once(' ').unwrap().1.parse().unwrap());
        }
    }

    fn key(&self, name: &[u8]) -> Vec<u8> {
        let tag = format!("{{{}}}", self.tag).into_bytes();
        match name {
            _ if name.windows(self.tag.len()).any(|it| it == self.tag.as_bytes()) => name.to_vec(),
            b"a" => self.tag.clone().into_bytes(),
            // The patterns of SORT find these.
            [b'w' | b'h', ..] => [&tag, name].concat(),
            _ => [name, b":", &tag, b"}"].concat(),
        }
    }

    /// A command that may use other slots becomes a `PING`, unless it is alone.
    fn rewrite(&self, args: &Args, is_alone: bool) -> Args {
        if args.get(1).is_some_and(|it| it.starts_with(b"return redis.pcall(unpack"))
            && args[2] == b"0"
            && args.len() > 3
        {
            let start = vec![
                args[0].clone(),
                b"return redis.pcall(unpack(ARGV))".to_vec(),
                b"1".to_vec(),
                self.key(b"a"),
            ];
            return [start, self.rewrite(&args[3..].to_vec(), false)].concat();
        }
        let given = Vec::from_iter(args.iter().map(|it| Bytes::copy_from_slice(it)));
        let Ok(command) = table::find(&given) else { return args.clone() };
        let covers_node =
            matches!(command.name, "keys" | "scan" | "dbsize" | "flushdb" | "randomkey");
        let is_unrelated = matches!(command.name, "script" | "publish" | "spublish" | "pubsub");
        if command.is_script()
            || is_unrelated
            || (covers_node && !is_alone)
            || args.iter().any(|it| it == b"DB")
        {
            return words("PING");
        }
        let keys = command.keys_of(&given);
        // Valkey routes by such a number of keys, before it rejects it.
        if keys.is_empty() && args.iter().any(|it| it == b"1.0") {
            return words("PING");
        }
        let rewrite = |at: usize| match &given[at] {
            arg if keys.iter().any(|it| it.as_ptr() == arg.as_ptr())
                || (at > 0 && args[at - 1] == b"STORE") =>
            {
                self.key(arg)
            }
            arg if command.name.starts_with("sort")
                && at > 1
                && matches!(&*args[at - 1], b"BY" | b"GET")
                && arg != "#" =>
            {
                [format!("{{{}}}", self.tag).as_bytes(), arg].concat()
            }
            arg => arg.to_vec(),
        };
        (0..args.len()).map(rewrite).collect()
    }
}

impl Target for Tagging {
    fn send(&mut self, commands: &[&Args]) -> Vec<Frame> {
        if commands.first().is_some_and(|it| it[0] == b"HELLO") {
            self.connection.send(&[&words("FLUSHDB")]);
            self.tag = format!("tag{}", self.rng.draw() % 1_000_000);
            self.follow(&words(&format!("EXISTS {}", self.tag)));
            return self.connection.send(commands);
        }
        let is_alone = commands.iter().all(|it| it[0] != b"MULTI");
        let commands = Vec::from_iter(commands.iter().map(|it| self.rewrite(it, is_alone)));
        self.connection.send(&Vec::from_iter(&commands))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_match_those_of_a_valkey_cluster() {
    let Some(valkey) = valkey_cluster().await else { return };
    let stores = Stores::start(3, &SLOW_ELECTIONS, "--slot-shards 7").await;
    tokio::task::block_in_place(|| {
        let [mut ours, mut theirs] =
            [stores.nodes[0].addr(), valkey[0].node.addr()].map(Tagging::new);
        rdb_cases::compare(
            &mut ours,
            &mut theirs,
            Plan { sequences: 42, has_session: true, is_eventual: false },
        );

        // Pairs of keys with misplaced braces, of which about a third share a slot.
        let (mut rng, mut crossing) = (Rng::new(2), 0);
        for _ in 0..600 {
            let mut pick = |all: &[&'static str]| all[rng.draw() as usize % all.len()];
            let [one, other] = [(); 2].map(|()| {
                [
                    pick(&["", "x", "}", "{}", "x", ""]),
                    pick(&["{a}", "{a}", "a", "{b}"]),
                    pick(&["", "}", "{b}"]),
                ]
                .concat()
            });
            let command = match pick(&["MSET", "SUNION", "EVAL", "CLUSTER"]) {
                "MSET" => format!("MSET {one} 1 {other} 2"),
                "SUNION" => format!("SUNION {one} {other}"),
                "EVAL" => format!("EVAL return(redis.call('del',KEYS[2])) 2 {one} {other}"),
                _ => format!("CLUSTER KEYSLOT {one}"),
            };
            let [ours, theirs] = [&mut ours, &mut theirs]
                .map(|it| rdb_cases::frame::error_code(it.follow(&words(&command))));
            assert_eq!(ours, theirs, "{command}");
            crossing += u32::from(ours.error() == Some("CROSSSLOT"));
        }
        assert!((100..400).contains(&crossing), "{crossing}");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_move_in_from_a_valkey_cluster_grow_to_six_stores_and_lose_one() {
    let (Some(python), Some(node), Some(valkey)) =
        (Tool::find(PYTHON), Tool::find(NODE), valkey_cluster().await)
    else {
        return;
    };
    let mut stores =
        Stores::start(3, &["--return-after", "1s"], "--slot-shards 6 --replicas 3").await;
    let dir = stores.cluster.dir().display().to_string();
    let start = |ports: Vec<u16>, phase: &str| {
        let args = [
            Vec::from_iter(ports.iter().map(u16::to_string)).join(","),
            dir.clone(),
            phase.to_owned(),
        ];
        [(&python, "slots.py"), (&node, "slots.js")]
            .map(|(tool, file)| Workload::<Report>::start(tool, file, &args))
    };
    let mut applications = start(valkey.iter().map(|it| it.node.addr().port()).collect(), "before");
    all_progress(&mut applications, "on Valkey", None).await;
    let follower = Follower::start(
        &stores.cluster.endpoints().join(","),
        &["import", &valkey[0].url(), "-n", "app"],
    )
    .await;
    all_progress(&mut applications, "during the import", None).await;
    join_all(applications.map(Workload::stop)).await;
    follower.finish(0).await;
    drop(valkey);

    let mut applications = start(stores.nodes.iter().map(|it| it.addr().port()).collect(), "after");
    all_progress(&mut applications, "on three stores", None).await;
    stores.admin.set_placement_paused(false).await.unwrap();
    for zone in ["a", "b", "c"] {
        let port = Port::take().unwrap();
        let args =
            ["--zone", zone, "--resp-db", "0=app", "--resp-cluster-addr", &port.addr().to_string()];
        let store = stores.cluster.join(0, &args).unwrap();
        stores.cluster.wait_ready(store).await;
        stores.nodes.push(port);
    }
    let new_owner = eventually(
        2 * TIMEOUT,
        "every store has a replica, and a new one owns a shard",
        async || {
            let shards = stores.shards().await;
            ensure(
                (1..=6).all(|id| shards.iter().any(|it| it.voters.contains(&id))),
                format!("{shards:?}"),
            )?;
            stores.owners().await.into_iter().find(|it| *it >= 3).ok_or_else(String::new)
        },
    )
    .await;
    all_progress(&mut applications, "on six stores", None).await;
    stores.cluster.kill(new_owner);
    stores.owners().await;
    all_progress(&mut applications, "without an owner", None).await;
    join_all(applications.map(Workload::stop)).await;
}
