//! Global flags, the list of commands, and the client that the flags configure.
//!
//! Flag names are a stable interface. Each command defines its own arguments in `cmd/`.

mod credentials;

use crate::cmd;
use crate::exit::{self, Error};
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Args as ClapArgs, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use rdb_client::{Client, ClientOptions, Credentials, RetryPolicy};
use rdb_server::config::{ThisHost, expand_home};
use std::path::PathBuf;
use std::time::Duration;

/// The FlareDB command-line client.
#[derive(Parser, Debug)]
#[command(name = "flaredb", version = rdb_server::version::FULL, about = "The FlareDB command-line client", after_help = exit::TABLE)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) shared: Shared,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Args {
    /// Parses this process's arguments, or exits.
    pub(crate) fn of_process() -> Args {
        let matches = ignoring_case(Args::command()).get_matches();
        let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        args.shared.has_namespace =
            matches.value_source("namespace") == Some(ValueSource::CommandLine);
        args.shared.credentials = Some(args.shared.credential_args.resolve(&matches));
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

/// Parses a path, in which a leading `~` is the home directory.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| expand_home(path, &ThisHost))
}

/// Flags that apply to every command.
#[derive(ClapArgs, Clone, Debug)]
pub(crate) struct Shared {
    /// Stores to connect to, in order of preference; with a single store there is no failover
    #[arg(long, global = true, value_name = "HOST:PORT,...", env = "FLAREDB_ENDPOINTS")]
    #[arg(
        value_delimiter = ',',
        default_value = "127.0.0.1:50051",
        help_heading = "Global options"
    )]
    pub(crate) endpoints: Vec<String>,

    /// Use only stores of this cluster [default: the first cluster that responds]
    #[arg(long, global = true, value_name = "UUID", env = "FLAREDB_CLUSTER_ID")]
    #[arg(help_heading = "Global options")]
    cluster_id: Option<String>,

    /// The namespace
    #[arg(
        short,
        long,
        global = true,
        value_name = "NAME",
        default_value = "default",
        help_heading = "Global options"
    )]
    pub(crate) namespace: String,
    /// Whether `namespace` was given, rather than defaulted.
    #[arg(skip)]
    has_namespace: bool,

    /// Output format [default: raw for get and incr, table for status; otherwise table on a terminal and jsonl elsewhere]
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    #[arg(help_heading = "Global options")]
    #[arg(long_help = "Output format\n\
     - table  aligned columns\n\
     - json   one indented document\n\
     - jsonl  one document per line, streamed\n\
     - raw    values only: the value for get; the version for put, del and cas; key TAB value for \
     scan; event TAB key TAB value for watch\n\
     \nraw does not escape anything. Use another format if keys or values can contain tabs or \
     newlines.\n\n\
     In JSON, 64-bit integers are strings, and a key or value that is not UTF-8 appears as \
     key_base64 or value_base64. Default: raw for get and incr, table for status; otherwise table on a terminal and jsonl \
     elsewhere")]
    pub(crate) output: Option<Format>,

    /// Request timeout, including retries: 500ms, 10s, 1m30s
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = duration, allow_hyphen_values = true)]
    #[arg(help_heading = "Global options")]
    pub(crate) timeout: Duration,

    #[command(flatten)]
    credential_args: credentials::CredentialArgs,
    #[arg(skip)]
    credentials: Option<Result<Credentials, String>>,
}

/// An output format.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Table,
    Json,
    Jsonl,
    Raw,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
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
    /// Requires a strong namespace. If the version differs, changes nothing, prints the current
    /// version and exits with code 5.
    Cas(cmd::cas::Cas),
    /// Add to a counter
    ///
    /// Requires a strong namespace. The value is a decimal 64-bit integer, and a missing key counts
    /// as 0. Prints the new value.
    Incr(cmd::incr::Incr),
    /// Run a transaction from a JSON file or standard input
    ///
    /// Requires a strong namespace. If a compare does not hold, runs the failure list and exits
    /// with code 5.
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
    /// Show live status and request rates; press q to quit
    Top(cmd::top::Top),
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
    /// Write a namespace's records as JSON Lines or CSV
    ///
    /// Unlike a backup, an export has no mode, policies or conflicts. The export of a strong namespace
    /// is one point in time, or the command fails.
    Export(cmd::export::Export),
    /// Write the records of a JSON or CSV file to a namespace
    ///
    /// Overwrites existing keys. A bad record is reported with its line, and nothing is imported.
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

impl Shared {
    /// The namespace, if the command line names one.
    pub(crate) fn given_namespace(&self) -> Option<&str> {
        self.has_namespace.then_some(&self.namespace)
    }

    /// Builds a client from the flags. It sends each request as a separate call and, unlike an application's client,
    /// does not wait for stores to start.
    pub(crate) fn client(&self) -> Result<Client, Error> {
        self.client_of(self.endpoints.clone())
    }

    /// Like [`Shared::client`], but for the given endpoints.
    pub(crate) fn client_of(&self, endpoints: Vec<String>) -> Result<Client, Error> {
        self.connect(self.options(endpoints))
    }

    /// Like [`Shared::client`], but batches concurrent requests.
    pub(crate) fn bulk_client(&self) -> Result<Client, Error> {
        self.connect(ClientOptions { batch: true, ..self.options(self.endpoints.clone()) })
    }

    /// Like [`Shared::bulk_client`], but finds leaders and nearby replicas as an application's client does.
    pub(crate) fn routing_client(&self) -> Result<Client, Error> {
        self.connect(ClientOptions {
            batch: true,
            discover: true,
            ..self.options(self.endpoints.clone())
        })
    }

    fn options(&self, endpoints: Vec<String>) -> ClientOptions {
        let attempts = u32::try_from(endpoints.len() * 2).unwrap_or(u32::MAX).max(5);
        ClientOptions {
            endpoints,
            request_timeout: self.timeout,
            batch: false,
            wait_for_ready: false,
            discover: false,
            retry: RetryPolicy {
                max_attempts: Some(attempts),
                outlast_switches: true,
                ..RetryPolicy::default()
            },
            ..ClientOptions::default()
        }
    }

    fn connect(&self, options: ClientOptions) -> Result<Client, Error> {
        let client = Client::with_credentials(options, &self.credentials()?)?;
        if let Some(id) = self.cluster_id.as_ref().filter(|id| !id.is_empty()) {
            client.pin_cluster(id)?;
        }
        Ok(client)
    }
}

/// Parses a nonzero duration, in the syntax of the configuration.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match rdb_server::config::try_parse_duration(text) {
        Ok(Duration::ZERO) => Err("it must be more than 0".to_owned()),
        Ok(duration) => Ok(duration),
        Err(why) => Err(format!("{why} (examples: 500ms, 1.5s, 1h30m, 7d)")),
    }
}

/// Read consistency flags.
#[derive(ClapArgs, Debug, Default)]
pub(crate) struct Consistency {
    /// Read the store's local data, even without a quorum, and report the staleness bound
    #[arg(long, conflicts_with = "linearizable")]
    stale: bool,
    /// Require a linearizable read (the default in a strong namespace)
    #[arg(long)]
    linearizable: bool,
}

impl Consistency {
    /// Whether a stale read was requested.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    pub(crate) fn options(&self) -> rdb_client::ReadOptions {
        match (self.stale, self.linearizable) {
            (true, _) => rdb_client::ReadOptions::stale(),
            (_, true) => rdb_client::ReadOptions::linearizable(),
            _ => rdb_client::ReadOptions::default(),
        }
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

    #[test]
    fn durations() {
        for (text, ms) in [
            ("500ms", 500),
            ("10s", 10_000),
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)));
        }
        for bad in
            ["", "5", "ms", "-5s", "1M", "0s", "99999999999999999999s", "18446744073709551615d"]
        {
            assert!(duration(bad).is_err(), "{bad:?}");
        }
    }
}
