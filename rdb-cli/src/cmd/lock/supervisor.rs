//! The process that runs the command of `flaredb lock`, and the holder's handle to it.
//!
//! The holder sends [`Message`]s over a socket. Closing it, which the holder's death also does, ends the work. The
//! supervisor answers with one byte, the exit code, only if the work ended by itself.
//!
//! After starting the command, the supervisor moves to a new session, where neither the terminal nor a signal to the
//! holder's process group can stop it. Without a terminal, it gets a process group of its own before the command starts.

use super::work::Work;
use crate::{exit, signals};
use futures::StreamExt;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, setsid};
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

/// `flaredb` becomes a supervisor when it is started under this name, which `pkill flaredb` does not match.
pub(crate) const NAME: &str = "lock-supervisor";
/// Exit codes as in a shell.
pub(super) const CANNOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;
/// How often to look for processes that the command has left behind.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A tag and a 64-bit argument.
type Frame = [u8; 9];

#[derive(Clone, Copy)]
enum Message {
    /// The work may run until this [`monotonic`] time. The first one starts it.
    AllowUntil(Duration),
    Signal(Signal),
    /// A signal that the terminal has already sent to the holder's process group.
    KeyboardSignal(Signal),
}

impl Message {
    /// A failure needs no handling: the supervisor has ended, or will end the work when its time is up.
    fn send(self, mut socket: &UnixStream) {
        let (tag, argument) = match self {
            Message::AllowUntil(time) => (0, time.as_micros() as u64),
            Message::Signal(signal) => (1, signal.as_raw() as u64),
            Message::KeyboardSignal(signal) => (2, signal.as_raw() as u64),
        };
        let _ = socket.write_all(&[&[tag][..], &argument.to_le_bytes()].concat());
    }

    fn decode([tag, argument @ ..]: Frame) -> Option<Message> {
        let argument = u64::from_le_bytes(argument);
        let signal = Signal::from_named_raw(argument as i32);
        match tag {
            0 => Some(Message::AllowUntil(Duration::from_micros(argument))),
            1 => signal.map(Message::Signal),
            _ => signal.map(Message::KeyboardSignal),
        }
    }
}

/// The clock behind [`Instant`], as a number that two processes can compare.
#[allow(unsafe_code, reason = "std does not expose the clock's value")]
fn monotonic() -> Duration {
    // SAFETY: all zeros is a valid `timespec`, and the call writes only to it.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time);
        time
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The signals that are passed on to the work. One that is ignored, as under `nohup`, stays ignored for the command too.
/// Scripts ignore INT and QUIT in background jobs but may still send them, so those are always passed on.
fn forwarded() -> impl Iterator<Item = Signal> {
    let optional = [Signal::HUP, Signal::USR1, Signal::USR2].into_iter();
    optional.filter(|signal| !signals::is_ignored(signal.as_raw())).chain([
        Signal::INT,
        Signal::QUIT,
        Signal::TERM,
    ])
}

/// The holder's end.
pub(super) struct Supervisor {
    process: tokio::process::Child,
    sender: UnixStream,
    receiver: tokio::net::UnixStream,
}

impl Supervisor {
    /// Starts the supervisor, and forwards this process's signals from now on. `grace` is the time between TERM and KILL.
    pub(super) fn start(
        command: &[OsString],
        fencing_token: u64,
        grace: Duration,
    ) -> io::Result<Supervisor> {
        let mut signals = SignalsInfo::<WithRawSiginfo>::new(forwarded().map(Signal::as_raw))?;
        let (sender, theirs) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        fcntl_setfd(&theirs, FdFlags::empty())?;
        let program = match cfg!(target_os = "linux") {
            // Still this program after an upgrade has replaced its file.
            true => "/proc/self/exe".into(),
            false => std::env::current_exe()?,
        };
        let process = tokio::process::Command::new(program)
            .arg0(NAME)
            .arg(theirs.as_raw_fd().to_string())
            .arg(grace.as_millis().to_string())
            .args(command)
            .env("FLAREDB_FENCING_TOKEN", fencing_token.to_string())
            .spawn()?;
        let socket = sender.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            for info in signals.forever() {
                match Signal::from_named_raw(info.si_signo) {
                    Some(signal @ (Signal::INT | Signal::QUIT)) if is_from_kernel(&info) => {
                        Message::KeyboardSignal(signal).send(&socket);
                    }
                    Some(signal) => Message::Signal(signal).send(&socket),
                    None => {}
                }
            }
        })?;
        Ok(Supervisor {
            process,
            receiver: tokio::net::UnixStream::from_std(sender.try_clone()?)?,
            sender,
        })
    }

    pub(super) fn allow_until(&self, deadline: Instant) {
        // In this order, a pause between the two readings makes the deadline earlier.
        let until = monotonic() + deadline.saturating_duration_since(Instant::now());
        Message::AllowUntil(until).send(&self.sender);
    }

    pub(super) fn end_work(&self) {
        let _ = self.sender.shutdown(Shutdown::Write);
    }

    /// Waits for the supervisor to exit. Returns the command's exit code if the work ended by itself.
    pub(super) async fn finished(&mut self) -> Option<u8> {
        let _ = self.process.wait().await;
        self.receiver.read_u8().await.ok()
    }
}

/// Only Linux reports the sender. Elsewhere, assume so whenever there is a terminal.
fn is_from_kernel(info: &libc::siginfo_t) -> bool {
    !cfg!(target_os = "linux") || info.si_code > 0
}

/// Runs the supervisor, whose arguments are `SOCKET GRACE_MS COMMAND...`.
pub(crate) fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let number = |at: usize| args.get(at)?.to_str()?.parse::<u64>().ok();
    let (Some(socket @ 3..), Some(grace_ms), Some(command @ [_, ..])) =
        (number(0), number(1), args.get(2..))
    else {
        exit::note("flaredb: only `flaredb lock` starts a supervisor");
        return ExitCode::from(exit::USAGE);
    };
    #[allow(unsafe_code, reason = "std cannot take an inherited descriptor")]
    // SAFETY: the holder opened this descriptor for the supervisor, and nothing else in this process uses it.
    let socket = unsafe { UnixStream::from_raw_fd(socket as RawFd) };
    // For `ps`, which would show "exe".
    let _ = fs::write("/proc/self/comm", NAME);
    let supervised = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .and_then(|it| it.block_on(supervise(socket, Duration::from_millis(grace_ms), command)));
    match supervised {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::report(&exit::Error::io("cannot supervise the command", &error)),
    }
}

async fn supervise(socket: UnixStream, grace: Duration, command: &[OsString]) -> io::Result<()> {
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    socket.set_nonblocking(true)?;
    let (receiver, mut sender) = tokio::net::UnixStream::from_std(socket)?.into_split();
    let from_holder = futures::stream::unfold(receiver, async |mut receiver| {
        let mut frame = Frame::default();
        receiver.read_exact(&mut frame).await.ok()?;
        Some((Message::decode(frame)?, receiver))
    });
    let mut from_holder = Box::pin(from_holder);
    // systemd signals every process of a service, and a command may signal its parent.
    let mut signals = futures::stream::SelectAll::new();
    for kind in forwarded() {
        let mut listener = signal(SignalKind::from_raw(kind.as_raw()))?;
        let arrivals = futures::stream::poll_fn(move |context| listener.poll_recv(context));
        signals.push(arrivals.map(move |()| kind));
    }
    // Until `setsid`, the terminal could stop this process while the work runs on. The command does not inherit handlers.
    for stop in [Signal::TSTP, Signal::TTIN].map(Signal::as_raw) {
        if !signals::is_ignored(stop) {
            drop(signal(SignalKind::from_raw(stop))?); // the handler stays installed
        }
    }
    let mut child_ended = signal(SignalKind::child())?;
    let mut until = match from_holder.next().await {
        Some(Message::AllowUntil(until)) if monotonic() < until => until,
        Some(Message::Signal(signal) | Message::KeyboardSignal(signal)) => {
            return sender.write_u8(128 + signal.as_raw() as u8).await;
        }
        _ => return Ok(()),
    };
    let mut work = match Work::start(command) {
        Ok(work) => work,
        Err(error) => {
            let program = command[0].display();
            exit::note(&format!("flaredb: cannot run {program}: {error}"));
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            let code = if is_missing { NOT_FOUND } else { CANNOT_RUN };
            return sender.write_u8(code).await;
        }
    };
    let holder_group = work.descendants.root.map(|it| it.group);
    // Fails only for a group leader, which this process is without a terminal.
    let _ = setsid();
    loop {
        let code = work.reap();
        if let Some(code) = code.filter(|_| !work.has_processes()) {
            return sender.write_u8(code).await;
        }
        tokio::select! {
            biased;
            message = from_holder.next() => match message {
                Some(Message::AllowUntil(later)) => until = later,
                Some(Message::Signal(signal)) => work.signal(signal, None),
                Some(Message::KeyboardSignal(signal)) => work.signal(signal, holder_group),
                None => break,
            },
            () = sleep(until.saturating_sub(monotonic())) => break,
            Some(signal) = signals.next() => work.signal(signal, None),
            _ = child_ended.recv() => {}
            () = sleep(POLL_INTERVAL), if code.is_some() => {}
        }
    }
    let kill_at = until.min(monotonic()) + grace;
    if monotonic() < kill_at {
        work.signal(Signal::TERM, None);
        // A stopped process cannot handle TERM.
        work.signal(Signal::CONT, None);
    }
    while work.reap().is_none() && monotonic() < kill_at {
        let left = kill_at.saturating_sub(monotonic());
        let _ = tokio::time::timeout(left, child_ended.recv()).await;
    }
    work.signal(Signal::KILL, None);
    work.descendants.kill().await;
    Ok(())
}
