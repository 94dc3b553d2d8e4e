//! Catches termination signals, for commands that clean up before they exit.

use crate::exit::Error;
use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Handlers for SIGHUP, SIGINT and SIGTERM.
pub(crate) struct Signals {
    /// `None` under `nohup`.
    hangup: Option<Signal>,
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub(crate) fn listen() -> Result<Signals, Error> {
        let listen =
            |kind| signal(kind).map_err(|error| Error::io("cannot listen for signals", &error));
        Ok(Signals {
            hangup: (!is_ignored(libc::SIGHUP))
                .then(|| listen(SignalKind::hangup()))
                .transpose()?,
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// Waits for a signal and returns its conventional exit code.
    pub(crate) async fn next(&mut self) -> u8 {
        tokio::select! {
            Some(_) = OptionFuture::from(self.hangup.as_mut().map(Signal::recv)) => 129,
            _ = self.interrupt.recv() => 130,
            _ = self.terminate.recv() => 143,
        }
    }
}

/// Whether this process ignores a signal, as it does SIGHUP under `nohup`. Listening for the signal ends that.
#[allow(unsafe_code, reason = "std cannot read a signal's disposition")]
pub(crate) fn is_ignored(signal: i32) -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and without a new action the call only writes to it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}
