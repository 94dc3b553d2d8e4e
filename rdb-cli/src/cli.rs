//! The command line as a whole: the list of commands, parsing and dispatch.
//!
//! Only the crate root imports this module. Arguments that commands share are in `args`.

mod groups;

use crate::args::Shared;
use crate::cmd;
use crate::exit::{self, Error};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use std::process::ExitCode;

/// The FlareDB command-line client.
#[derive(Parser, Debug)]
#[command(name = "flaredb", version = rdb_server::version::full(), about = "The FlareDB command-line client", after_help = exit::TABLE)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(flatten)]
    shared: Shared,
    #[command(subcommand)]
    command: Command,
}

impl Args {
    /// Parses this process's arguments, or exits.
    pub(crate) fn of_process() -> Args {
        let matches = groups::with_grouped_help(ignoring_case(Args::command())).get_matches();
        let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        args.shared.resolve(&matches);
        args
    }
}

/// Lets every argument with a fixed set of words accept them in any case.
fn ignoring_case(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| {
            let has_words = !arg.get_possible_values().is_empty();
            arg.ignore_case(has_words)
        })
        .mut_subcommands(ignoring_case)
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Read a key
    ///
    /// Prints only the value, unless you choose another format. If the key does not exist, prints
    /// nothing and exits with code 3.
    Get(cmd::get::Get),
    /// Write a key
    ///
    /// Prints the key's new version.
    Put(cmd::put::Put),
    /// Delete a key, or the keys with a prefix
    ///
    /// Prints whether the key existed, or how many did. Deleting a missing key is not an error.
    Del(cmd::del::Del),
    /// Change a key only if it has the expected version (compare-and-swap)
    ///
    /// Requires a strong namespace, or --atomics local. If the version differs, changes nothing,
    /// prints the current version and exits with code 5.
    Cas(cmd::cas::Cas),
    /// Add to a counter
    ///
    /// Requires a strong namespace, or --atomics local. The value is a decimal 64-bit integer, and
    /// a missing key counts as 0. Prints the new value.
    Incr(cmd::incr::Incr),
    /// Run a transaction from a JSON file or standard input
    ///
    /// Requires a strong namespace, or --atomics local. If a compare does not hold, runs the
    /// failure list and exits with code 5.
    #[command(after_help = cmd::txn::EXAMPLE)]
    Txn(cmd::txn::Txn),
    /// Run a command while holding a lock
    ///
    /// Requires a strong namespace. The command gets FLAREDB_FENCING_TOKEN, which increases with
    /// each holder, and is terminated if the lock is lost. Exits with the command's code, with 4 if
    /// the lock was lost, and with 5 if --wait ran out.
    Lock(cmd::lock::Lock),
    /// Read a range of keys in order
    ///
    /// Prints entries as they arrive. --timeout applies to each page. An interrupted scan resumes
    /// after its last key on a newer snapshot, and says so on stderr.
    Scan(cmd::scan::Scan),
    /// Stream changes to keys
    ///
    /// Runs until Ctrl-C, then prints a token to resume from. If its store fails, it tries to
    /// reconnect for up to --timeout. A strong namespace delivers each change once, in order. An
    /// eventual namespace delivers changes as the store applies them, and may repeat some after a
    /// failover.
    Watch(cmd::watch::Watch),
    /// Manage namespaces and their modes
    #[command(subcommand)]
    Ns(cmd::ns::Ns),
    /// List, remove, promote or demote stores; `rdb-server --join` adds one
    #[command(subcommand)]
    Member(cmd::member::Member),
    /// Set the default replicas and the preferred zones, or pause moves
    #[command(subcommand)]
    Cluster(cmd::cluster::Cluster),
    /// List regions and their stores, or move a replica
    #[command(subcommand)]
    Region(cmd::region::Region),
    /// Create a CA, and TLS certificates for stores and clients
    ///
    /// Run `cert init` once and `cert store` for each store. Start each with --tls-ca, --tls-cert and
    /// --tls-key, then run `flaredb auth enable`.
    #[command(subcommand)]
    Cert(cmd::cert::Cert),
    /// Enable authentication, or show its status
    #[command(subcommand)]
    Auth(cmd::token::Auth),
    /// Create, list, rotate or revoke tokens
    #[command(subcommand)]
    Token(cmd::token::Token),
    /// Show cluster health, stores, regions and namespaces
    ///
    /// Shows one store's view, with advice for each problem. Exits with code 4 if a region has no
    /// quorum or too many disks are full, and with 0 otherwise.
    Status,
    /// Check that one store is ready, as its /readyz reports
    ///
    /// Works with and without TLS. It sends no token, and does not verify the store's certificate.
    /// Exits with code 4, and prints the reasons, if the store is not ready or does not respond.
    Ready(cmd::ready::Ready),
    /// List elections, outages, membership changes, switches, backups and restores
    ///
    /// Prints the newest events of the whole cluster, oldest first, and needs no quorum. With -n,
    /// lists only that namespace's events. Stores that could not be asked are named on stderr.
    Events(cmd::events::Events),
    /// Show live status and request rates; press q to quit
    Top(cmd::top::Top),
    /// Show the latest slow requests, and where their time went
    ///
    /// Each store keeps its last 256 requests that took at least slowlog.threshold. Shows the newest
    /// first, of all namespaces unless you name one. Exits with code 4 if a store does not answer.
    #[command(name = "slowlog")]
    SlowLog(cmd::slow_log::SlowLog),
    /// Collect diagnostics for a bug report or a postmortem
    #[command(subcommand)]
    Debug(cmd::debug::Debug),
    /// List, restore or dismiss eventual writes that lost to concurrent writes
    Conflicts(cmd::conflicts::Conflicts),
    /// Check that all replicas of a namespace hold the same data
    ///
    /// Waits until the replicas have applied the same writes, then compares their digests. Exits
    /// with code 0 if they are equal, 1 if they differ, and 4 if a store is unreachable or does not
    /// catch up within --timeout.
    Verify(cmd::verify::Verify),
    /// Create, verify or restore a backup
    #[command(subcommand)]
    Backup(cmd::backup::Backup),
    /// Write records as JSON Lines, CSV or RDB, or to a running Redis or Valkey
    ///
    /// Unlike a backup, an export has no mode, policies or conflicts. The export of a strong namespace
    /// is one point in time, or the command fails.
    ///
    /// Without -n, an RDB file or a server gets the namespaces default, db1, db2 and so on, as its databases.
    Export(cmd::export::Export),
    /// Copy a file or a running Redis or Valkey into a namespace
    ///
    /// A key that exists is replaced only with --overwrite. A file is an RDB file, holds JSON or CSV records, or is the output of
    /// `etcdctl get -w json` or `consul kv export`. It may be gzipped. If it is damaged, nothing is imported.
    ///
    /// The copy of a server is not a snapshot, so stop its writers first, or use --follow. Whatever
    /// cannot be copied is listed on stderr, and the exit code is then 1.
    Import(cmd::import::Import),
    /// Reload the configuration of each store in --endpoints, like SIGHUP
    Reload,
    /// Show or change the log level of running stores
    ///
    /// A change lasts until the next change, reload or restart.
    LogLevel(cmd::log_level::LogLevel),
    /// Advance every store's timestamps to this machine's time
    ///
    /// Use this when the clocks of a majority are behind. Without --yes, only shows each store's
    /// timestamp. Exits with code 4 if a store has not advanced within --timeout.
    AdvanceClock(cmd::advance_clock::AdvanceClock),
    /// Measure the cluster's throughput and latency in a scratch namespace
    ///
    /// Creates a namespace with a random name, writes keys to it, runs a workload and deletes the
    /// namespace, also after an error or Ctrl-C. The load competes with the cluster's other clients.
    /// Exits with code 1 if an operation failed.
    Bench(cmd::bench::Bench),
    /// Run three local stores, inject faults and check the results
    Demo(crate::demo::Demo),
    /// Print a shell completion script
    ///
    /// For bash: source <(flaredb completion bash)
    Completion(cmd::completion::Completion),
    /// Write the manual pages of flaredb and rdb-server
    #[command(hide = true)]
    Man(cmd::man::Man),
}

/// Runs the command and returns its exit code.
pub(crate) async fn run(args: Args) -> Result<ExitCode, Error> {
    let Args { shared, command } = args;
    match command {
        Command::Get(get) => get.run(&shared).await,
        Command::Put(put) => put.run(&shared).await,
        Command::Del(del) => del.run(&shared).await,
        Command::Cas(cas) => cas.run(&shared).await,
        Command::Incr(incr) => incr.run(&shared).await,
        Command::Txn(txn) => txn.run(&shared).await,
        Command::Lock(lock) => lock.run(&shared).await,
        Command::Scan(scan) => scan.run(&shared).await,
        Command::Watch(watch) => watch.run(&shared).await,
        Command::Ns(ns) => ns.run(&shared).await,
        Command::Member(member) => member.run(&shared).await,
        Command::Cluster(cluster) => cluster.run(&shared).await,
        Command::Region(region) => region.run(&shared).await,
        Command::Cert(cert) => cert.run(),
        Command::Auth(auth) => auth.run(&shared).await,
        Command::Token(token) => token.run(&shared).await,
        Command::Conflicts(conflicts) => conflicts.run(&shared).await,
        Command::Verify(verify) => verify.run(&shared).await,
        Command::Backup(backup) => backup.run(&shared).await,
        Command::Export(export) => export.run(&shared).await,
        Command::Import(import) => import.run(&shared).await,
        Command::Status => cmd::status::run(&shared).await,
        Command::Ready(ready) => ready.run(&shared).await,
        Command::Events(events) => events.run(&shared).await,
        Command::Top(top) => top.run(&shared).await,
        Command::SlowLog(log) => log.run(&shared).await,
        Command::Debug(debug) => debug.run(&shared).await,
        Command::Reload => cmd::reload::run(&shared).await,
        Command::LogLevel(level) => level.run(&shared).await,
        Command::AdvanceClock(advance) => advance.run(&shared).await,
        Command::Bench(bench) => bench.run(&shared).await,
        Command::Demo(demo) => demo.run().await,
        Command::Completion(completion) => completion.run(Args::command()),
        Command::Man(man) => man.run(Args::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn words_may_have_any_case() {
        for line in [
            "flaredb get k -o JSON",
            "flaredb ns create n --mode Eventual --durability RELAXED --ttl None",
            "flaredb ns set-mode n STRONG",
            "flaredb completion Bash",
        ] {
            let parse = |line: &str| {
                let matches = ignoring_case(Args::command()).try_get_matches_from(line.split(' '));
                format!("{:?}", Args::from_arg_matches(&matches.unwrap()).unwrap())
            };
            assert_eq!(parse(line), parse(&line.to_lowercase()));
        }
    }

    #[test]
    fn unexpanded_tilde_is_the_home_directory() {
        let args = Args::parse_from(["flaredb", "put", "k", "--file=~/value"]);
        let expected = std::env::home_dir().unwrap().join("value");
        assert!(format!("{args:?}").contains(&format!("{expected:?}")), "{args:?}");
    }
}
