//! `flaredb top`: a live status display.
//!
//! This module handles the terminal, key presses and polling, and always restores the terminal when
//! it returns. `model` and `screen` are pure, so their tests need no terminal.

pub(super) mod model;
mod screen;

use super::status::fetch::{Diagnosis, poll};
use crate::args::{Shared, duration};
use crate::exit::Error;
use crate::output;
use clap::Args;
use crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use model::Model;
use ratatui::DefaultTerminal;
use rdb_client::{Client, ClientError};
use screen::{ViewState, draw};
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// The interval at which the input thread checks whether it should exit.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of unhandled key presses. The input thread blocks when the queue is full.
const INPUT_QUEUE_LEN: usize = 16;

#[derive(Args, Debug)]
pub(crate) struct Top {
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration)]
    interval: Duration,
}

/// The action for an input event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Press {
    Quit,
    Up(usize),
    Down(usize),
    /// The terminal was resized.
    Redraw,
}

fn press(event: &Event) -> Option<Press> {
    let key = match event {
        Event::Resize(..) => return Some(Press::Redraw),
        Event::Key(key) if key.kind != KeyEventKind::Release => key,
        _ => return None,
    };
    match key.code {
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Some(Press::Quit),
        KeyCode::Char('q') | KeyCode::Esc => Some(Press::Quit),
        KeyCode::Up | KeyCode::Char('k') => Some(Press::Up(1)),
        KeyCode::Down | KeyCode::Char('j') => Some(Press::Down(1)),
        KeyCode::PageUp => Some(Press::Up(10)),
        KeyCode::PageDown => Some(Press::Down(10)),
        KeyCode::Home => Some(Press::Up(usize::MAX)),
        _ => None,
    }
}

impl Top {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
            return Err(Error::Usage(
                "`flaredb top` needs a terminal; use `flaredb status` instead (with -o json for scripts)"
                    .to_owned(),
            ));
        }
        let client = shared.client()?;
        // Poll before entering raw mode, so that an initial error prints as plain text.
        let first = poll(shared, &client).await?;
        let mut terminal = ratatui::try_init().map_err(|error| drawing(&error))?;
        let monitor = Monitor { first, shared: shared.clone(), client, every: self.interval };
        let ended = monitor.on(&mut terminal).await;
        ratatui::restore();
        ended.map(|()| ExitCode::SUCCESS)
    }
}

fn drawing(error: &io::Error) -> Error {
    Error::io("cannot draw on this terminal", error)
}

/// Polls a cluster and redraws the screen.
struct Monitor {
    first: Diagnosis,
    shared: Shared,
    client: Client,
    every: Duration,
}

impl Monitor {
    async fn on(self, terminal: &mut DefaultTerminal) -> Result<(), Error> {
        let (pressed, mut presses) = mpsc::channel(INPUT_QUEUE_LEN);
        let wanted = Arc::new(AtomicBool::new(true));
        let listens = wanted.clone();
        let listener = tokio::task::spawn_blocking(move || listen(&listens, &pressed));
        let ended = self.watch(terminal, &mut presses).await;
        wanted.store(false, Ordering::Relaxed);
        // The input thread exits at its next poll. Any remaining key presses are discarded.
        presses.close();
        let _ = listener.await;
        ended
    }

    async fn watch(
        self,
        terminal: &mut DefaultTerminal,
        presses: &mut mpsc::Receiver<Press>,
    ) -> Result<(), Error> {
        let mut view = ViewState { plain: !output::colours(), ..ViewState::default() };
        let (mut before, verdict) = self.first;
        let mut model = Model::of(None, &before, &verdict);
        // Poll in a separate task, so that a held key cannot starve status updates.
        let (updates, mut answers) = mpsc::channel(1);
        let mut poller = JoinSet::new();
        poller.spawn(poll_loop(self.shared, self.client, self.every, updates));
        loop {
            let show = |frame: &mut ratatui::Frame<'_>| draw(frame, &model, &view);
            terminal.draw(show).map_err(|error| drawing(&error))?;
            tokio::select! {
                press = presses.recv() => match press {
                    None | Some(Press::Quit) => return Ok(()),
                    Some(Press::Up(rows)) => view.skipped = view.skipped.saturating_sub(rows),
                    Some(Press::Down(rows)) => {
                        let last = model.namespaces.len().saturating_sub(1);
                        view.skipped = view.skipped.saturating_add(rows).min(last);
                    }
                    Some(Press::Redraw) => {}
                },
                answer = answers.recv() => match answer {
                    None => return Ok(()),
                    Some(Ok((answer, verdict))) => {
                        model = Model::of(Some(&before), &answer, &verdict);
                        before = answer;
                        view.stale.clear();
                    }
                    Some(Err(error)) => view.stale = why(&error),
                },
            }
        }
    }
}

/// Polls the status until the receiver is dropped.
async fn poll_loop(
    shared: Shared,
    client: Client,
    every: Duration,
    updates: mpsc::Sender<Result<Diagnosis, ClientError>>,
) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        if updates.send(poll(&shared, &client).await).await.is_err() {
            return;
        }
    }
}

/// Formats an error on one line.
fn why(error: &ClientError) -> String {
    error.to_string().replace('\n', " ")
}

/// Reads key presses. Runs on a blocking thread.
fn listen(wanted: &AtomicBool, pressed: &mpsc::Sender<Press>) {
    while wanted.load(Ordering::Relaxed) {
        let event = match event::poll(INPUT_POLL_INTERVAL) {
            Ok(false) => continue,
            Ok(true) => event::read(),
            Err(error) => Err(error),
        };
        // A read error means that the terminal is gone.
        let press = match event {
            Ok(event) => press(&event),
            Err(_) => Some(Press::Quit),
        };
        if let Some(press) = press
            && (pressed.blocking_send(press).is_err() || press == Press::Quit)
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossterm::event::KeyEvent;

    #[test]
    fn key_bindings_match_the_help_line() {
        let key = |code, modifiers| press(&Event::Key(KeyEvent::new(code, modifiers)));
        let plain = |code| key(code, KeyModifiers::NONE);
        assert_eq!(plain(KeyCode::Char('q')), Some(Press::Quit));
        assert_eq!(plain(KeyCode::Esc), Some(Press::Quit));
        assert_eq!(key(KeyCode::Char('c'), KeyModifiers::CONTROL), Some(Press::Quit));
        assert_eq!(plain(KeyCode::Char('c')), None);
        assert_eq!(plain(KeyCode::Down), Some(Press::Down(1)));
        assert_eq!(plain(KeyCode::PageUp), Some(Press::Up(10)));
        assert_eq!(press(&Event::Resize(1, 1)), Some(Press::Redraw));
        assert_eq!(press(&Event::FocusLost), None);
    }
}
