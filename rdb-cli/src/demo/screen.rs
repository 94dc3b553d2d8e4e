//! Prints timestamped lines to stdout, and a progress bar to stderr if that is a terminal.

use crate::exit::Error;
use crate::output;
use indicatif::{ProgressBar, ProgressStyle};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Screen {
    started: Instant,
    bar: ProgressBar,
}

impl Screen {
    pub(super) fn new() -> Screen {
        let bar = ProgressBar::new_spinner();
        bar.enable_steady_tick(Duration::from_millis(100));
        Screen { started: Instant::now(), bar }
    }

    /// Prints a line, prefixed with the elapsed time.
    pub(super) fn say(&self, text: impl Display) -> Result<(), Error> {
        let seconds = self.started.elapsed().as_secs_f64();
        self.plain(&format!("[{seconds:5.1} s] {text}"))
    }

    /// Prints a line without a prefix.
    pub(super) fn plain(&self, text: &str) -> Result<(), Error> {
        self.bar.suspend(|| output::line(text))
    }

    /// Prints a line in colour, without a prefix.
    pub(super) fn coloured(&self, colour: output::Colour, text: &str) -> Result<(), Error> {
        self.bar.suspend(|| output::headed(colour, text))
    }

    /// Shows a spinner with a description of the current step.
    pub(super) fn doing(&self, text: impl Into<String>) {
        self.bar.set_style(ProgressStyle::default_spinner());
        self.bar.set_message(text.into());
    }

    /// Shows a progress bar of `total` steps, and returns it for the caller to advance.
    pub(super) fn counting(&self, what: &'static str, total: u64) -> ProgressBar {
        // The template is a valid constant, so the fallback to the default style is never used.
        let style = ProgressStyle::with_template("{msg} {bar:30} {pos}/{len} {per_sec}");
        self.bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        self.bar.reset();
        self.bar.set_length(total);
        self.bar.set_message(what);
        self.bar.clone()
    }

    /// Removes the progress bar.
    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Formats a number with thousands separators: 12,345.
pub(super) fn grouped(number: impl TryInto<u64>) -> String {
    let digits = number.try_into().unwrap_or(u64::MAX).to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a duration: 850 us, 12 ms, 2.1 s.
pub(super) fn spent(time: Duration) -> String {
    match time.as_micros() {
        micros @ 0..1_000 => format!("{micros} us"),
        micros @ 1_000..10_000 => format!("{:.1} ms", micros as f64 / 1e3),
        micros @ 10_000..1_000_000 => format!("{:.0} ms", micros as f64 / 1e3),
        micros => format!("{:.1} s", micros as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_durations() {
        for (number, text) in [(0u64, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")]
        {
            assert_eq!(grouped(number), text);
        }
        for (micros, text) in
            [(850, "850 us"), (1_250, "1.2 ms"), (412_300, "412 ms"), (2_149_000, "2.1 s")]
        {
            assert_eq!(spent(Duration::from_micros(micros)), text);
        }
    }
}
