//! Command dispatch. Each command has its own file and returns an exit code or an error.

pub(crate) mod advance_clock;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cas;
pub(crate) mod cert;
pub(crate) mod completion;
pub(crate) mod conflicts;
pub(crate) mod del;
pub(crate) mod export;
pub(crate) mod get;
pub(crate) mod import;
pub(crate) mod incr;
pub(crate) mod lock;
pub(crate) mod log_level;
pub(crate) mod man;
pub(crate) mod member;
pub(crate) mod ns;
pub(crate) mod put;
mod receipt;
pub(crate) mod reload;
pub(crate) mod scan;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod txn;
mod value;
pub(crate) mod verify;
pub(crate) mod watch;

use crate::args::{Args, Command};
use crate::exit::Error;
use std::process::ExitCode;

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
        Command::Cert(cert) => cert.run(),
        Command::Auth(auth) => auth.run(&shared).await,
        Command::Token(token) => token.run(&shared).await,
        Command::Conflicts(conflicts) => conflicts.run(&shared).await,
        Command::Verify(verify) => verify.run(&shared).await,
        Command::Backup(backup) => backup.run(&shared).await,
        Command::Export(export) => export.run(&shared).await,
        Command::Import(import) => import.run(&shared).await,
        Command::Status => status::run(&shared).await,
        Command::Top(top) => top.run(&shared).await,
        Command::Reload => reload::run(&shared).await,
        Command::LogLevel(level) => level.run(&shared).await,
        Command::AdvanceClock(advance) => advance.run(&shared).await,
        Command::Bench(bench) => bench.run(&shared).await,
        Command::Demo(demo) => demo.run().await,
        Command::Completion(completion) => completion.run(),
        Command::Man(man) => man.run(),
    }
}
