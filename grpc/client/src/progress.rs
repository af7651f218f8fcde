//! A progress bar on standard error, if that is a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::time::{Duration, Instant};

/// The bar appears after this time.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const TEMPLATE: &str =
    "{bar:40} {percent:>3} % of {binary_total_bytes}, {binary_bytes_per_sec}, {eta}";

/// The bar is visible while this value exists.
pub struct Progress {
    bar: ProgressBar,
    started_at: Instant,
}

impl Progress {
    /// A bar for `all` bytes; 0 = unknown.
    pub fn new(all: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(all), ProgressDrawTarget::hidden());
        if let Ok(style) = ProgressStyle::with_template(TEMPLATE) {
            bar.set_style(style.progress_chars("#> "));
        }
        Self { bar, started_at: Instant::now() }
    }

    /// Sets the number of bytes that are done.
    pub fn set_position(&self, bytes: u64) {
        if self.bar.is_hidden() && self.started_at.elapsed() >= SHOWN_AFTER {
            // The bar stays hidden if stderr is no terminal.
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        self.bar.set_position(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// A line with a message and the elapsed time, for a wait of unknown length. It is cleared when it
/// is dropped.
pub fn spinner(message: &'static str) -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message(message);
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
        spinner.set_style(style);
    }
    spinner.enable_steady_tick(Duration::from_millis(200));
    spinner
}
