//! The prompt of `flaredb demo --keep`. It reads a terminal or a pipe, and quits at end of input.

use super::cluster::Cluster;
use super::failed;
use super::load::NAMESPACE;
use super::screen::spent;
use crate::cmd::status;
use crate::exit::Error;
use crate::output;
use crate::text;
use rdb_client::{Client, PutOptions, ReadOptions};
use rdb_types::{Mode, StoreId};
use rdb_workload::switch;
use std::io::{self, BufRead, IsTerminal, Write};
use std::time::Instant;
use tokio::sync::mpsc;

const HELP: &str = "\
put KEY VALUE      write (a value may have spaces)
get KEY [N]        read; with N, a stale read from store N that shows its age
kill N             stop store N abruptly
restart N          restart store N with its data
partition N        isolate store N from the others
heal               remove all partitions
status             stores, regions, namespaces
switch NAME MODE   make a namespace strong or eventual, as in: switch cart strong
quit               stop the stores and exit";

/// A parsed command line.
#[derive(Debug, PartialEq, Eq)]
enum Command<'a> {
    Put(&'a str, &'a str),
    Get(&'a str, Option<StoreId>),
    Kill(StoreId),
    Restart(StoreId),
    Partition(StoreId),
    Heal,
    Status,
    Switch(&'a str, Mode),
    Help,
    Quit,
    Nothing,
}

/// Reads and executes commands until `quit`.
pub(super) async fn run(cluster: &mut Cluster) -> Result<(), Error> {
    let client = cluster.client()?;
    let endpoints: Vec<String> =
        cluster.ids().into_iter().map(|store| cluster.addr(store)).collect();
    output::line(&format!(
        "The cluster stays up, with stores {}. Type help, or use another terminal:\n  flaredb --endpoints {} -n {NAMESPACE} status\n",
        listed(&cluster.ids()),
        endpoints.join(",")
    ))?;
    output::line("Watch it in the web console:")?;
    for (store, url) in cluster.consoles() {
        output::line(&format!("  {url}  (store {store})"))?;
    }
    output::line("")?;
    let mut lines = lines();
    loop {
        if io::stdin().is_terminal() {
            let mut out = io::stdout().lock();
            let _ = out.write_all(b"flaredb> ").and_then(|()| out.flush());
        }
        let Some(line) = lines.recv().await else {
            return Ok(());
        };
        let answer = match parse(&line, &cluster.ids()) {
            Err(why) => why,
            Ok(Command::Quit) => return Ok(()),
            Ok(Command::Nothing) => continue,
            Ok(command) => {
                execute(command, cluster, &client).await.unwrap_or_else(|error| error.to_string())
            }
        };
        output::line(&answer)?;
    }
}

async fn execute(
    command: Command<'_>,
    cluster: &mut Cluster,
    client: &Client,
) -> Result<String, Error> {
    let began = Instant::now();
    Ok(match command {
        Command::Put(key, value) => {
            let answer = client
                .put(NAMESPACE, key.to_owned(), value.to_owned(), PutOptions::default())
                .await?;
            format!(
                "version {}, acknowledged by a quorum after {}",
                answer.version,
                spent(began.elapsed())
            )
        }
        Command::Get(key, store) => {
            let answer = match store {
                None => client.get(NAMESPACE, key.to_owned(), ReadOptions::linearizable()).await?,
                Some(store) => {
                    cluster
                        .probe(store)?
                        .get(NAMESPACE, key.to_owned(), ReadOptions::stale())
                        .await?
                }
            };
            let value = if answer.found {
                text::cell(&answer.value)
            } else {
                "there is no such key".to_owned()
            };
            let receipt = answer.receipt.unwrap_or_default();
            match receipt.staleness_bound_ms {
                0 => format!(
                    "{value}\n  linearizable, from store {}, after {}",
                    receipt.store_id,
                    spent(began.elapsed())
                ),
                bound_ms => format!(
                    "{value}\n  stale, from store {}: at most {bound_ms} ms old",
                    receipt.store_id
                ),
            }
        }
        Command::Kill(store) if cluster.is_running(store) => {
            cluster.kill(store);
            format!("store {store} is dead")
        }
        Command::Kill(store) => format!("store {store} is not running"),
        Command::Restart(store) if cluster.is_running(store) => {
            format!("store {store} is already running")
        }
        Command::Restart(store) => {
            cluster.start_one(store).await?;
            format!("store {store} restarted after {}", spent(began.elapsed()))
        }
        Command::Partition(store) => {
            cluster.isolate(store);
            let others: Vec<String> =
                cluster.partitioned_from(store).iter().map(ToString::to_string).collect();
            format!(
                "store {store} is partitioned from stores {}; clients reach all of them",
                others.join(" and ")
            )
        }
        Command::Heal => {
            cluster.heal();
            "all partitions are removed".to_owned()
        }
        Command::Status => status::screen_of(&client.cluster_status().await?),
        Command::Switch(name, mode) => {
            let rejected = switch(client, name, mode).await?;
            format!(
                "{name} is {mode} after {}; writes paused for {}",
                spent(began.elapsed()),
                spent(rejected)
            )
        }
        Command::Help | Command::Quit | Command::Nothing => HELP.to_owned(),
    })
}

fn parse<'a>(line: &'a str, stores: &[StoreId]) -> Result<Command<'a>, String> {
    let line = line.trim();
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let rest = rest.trim();
    let store = |text: &str| {
        let id = text.parse().ok().and_then(StoreId::new).filter(|id| stores.contains(id));
        id.ok_or_else(|| format!("{text:?} is not a store; the stores are {}", listed(stores)))
    };
    Ok(match word.to_ascii_lowercase().as_str() {
        "" => Command::Nothing,
        "put" => match rest.split_once(char::is_whitespace) {
            Some((key, value)) => Command::Put(key, value.trim()),
            None => return Err("put KEY VALUE".to_owned()),
        },
        "get" if rest.is_empty() => {
            return Err("get KEY, or get KEY N for a stale read from store N".to_owned());
        }
        "get" => match rest.split_once(char::is_whitespace) {
            Some((key, at)) => Command::Get(key, Some(store(at.trim())?)),
            None => Command::Get(rest, None),
        },
        "kill" => Command::Kill(store(rest)?),
        "restart" => Command::Restart(store(rest)?),
        "partition" => Command::Partition(store(rest)?),
        "heal" => Command::Heal,
        "status" => Command::Status,
        "switch" => {
            let (name, mode) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            let mode = mode.trim().to_ascii_lowercase().parse::<Mode>();
            let mode =
                mode.map_err(|_| "switch NAME strong, or switch NAME eventual".to_owned())?;
            Command::Switch(name, mode)
        }
        "help" => Command::Help,
        "quit" | "exit" => Command::Quit,
        other => return Err(format!("there is no command {other:?}; type help")),
    })
}

fn listed(stores: &[StoreId]) -> String {
    Vec::from_iter(stores.iter().map(StoreId::to_string)).join(", ")
}

/// Reads stdin on a separate thread, because an uninterruptible read must not keep the process from exiting.
fn lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    let read = move || {
        for line in io::stdin().lock().lines() {
            let Ok(line) = line else { break };
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("stdin".into()).spawn(read) {
        // The receiver then sees the end of the input.
        tracing::error!(error = %failed(error), "stdin cannot be read");
    }
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_commands_and_rejects_bad_input() {
        let stores: Vec<StoreId> = (1..=3).filter_map(StoreId::new).collect();
        let two = stores[1];
        for (line, command) in [
            ("", Command::Nothing),
            ("  put k  some words ", Command::Put("k", "some words")),
            ("get k", Command::Get("k", None)),
            ("get k 2", Command::Get("k", Some(two))),
            ("kill 2", Command::Kill(two)),
            ("restart 2", Command::Restart(two)),
            ("partition 2", Command::Partition(two)),
            ("heal", Command::Heal),
            ("status", Command::Status),
            ("switch cart strong", Command::Switch("cart", Mode::Strong)),
            ("help", Command::Help),
            ("quit", Command::Quit),
        ] {
            assert_eq!(parse(line, &stores), Ok(command), "{line:?}");
        }
        for (line, why) in [
            ("put", "put KEY VALUE"),
            ("put k", "put KEY VALUE"),
            ("get", "get KEY"),
            ("get k 4", "not a store"),
            ("kill", "not a store"),
            ("kill 0", "1, 2, 3"),
            ("kill all", "not a store"),
            ("switch cart", "switch NAME strong"),
            ("switch cart weak", "or switch NAME eventual"),
            ("explode", "type help"),
        ] {
            assert!(parse(line, &stores).unwrap_err().contains(why), "{line:?}");
        }
    }
}
