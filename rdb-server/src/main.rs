//! The `rdb-server` binary: loads the configuration, runs a store and handles signals.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command talks to the terminal")]

mod allocator;
mod daemon;
mod invocation;
mod restart;

use futures::FutureExt;
use rdb_server::config::{self, Cli, Config, Host, LogConfig, LogFormat, Origins, ThisHost};
use rdb_server::logging::{self, LogLevel};
use rdb_server::server::offline::StoppedStore;
use rdb_server::server::rebuild::{self, Cause};
use rdb_server::server::{
    NewConfig, Progress, StartError, Store, StoreOptions, open_files, preflight,
};
use rdb_server::{inputs, service_manager};
use rdb_storage::DataDirError;
use std::cell::Cell;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The exit code when a restart will not help until something is fixed. Equals `ExitCode::FAILURE`.
const EXIT_PERMANENT: u8 = 1;
/// The exit code when a restart alone may help.
const EXIT_RESTARTABLE: u8 = 3;

/// Set by SIGTERM or SIGINT. The process must then end, even if it finds corruption meanwhile.
static IS_SIGNALLED: AtomicBool = AtomicBool::new(false);

rdb_commit::rebuild_on_commit!();

fn main() -> ExitCode {
    rdb_server::version::set_commit(rdb_commit::commit!());
    restart::begin();
    let code = run_process();
    // Flushes pending log lines, unless an early return has already ended logging.
    logging::end(None);
    code
}

fn run_process() -> ExitCode {
    let args = match invocation::begin() {
        Ok(args) => args.iter().cloned(),
        Err(error) => {
            eprintln!("cannot read the inputs of the previous process: {error}");
            return ExitCode::FAILURE;
        }
    };
    let cli = Cli::from_args(args).unwrap_or_else(|error| error.exit());
    let host = LookupTracker::default();
    let loaded = config::load_on(&host, &cli, config::process_env(), inputs::read);
    let (mut loaded, origins) = match loaded {
        Ok(loaded) => loaded,
        Err(errors) => {
            // The file's log format is unknown, because the file may be the invalid part.
            let format = cli.log_format.clone().or_else(|| {
                let mut variables = config::process_env();
                variables.find(|(name, _)| name == "FLAREDB_LOG__FORMAT").map(|(_, value)| value)
            });
            let is_json = format.is_some_and(|format| format.trim().eq_ignore_ascii_case("json"));
            if is_json && !cli.check_config && !cli.print_config {
                let log = LogConfig { format: LogFormat::Json, ..LogConfig::default() };
                // If logging cannot start, there is nowhere to report that.
                let _ = logging::start(&log);
                for error in errors.as_slice() {
                    tracing::error!("{error}");
                }
            } else {
                eprintln!("{errors}");
            }
            let is_start = !(cli.check_config || cli.print_config || cli.recover);
            return exit_code(is_start && host.has_failed.get());
        }
    };
    loaded.warnings.extend(open_files::fit(&mut loaded.config));
    loaded.warnings.extend(preflight::memory_warning(&loaded.config));
    let modeless = loaded.config.namespaces.iter();
    let modeless = modeless.filter(|(_, namespace)| namespace.mode.is_none());
    let modeless = modeless.map(|(name, _)| {
        format!(
            "namespaces.{name} has no mode: it declares nothing, and its other keys have no effect"
        )
    });
    let warnings: Vec<String> = loaded.warnings.iter().cloned().chain(modeless).collect();
    if cli.check_config || cli.print_config {
        return report(&cli, loaded.config, &origins, warnings);
    }
    if !cli.recover
        && let Some(code) = daemon::relaunch(&loaded.config)
    {
        return code;
    }
    allocator::configure(rdb_server::server::memory_budget_bytes(&loaded.config));
    let level = match logging::start(&loaded.config.log) {
        Ok(level) => Arc::new(level),
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    allocator::purge_when_idle(&mut builder);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail_with(&format!("cannot start: {error}"), true),
    };
    if cli.recover {
        let recovered = runtime.block_on(recover(&loaded.config, &cli));
        return recovered.unwrap_or_else(|error| fail(&error.to_string()));
    }
    runtime.block_on(run(loaded, cli, level))
}

/// A `Host` for this machine that records whether a name failed to resolve. The name may resolve later, as in a
/// container that has just started.
#[derive(Default)]
struct LookupTracker {
    has_failed: Cell<bool>,
}

impl Host for LookupTracker {
    fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let found = ThisHost.resolve(name);
        found.inspect_err(|_| self.has_failed.set(true))
    }

    fn home(&self) -> Option<PathBuf> {
        ThisHost.home()
    }

    fn find_store(&self, path: &Path, store_id: u16) -> Option<PathBuf> {
        ThisHost.find_store(path, store_id)
    }
}

/// Whether a later start may succeed with the same configuration.
fn is_transient(error: &StartError) -> bool {
    match error {
        StartError::Listen { addr, source, .. } => match source.kind() {
            // DHCP, a VPN or IPv6 duplicate address detection may still be at work.
            ErrorKind::AddrNotAvailable => true,
            // Without a listener, an outgoing connection has the port: the defaults are in Linux's ephemeral range.
            ErrorKind::AddrInUse => {
                TcpStream::connect_timeout(addr, Duration::from_secs(1)).is_err()
            }
            _ => is_shortage(source),
        },
        StartError::DataDir(DataDirError::Io { source, .. }) => is_shortage(source),
        StartError::Storage(error) => error.is_no_space(),
        StartError::DataDir(_) | StartError::Disk(_) => false,
    }
}

fn is_shortage(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let shortages =
        [Errno::NOSPC, Errno::DQUOT, Errno::NOMEM, Errno::NOBUFS, Errno::NFILE, Errno::AGAIN];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

/// Runs `--recover`.
async fn recover(config: &Config, cli: &Cli) -> Result<ExitCode, StartError> {
    let (path, storage) = (&config.store.data_dir, config.storage.clone());
    if cli.undo {
        print!("{}", StoppedStore::undo(path, storage, cli.yes).await?);
        return Ok(ExitCode::SUCCESS);
    }
    let store = match cli.yes || (cli.survivors.is_none() && std::io::stdin().is_terminal()) {
        true => StoppedStore::open_to_recover(path, storage)?,
        false => StoppedStore::open_with(path, storage)?,
    };
    if let Some(file) = &cli.survivors {
        let text = match cli.yes {
            true => store.recover_with_survivors(file, cli.accept_lost).await?,
            false => store.add_to_survivors(file).await?,
        };
        print!("{text}");
        return Ok(ExitCode::SUCCESS);
    }
    print!("{}", store.report().await?);
    let mut confirmed = cli.yes;
    if !confirmed && std::io::stdin().is_terminal() {
        eprint!("Make this store a new cluster of one? [y/N] ");
        let answer = std::io::stdin().lines().next().and_then(Result::ok);
        confirmed =
            answer.is_some_and(|it| matches!(it.trim().to_lowercase().as_str(), "y" | "yes"));
    }
    if !confirmed {
        return Ok(fail("nothing was changed: pass --yes to recover"));
    }
    let (cluster, id) = (store.recover_alone(cli.accept_lost).await?, store.disk.me);
    println!(
        "Store {id} is now the only member of cluster {cluster}. Start it as before (--store-id {id}), \
         restart its clients, and add stores with --join."
    );
    print!("{}", store.how_to_undo());
    Ok(ExitCode::SUCCESS)
}

/// Runs `--check-config` and `--print-config`.
fn report(cli: &Cli, mut config: Config, origins: &Origins, mut warnings: Vec<String>) -> ExitCode {
    let mut errors = Vec::new();
    if cli.check_config {
        let mut config = config.clone();
        rebuild::follow_id(&mut config);
        let findings = preflight::check(&config);
        warnings.extend(findings.warnings);
        errors = findings.errors;
    }
    for warning in &warnings {
        eprintln!("warning: {warning}");
    }
    for error in &errors {
        eprintln!("{error}");
    }
    if cli.print_config {
        // An absolute path keeps its meaning wherever the output is saved.
        if let Ok(path) = std::path::absolute(&config.store.data_dir) {
            config.store.data_dir = path;
        }
        let text = config.to_toml_with_origins(origins);
        if let Err(error) = std::io::stdout().write_all(text.as_bytes())
            && error.kind() != std::io::ErrorKind::BrokenPipe
        {
            eprintln!("cannot print the configuration: {error}");
            return ExitCode::FAILURE;
        }
    } else if errors.is_empty() {
        println!("the configuration is good");
    }
    match errors.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

/// Reports why the process cannot start or continue, as a plain line or in JSON if that is the log format.
fn report_failure(why: &str) {
    service_manager::failed(why);
    daemon::report_started(why);
    logging::end(Some(why));
}

fn fail_with(why: &str, is_restartable: bool) -> ExitCode {
    report_failure(why);
    exit_code(is_restartable)
}

fn fail(why: &str) -> ExitCode {
    fail_with(why, false)
}

fn exit_code(is_restartable: bool) -> ExitCode {
    match is_restartable {
        true => EXIT_RESTARTABLE.into(),
        false => EXIT_PERMANENT.into(),
    }
}

fn store_options(config: &Config, cli: &Cli, level: &Arc<LogLevel>) -> StoreOptions {
    let (config, cli, level) = (config.clone(), cli.clone(), level.clone());
    let mut options = StoreOptions::new(config.clone());
    // A failed sync is never retried: writes since the last successful one may be lost, and only a restart can find
    // out. Corruption survives a restart.
    options.on_fatal = Box::new(move |error| {
        let why = format!("the disk can no longer be trusted: {error}");
        Cause::of_failure(&why).inspect(|cause| restart::to_rebuild(cause, &config));
        if restart::is_read_error(&why) {
            restart::to_reread(&why, &config);
        }
        report_failure(&why);
        rdb_storage::exit_immediately(if error.is_corruption() {
            EXIT_PERMANENT
        } else {
            EXIT_RESTARTABLE
        });
    });
    options.log_level = Some(level.clone());
    options.read_config = Some(Box::new(move || reload_config(&cli, &level)));
    options
}

/// Starts the store, after a rebuild if it is corrupt. Also returns whether a rebuild has proved impossible.
async fn start(
    mut config: Config,
    options: impl Fn(&Config) -> StoreOptions,
    progress: watch::Sender<Progress>,
) -> Result<(Store, bool), StartError> {
    let (mut cause, mut has_tried, mut is_rebuilt) = (rebuild::resume(&config)?, false, false);
    let mut rereads = restart::rereads();
    if rereads > 1 {
        tokio::time::sleep(rdb_storage::REREAD_TIMEOUT).await;
    }
    loop {
        rebuild::follow_id(&mut config);
        if let Some(cause) = cause.take() {
            match rebuild::prepare(&config, &cause, &progress).await {
                Ok(()) => (has_tried, is_rebuilt) = (false, true),
                Err(error) if cause.is_fatal => return Err(error),
                Err(error) => {
                    tracing::error!("{error}. The store keeps running meanwhile, if it can");
                    has_tried = true;
                }
            }
            continue;
        }
        match Store::start(StoreOptions { progress: progress.clone(), ..options(&config) }).await {
            Ok(store) => return Ok((store, has_tried)),
            Err(StartError::Storage(error))
                if error.is_disk_error() && rereads < restart::MAX_REREADS =>
            {
                tracing::warn!(%error, "cannot read the disk; trying again");
                rereads += 1;
                tokio::time::sleep(rdb_storage::REREAD_TIMEOUT).await;
            }
            // The errors may still pass, so starts alternate with attempts to rebuild.
            Err(StartError::Storage(error))
                if error.is_disk_error()
                    && !is_rebuilt
                    && config.storage.rebuild != config::Rebuild::Off =>
            {
                (cause, rereads) = (Some(Cause { error: error.to_string(), is_fatal: false }), 0);
            }
            Err(error) => {
                cause = Some(Cause::of_start(&error).filter(|_| !is_rebuilt).ok_or(error)?)
            }
        }
    }
}

async fn run(loaded: config::Loaded, cli: Cli, level: Arc<LogLevel>) -> ExitCode {
    let signals =
        [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()].map(signal);
    let [Ok(mut terminate), Ok(mut interrupt), Ok(mut hangup)] = signals else {
        return fail("cannot listen for signals");
    };
    for mut signal in
        [SignalKind::terminate(), SignalKind::interrupt()].into_iter().flat_map(signal)
    {
        tokio::spawn(async move { IS_SIGNALLED.fetch_or(signal.recv().await.is_some(), Relaxed) });
    }
    let (sender, mut progress) = watch::channel(Progress::default());
    let report_waiting = async {
        // Only a store that waits for its id, a rebuild or an upgrade sends progress. Its ports are served meanwhile.
        if progress.changed().await.is_err() {
            return std::future::pending().await;
        }
        service_manager::ready();
        daemon::report_started("");
        service_manager::report_status(|| Some(progress.borrow().why.clone())).await;
    };
    let started = tokio::select! {
        biased;
        started = start(loaded.config.clone(), |it| store_options(it, &cli, &level), sender) => started,
        _ = terminate.recv() => return ExitCode::SUCCESS,
        _ = interrupt.recv() => return ExitCode::SUCCESS,
        () = report_waiting => return ExitCode::FAILURE,
    };
    let (store, has_tried) = match started {
        Ok(started) => started,
        Err(error) => return fail_with(&error.to_string(), is_transient(&error)),
    };
    let mut shutdown_requested = store.shutdown_requested();
    let _pid_file = daemon::PidFile::write(&loaded.config.resp.directives);
    service_manager::ready();
    daemon::report_started("");
    let (mut cause, mut saves) = (None, Some(false));
    let fatal_error = {
        let mut rebuild_due = store.rebuild_due(has_tried);
        let mut status_updates = pin!(service_manager::report_status(|| store.missing()));
        loop {
            tokio::select! {
                ending = store.failed() => {
                    tracing::info!(why = ending.why, "leaving");
                    cause = Cause::of_failure(&ending.why);
                    break Some(ending);
                }
                due = &mut rebuild_due => {
                    cause = Some(due);
                    break None;
                }
                _ = terminate.recv() => {
                    tracing::info!(signal = "SIGTERM", "leaving");
                    [saves, _] = store.saves_on_signal();
                    break None;
                }
                _ = interrupt.recv() => {
                    tracing::info!(signal = "SIGINT", "leaving");
                    [_, saves] = store.saves_on_signal();
                    break None;
                }
                () = &mut shutdown_requested => {
                    tracing::info!(command = "SHUTDOWN", "leaving");
                    saves = None;
                    break None;
                }
                _ = hangup.recv() => {
                    service_manager::reloading();
                    // The result is logged.
                    drop(store.reload());
                    service_manager::ready();
                }
                () = &mut status_updates => {}
            }
        }
    };
    let fatal_error = fatal_error.filter(|_| !store.has_left());
    cause.take_if(|_| loaded.config.storage.rebuild == config::Rebuild::Off);
    let read_error = fatal_error.as_ref().filter(|it| restart::is_read_error(&it.why));
    if cause.is_none() && read_error.is_none() {
        service_manager::stopping();
    }
    if fatal_error.is_none() {
        let linger = rdb_server::server::REMOVAL_LINGER * u32::from(store.has_left());
        tokio::select! {
            _ = async { tokio::join!(store.leave(), tokio::time::sleep(linger)) } => {}
            // A second signal skips the wait.
            _ = terminate.recv() => cause = None,
            _ = interrupt.recv() => cause = None,
        }
    }
    store.shutdown_saving(saves).await;
    tracing::info!("stopped");
    // The next process would not know of a signal that has arrived meanwhile.
    let is_signalled =
        [terminate, interrupt].iter_mut().any(|it| it.recv().now_or_never().is_some());
    if let Some(cause) = cause.filter(|_| !is_signalled) {
        restart::to_rebuild(&cause, &loaded.config);
        return fail_with(&cause.error, !cause.is_fatal);
    }
    if let Some(ending) = read_error.filter(|_| !is_signalled) {
        restart::to_reread(&ending.why, &loaded.config);
    }
    match fatal_error {
        None => ExitCode::SUCCESS,
        Some(ending) => fail_with(&ending.why, ending.again),
    }
}

/// Reloads the configuration, and applies its log level to the whole process.
fn reload_config(cli: &Cli, level: &LogLevel) -> Result<NewConfig, Vec<String>> {
    let loaded = config::load(cli, config::process_env(), inputs::read);
    let mut loaded = loaded.map_err(|errors| {
        let errors = errors.as_slice().iter();
        errors.map(ToString::to_string).collect::<Vec<_>>()
    })?;
    loaded.warnings.extend(open_files::fit(&mut loaded.config));
    rebuild::follow_id(&mut loaded.config);
    let mut warnings = loaded.warnings;
    if let Err(error) = level.set(&loaded.config.log.level) {
        warnings.push(format!("the log level was not changed: {error}"));
    }
    Ok(NewConfig { config: loaded.config, warnings })
}
