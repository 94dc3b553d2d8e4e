//! Store configuration: schema, defaults, validation and reload.
//!
//! [`load_on`] is a pure function. It takes the flags, the environment, a file reader and the
//! [`Host`] as arguments.
//!
//! ```text
//! file.rs                ┐
//! env.rs                 ├─> settings ──> layer.rs ──> host.rs ──> check.rs ──> Config (schema.rs)
//! flags.rs (+ cli.rs)    ┘   one row each of keys.rs; value.rs and units.rs read the values
//! ```
//!
//! Invariants:
//! - Precedence is flags, the directives of Redis (`redis.rs`), environment, file, defaults. It applies per key, and to the peer list as
//!   a whole.
//! - All errors are reported, and one mistake gives one error.
//! - A [`Config`] from [`load`] needs no further validation.
//! - Loading has no side effects, so `--check-config` is always safe.

mod check;
mod cli;
mod domain;
mod env;
mod error;
mod file;
mod flags;
mod host;
mod keys;
mod layer;
mod print;
mod redis;
mod reload;
mod schema;
mod secret;
mod suggest;
mod value;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::users::read_password;
pub use cli::Cli;
pub use domain::{Atomics, Classes, Durability, Mode};
pub use env::process_env;
pub use error::{ConfigError, ConfigErrors, Origin, Problem};
pub use host::{Host, ThisHost, expand_home};
pub(crate) use keys::LARGEST_KEY;
pub use print::Origins;
pub use rdb_runtime::units::{
    ByteSize, UnitError, parse_duration, show_duration, try_parse_duration,
};
#[doc(hidden)]
pub use redis::hide_secrets;
pub use redis::{Arguments, Directives};
pub(crate) use redis::{apply_setting, mapped_values};
pub use reload::KeyChange;
pub use schema::{
    AUTO_STORE_ID, AuditConfig, AuthConfig, ClusterConfig, Config, ConsistencyConfig, EngineKind,
    HttpConfig, LimitsConfig, LogConfig, LogFormat, MIN_MEMORY, NamespaceConfig, PlacementConfig,
    RaftConfig, Rebuild, RespConfig, SlowlogConfig, StorageConfig, StoreConfig, TlsConfig,
};
pub use secret::Secret;
pub(crate) use value::parse_log_level;

use layer::Builder;

/// The current configuration, shared by the readers of live keys and replaced on reload.
pub type LiveConfig = std::sync::Arc<arc_swap::ArcSwap<Config>>;

/// A validated configuration and its warnings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// The configuration, checked.
    pub config: Config,
    /// Warnings to log about legal but probably unintended values.
    pub warnings: Vec<String>,
    /// The file that was read, if one was named; a reload reads it again.
    pub file: Option<PathBuf>,
}

/// Builds the configuration from a file, the environment and flags.
///
/// `env` may include unrelated variables (see [`process_env`]). `read_file` is called
/// with the path from `--config` or else `FLAREDB_CONFIG`, and with those of a `redis.conf`.
///
/// # Errors
/// Every problem in any source, each with its origin.
pub fn load<T: AsRef<[u8]>>(
    cli: &Cli,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl Fn(&Path) -> io::Result<T>,
) -> Result<Loaded, ConfigErrors> {
    load_on(&ThisHost, cli, env, read_file).map(|(loaded, _)| loaded)
}

/// Like [`load`], with host names and paths resolved on `host`. Also returns where each value came
/// from.
///
/// # Errors
/// As [`load`].
pub fn load_on<T: AsRef<[u8]>>(
    host: &dyn Host,
    cli: &Cli,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl Fn(&Path) -> io::Result<T>,
) -> Result<(Loaded, Origins), ConfigErrors> {
    // Sorted, so that messages do not depend on the order of the environment.
    let variables: BTreeMap<String, String> =
        env.filter(|(name, _)| name.starts_with(env::PREFIX)).collect();
    let path = cli.config.clone().or_else(|| env::config_file(&variables));
    let path = path.map(|path| expand_home(path, host));

    let mut builder = Builder::default();
    let redis = cli.redis.as_ref().map(|it| redis::Start::read(it, &read_file, host, &mut builder));
    redis.iter().for_each(|it| it.apply_defaults(&mut builder));
    if let Some(path) = &path {
        builder.apply(match read_file(path) {
            Ok(bytes) => match std::str::from_utf8(bytes.as_ref()) {
                Ok(text) => file::read(path, text),
                Err(error) => file::not_utf8(path, bytes.as_ref(), error.valid_up_to()),
            },
            Err(error) => file::unreadable(path, &error),
        });
    }
    builder.apply(env::read(&variables));
    redis.iter().for_each(|it| it.apply(&mut builder, host));
    builder.apply(flags::read(cli));
    redis.iter().for_each(|it| it.drop_default_saves(&mut builder));
    // `--resp-addr` replaces every address of `bind`, including the default ones.
    if cli.resp_addr.is_some() {
        builder.config.resp.directives.more_addrs.clear();
    }
    host::resolve(&mut builder, host);
    check::check(&mut builder);
    env::check_client_password(&variables, &mut builder);

    ConfigErrors::check(builder.errors)?;
    let loaded = Loaded { config: builder.config, warnings: builder.warnings, file: path };
    Ok((loaded, builder.origins))
}
