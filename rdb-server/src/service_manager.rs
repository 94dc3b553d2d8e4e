//! Notifies the service manager at `NOTIFY_SOCKET`, if there is one (systemd with `Type=notify`).
//!
//! Sends READY, RELOADING, STOPPING, STATUS and watchdog keep-alives.
//!
//! READY means that both ports are served, not that `/readyz` succeeds. A new store may wait days for the other
//! initial members. A boot, an upgrade or a script that starts machines in sequence must not block on that or kill
//! the store. STATUS shows what the store is waiting for.

use sd_notify::NotifyState;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// The interval between status checks and watchdog keep-alives.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a notification. A lost one does not affect the store, so failures are only logged at debug level.
fn send_notification(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "could not notify the service manager");
    }
}

fn has_notify_socket() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some_and(|socket| !socket.is_empty())
}

/// Reports that the ports are served.
pub fn ready() {
    send_notification(&[NotifyState::Ready]);
}

/// Reports that a configuration reload has started. [`ready`] reports its end.
pub fn reloading() {
    // `Type=notify-reload` (systemd 253) matches the notification to its reload request by timestamp.
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send_notification(&[NotifyState::Reloading, now]),
        Err(error) => tracing::debug!(%error, "could not notify the service manager of the reload"),
    }
}

/// Reports that the store is shutting down.
pub fn stopping() {
    send_notification(&[NotifyState::Stopping, NotifyState::Status("leaving")]);
}

/// Reports why the store failed to start or stopped.
pub fn failed(why: &str) {
    send_notification(&[NotifyState::Status(&one_line(why))]);
}

/// Keeps the status updated with the reason why the store is not ready, and sends watchdog keep-alives. Never returns.
///
/// A keep-alive only means that this runtime still runs tasks. A restart does not help a store that is waiting or has
/// no quorum.
pub async fn report_status(missing: impl Fn() -> Option<String>) {
    if !has_notify_socket() {
        return std::future::pending().await;
    }
    let watchdog = sd_notify::watchdog_enabled();
    // Twice per watchdog period, as systemd recommends.
    let every = watchdog.map_or(POLL_INTERVAL, |limit| POLL_INTERVAL.min(limit / 2));
    let mut ticks = tokio::time::interval(every.max(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_status = None;
    loop {
        ticks.tick().await;
        let status = missing().map_or_else(
            || "serving".to_owned(),
            |missing| format!("not ready: {}", one_line(&missing)),
        );
        if last_status.as_ref() != Some(&status) {
            send_notification(&[NotifyState::Status(&status)]);
            last_status = Some(status);
        }
        if watchdog.is_some() {
            send_notification(&[NotifyState::Watchdog]);
        }
    }
}

/// A newline would terminate the notification field.
fn one_line(text: &str) -> String {
    text.replace(['\n', '\r'], " ")
}
