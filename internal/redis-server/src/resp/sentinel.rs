//! The port for Redis Sentinel clients.
//!
//! Invariant: no command on this port reads or writes a key, or a channel of a namespace.

use super::Port;
use super::failure::{Failure, Outcome, err};
use super::session::Session;
use crate::topology::{Node, Topology};
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::commands::server::select_sections;
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand};
use rdb_runtime::error::Error;

/// A client needs a few subscriptions to short names, and may have no token.
const MAX_SUBSCRIPTION_BYTES: usize = 64 << 10;
const HELP: &[&str] = &[
    "GET-MASTER-ADDR-BY-NAME <name> | MASTER <name> | MASTERS",
    "    Show the announced primary, or with <name>-<zone> that of a zone.",
    "SENTINELS <name> | REPLICAS <name> | MYID",
    "    List the other stores, list no replicas, or show this store's id.",
    "CKQUORUM <name>",
    "    Check that the primary can be replaced.",
    "FAILOVER <name>",
    "    Announce another store.",
];

impl Session {
    pub(super) fn allows_anonymous(&self) -> bool {
        self.shared.kind == Port::Sentinel
            && self.shared.redis.store.settings().is_sentinel_anonymous
    }

    /// Checks that the caller has a valid token, or needs none.
    pub(super) fn check_login(&self) -> Result<(), Error> {
        if self.allows_anonymous() {
            Ok(())
        } else {
            self.shared.redis.access.connect(&self.context())
        }
    }

    /// Returns `None` for a command that runs as on the other ports.
    pub(super) async fn run_as_sentinel(&self, args: &[Bytes]) -> Outcome<Option<Reply>> {
        let name = word(&args[0]);
        match &*name {
            "subscribe" | "psubscribe"
                if self.buffered_bytes() + crate::channels::size_of_subscriptions(&args[1..])
                    > MAX_SUBSCRIPTION_BYTES =>
            {
                return err("too many subscriptions for a Sentinel connection");
            }
            "auth" | "client" | "hello" | "ping" | "quit" | "reset" | "subscribe"
            | "psubscribe" | "unsubscribe" | "punsubscribe" => return Ok(None),
            "info" | "role" | "sentinel" => {}
            _ => {
                return err(format_args!(
                    "unknown command {}: this is the Sentinel port, which serves no data",
                    quoted(&args[0])
                ));
            }
        }
        self.check_login()?;
        // What anyone may ask needs no rule.
        let command = rdb_redis::table::find(args)?;
        if !self.allows_anonymous()
            || rdb_redis::table::subcommand(command, args) == Some("failover")
        {
            self.check_rules(command, args)?;
        }
        self.check_subscriber_mode(&name)?;
        let topology = self.shared.redis.await_topology().await;
        Ok(Some(match &*name {
            "info" => self.sentinel_info(&topology, args),
            "role" => Reply::Array(vec![
                Reply::text("sentinel"),
                Reply::Array(
                    topology.names().filter(|it| topology.is_listed(it)).map(Reply::text).collect(),
                ),
            ]),
            _ => self.sentinel(&topology, args).await?,
        }))
    }

    fn sentinel_info(&self, topology: &Topology, args: &[Bytes]) -> Reply {
        let sentinels = topology.nodes_with(Port::Sentinel).count();
        let mut lines =
            format!("sentinel_masters:{}\nsentinel_tilt:0\n", topology.listed_masters().count());
        for (number, (name, node)) in topology.listed_masters().enumerate() {
            let (host, port) = node.address(Port::Data);
            lines += &format!(
                "master{number}:name={name},status=ok,address={host}:{port},slaves=0,sentinels={sentinels}\n"
            );
        }
        let mut sections = rdb_redis::storage::Server::info(&*self.shared);
        sections.retain(|(title, _)| *title == "Server");
        sections.push(("Sentinel", lines));
        select_sections(&sections, args)
    }

    async fn sentinel(&self, topology: &Topology, args: &[Bytes]) -> Outcome {
        let redis = &self.shared.redis;
        let unknown = |why: String| Failure::Command(format!("IDONTKNOW {why}"));
        let named = |name: &Bytes| match topology.master(name) {
            Some(node) => node.map_err(unknown),
            None => err("No such master with that name"),
        };
        // Valkey has both spellings.
        let subcommand =
            word(&args[1]).replace("primaries", "masters").replace("primary", "master");
        Ok(match (&*subcommand, &args[2..]) {
            ("get-master-addr-by-name", [name]) if topology.master(name).is_none() => {
                Reply::NilArray
            }
            ("get-master-addr-by-name", [name]) => {
                let (host, port) = named(name)?.address(Port::Data);
                Reply::Array(vec![Reply::text(host), Reply::text(port)])
            }
            // After an error, redis-py would not ask the next Sentinel.
            ("masters", []) => Reply::Array(
                topology
                    .listed_masters()
                    .map(|(name, it)| describe_primary(topology, &name, it))
                    .collect(),
            ),
            ("master", [name]) => {
                describe_primary(topology, &String::from_utf8_lossy(name), named(name)?)
            }
            // Every data port calls itself a master, and some clients reject such a replica.
            ("replicas" | "slaves", [name]) => named(name).map(|_| Reply::Array(Vec::new()))?,
            ("sentinels", [name]) => {
                named(name)?;
                let others =
                    topology.nodes_with(Port::Sentinel).filter(|it| it.store != redis.store_id);
                let flags = |node: &Node| {
                    if node.is_up { "sentinel" } else { "s_down,sentinel,disconnected" }
                };
                Reply::Array(
                    others
                        .map(|it| Reply::named(fields(&it.id(), it, Port::Sentinel, flags(it))))
                        .collect(),
                )
            }
            ("ckquorum", [_]) if topology.is_cut_off => {
                Reply::Error("NOQUORUM this store cannot reach a majority".to_owned())
            }
            ("ckquorum", [name]) => {
                named(name)?;
                let usable = topology.nodes_with(Port::Sentinel).filter(|it| it.is_up).count();
                Reply::Status(format!("OK {usable} usable Sentinels"))
            }
            ("failover", [name]) => {
                named(name)?;
                if *name != topology.name {
                    return err(
                        "the primary of a zone moves only by itself: stop its store to move it",
                    );
                }
                match redis.control.move_primary(&self.context()).await? {
                    true => Reply::ok(),
                    false => Reply::Error(
                        "NOGOODSLAVE no other store is as healthy and in as preferred a zone"
                            .to_owned(),
                    ),
                }
            }
            ("myid", []) => Reply::text(
                topology
                    .node(redis.store_id, Port::Sentinel)
                    .ok_or_else(|| unknown("this store is not announced yet".to_owned()))?
                    .id(),
            ),
            ("help", []) => help("SENTINEL", HELP),
            _ => unknown_subcommand(args)?,
        })
    }
}

/// The first fields of a description. Some clients read them by position.
fn fields(name: &str, node: &Node, port: Port, flags: &str) -> [(&'static str, Reply); 5] {
    let (host, port) = node.address(port);
    [
        ("name", Reply::text(name)),
        ("ip", Reply::text(host)),
        ("port", Reply::text(port)),
        ("runid", Reply::text(node.id())),
        ("flags", Reply::text(flags)),
    ]
}

fn describe_primary(topology: &Topology, name: &str, primary: &Node) -> Reply {
    let sentinels = topology.nodes_with(Port::Sentinel).count();
    Reply::named(fields(name, primary, Port::Data, "master").into_iter().chain([
        ("down-after-milliseconds", Reply::text(topology.down_after.as_millis())),
        ("role-reported", Reply::text("master")),
        ("config-epoch", Reply::text(topology.epoch)),
        ("num-slaves", Reply::text(0)),
        ("num-other-sentinels", Reply::text(sentinels.saturating_sub(1))),
        ("quorum", Reply::text(sentinels / 2 + 1)),
    ]))
}
