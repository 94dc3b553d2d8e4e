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
            hangup: (!is_hangup_ignored())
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

/// Only Linux reports this without unsafe code. SIGHUP is the lowest bit of the mask.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.is_some_and(|mask| u128::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}
