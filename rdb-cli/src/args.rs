//! Arguments that commands share: the global flags, the client that they configure, and value parsers.
//!
//! Flag names are a stable interface. Each command defines its own arguments in `cmd/`.

mod credentials;

use crate::exit::Error;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::parser::{ArgMatches, ValueSource};
use clap::{Args as ClapArgs, ValueEnum};
use rdb_client::{Client, ClientOptions, Credentials, RetryPolicy};
use rdb_server::config::{ThisHost, expand_home};
use std::path::PathBuf;
use std::time::Duration;

pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:50051";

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
        default_value = DEFAULT_ENDPOINT,
        help_heading = "Global options"
    )]
    pub(crate) endpoints: Vec<String>,

    /// Use only stores of this cluster [default: the first cluster that responds]
    #[arg(long, global = true, value_name = "UUID", env = "FLAREDB_CLUSTER_ID")]
    #[arg(help_heading = "Global options")]
    pub(crate) cluster_id: Option<String>,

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
     \nraw escapes nothing in a pipe or a file. Use another format if keys or values can contain tabs or \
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

impl Shared {
    /// Sets the fields that depend on whether a value came from a flag, a variable or a default.
    pub(crate) fn resolve(&mut self, matches: &ArgMatches) {
        self.has_namespace = matches.value_source("namespace") == Some(ValueSource::CommandLine);
        self.credentials = Some(self.credential_args.resolve(matches));
    }

    /// The namespace, if the command line names one.
    pub(crate) fn given_namespace(&self) -> Option<&str> {
        self.has_namespace.then_some(&self.namespace)
    }

    /// Fails for `-n ""`, which elsewhere means `default`. Before deleting many keys, it is more likely an unset variable.
    pub(crate) fn require_namespace(&self) -> Result<(), Error> {
        match self.namespace.is_empty() {
            true => Err(Error::Usage(
                "-n is empty; if you mean the default namespace, write -n default".to_owned(),
            )),
            false => Ok(()),
        }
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
        self.connect(self.options(self.endpoints.clone()).with_batch(true))
    }

    /// Like [`Shared::bulk_client`], but retries until the timeout, so that a long job survives an election.
    pub(crate) fn waiting_client(&self) -> Result<Client, Error> {
        self.connect(
            self.options(self.endpoints.clone())
                .with_batch(true)
                .with_wait_for_ready(true)
                .with_retry(RetryPolicy::default()),
        )
    }

    /// Like [`Shared::bulk_client`], but finds leaders and nearby replicas as an application's client does.
    pub(crate) fn routing_client(&self) -> Result<Client, Error> {
        self.connect(self.options(self.endpoints.clone()).with_batch(true).with_discover(true))
    }

    fn options(&self, endpoints: Vec<String>) -> ClientOptions {
        let attempts = u32::try_from(endpoints.len() * 2).unwrap_or(u32::MAX).max(5);
        ClientOptions::new(endpoints)
            .with_request_timeout(self.timeout)
            .with_batch(false)
            .with_wait_for_ready(false)
            .with_discover(false)
            .with_retry(
                RetryPolicy::default().with_max_attempts(attempts).with_outlast_switches(true),
            )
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
