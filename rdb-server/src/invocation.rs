//! The arguments of the process, and the command that runs it again.
//!
//! Every user of the host can read a command line, and a pipe can be read only once. So the new process gets its arguments
//! and the contents of its pipes on standard input, and its command line has no secrets.

use rdb_server::config::hide_secrets;
use rdb_server::inputs::STREAMS;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// On Linux, still this program after an upgrade has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Set in a process whose standard input has a [`Handover`].
const INHERITS: &str = "RDB_SERVER_INHERITS";

/// The arguments, and each stream with its path.
type Handover = (Vec<OsString>, Vec<(OsString, Vec<u8>)>);

static ARGS: OnceLock<Vec<OsString>> = OnceLock::new();

/// Call it first. Returns the arguments that the user gave.
pub(crate) fn begin() -> io::Result<&'static [OsString]> {
    let mut args = Vec::from_iter(std::env::args_os());
    if std::env::var_os(INHERITS).is_some() {
        let mut stdin = io::stdin().lock();
        stdin.read_exact(&mut [0])?;
        let (inherited, streams): Handover = serde_json::from_reader(stdin)?;
        STREAMS.lock().extend(streams.into_iter().map(|(path, bytes)| (path.into(), bytes)));
        args = inherited;
        restore_name(&args);
    }
    Ok(ARGS.get_or_init(|| args))
}

/// Gives a process that was started as [`OWN_PROGRAM`] its name back, for `ps` and the system log.
fn restore_name(args: &[OsString]) {
    if let Some(name) = args.first().and_then(|it| Path::new(it).file_name()) {
        // The store works under any name.
        let _ = std::fs::write("/proc/self/comm", name.as_encoded_bytes());
    }
}

/// Whether the command line of this process holds a password.
pub(crate) fn shows_secrets() -> bool {
    let args = Vec::from_iter(std::env::args_os());
    hide_secrets(&args) != args
}

/// The command that runs this program with the same inputs.
pub(crate) fn again() -> io::Result<Command> {
    let args = ARGS.get().cloned().unwrap_or_default();
    let program = match Path::new(OWN_PROGRAM).exists() {
        true => PathBuf::from(OWN_PROGRAM),
        false => std::env::current_exe()?,
    };
    let (mut shown, mut command) = (hide_secrets(&args).into_iter(), Command::new(program));
    command.arg0(shown.next().unwrap_or_default()).args(shown).env(INHERITS, "1");
    let streams = STREAMS.lock().clone().into_iter().map(|(path, bytes)| (path.into(), bytes));
    let handover: Handover = (args, streams.collect());
    let mut file = unnamed_file()?;
    // The zero byte keeps a reader of a link to standard input from taking this for text.
    file.write_all(&[&[0], &*serde_json::to_vec(&handover)?].concat())?;
    file.rewind()?;
    command.stdin(file);
    Ok(command)
}

/// It needs no writable directory, and never reaches a disk.
#[cfg(target_os = "linux")]
fn unnamed_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("inputs", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file() -> io::Result<File> {
    tempfile::tempfile()
}
