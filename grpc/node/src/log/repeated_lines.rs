//! Limits repeated warnings and errors, such as those of a disk that fails every request: a few of
//! each kind are logged, then a count of the rest. Lines below a warning are never suppressed.

use base::log_limiter::LogLimiter;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};
use tracing::{
    Event, Level, Subscriber,
    callsite::Identifier,
    field::{Field, Visit},
};
use tracing_subscriber::layer::{Context, Layer};

/// How often the counts of suppressed lines are logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// One entry for each place in the program that has logged a warning or an error. The lock costs no
/// more than the lock of stderr, which every line takes next.
#[derive(Clone)]
pub(crate) struct RepeatedLines {
    started_at: Instant,
    by_callsite: Arc<Mutex<HashMap<Identifier, CallsiteLines>>>,
}

/// The lines of one place in the program.
struct CallsiteLines {
    level: Level,
    lines: LogLimiter,
    /// The message of the first suppressed line.
    first_suppressed: String,
}

impl RepeatedLines {
    pub(crate) fn new() -> Self {
        Self { started_at: Instant::now(), by_callsite: Arc::default() }
    }

    /// Logs the counts of suppressed lines as long as it is polled.
    pub(crate) async fn report_suppressed(self) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            self.report_suppressed_once(self.started_at.elapsed());
        }
    }

    fn report_suppressed_once(&self, now: Duration) {
        for (level, like, count) in self.take_suppressed(now) {
            match level {
                Level::ERROR => tracing::error!(count, like, "similar lines were suppressed"),
                _ => tracing::warn!(count, like, "similar lines were suppressed"),
            }
        }
    }

    fn take_suppressed(&self, now: Duration) -> Vec<(Level, String, u64)> {
        let mut kinds = self.by_callsite.lock();
        let told = kinds.values_mut().filter_map(|kind| {
            let count = kind.lines.take_omitted(now)?;
            Some((kind.level, std::mem::take(&mut kind.first_suppressed), count))
        });
        told.collect()
    }

    /// Whether this line is logged.
    fn is_logged(&self, event: &Event<'_>, now: Duration) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || metadata.module_path() == Some(module_path!()) {
            return true;
        }
        let mut kinds = self.by_callsite.lock();
        let kind = kinds.entry(metadata.callsite()).or_insert_with(|| CallsiteLines {
            level: *metadata.level(),
            lines: LogLimiter::for_bursts(),
            first_suppressed: String::new(),
        });
        let due = kind.lines.admit_unless_omitting(now);
        if !due && kind.first_suppressed.is_empty() {
            event.record(&mut MessageText(&mut kind.first_suppressed));
        }
        due
    }
}

impl<S: Subscriber> Layer<S> for RepeatedLines {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.is_logged(event, self.started_at.elapsed())
    }
}

/// Reads the message of an event without its fields.
struct MessageText<'a>(&'a mut String);

impl Visit for MessageText<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            *self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::{fmt::layer, layer::SubscriberExt, registry};

    #[test]
    fn a_flood_of_one_warning_is_cut_and_counted_and_others_are_heard() {
        let (repeats, written) = (RepeatedLines::new(), tempfile::NamedTempFile::new().unwrap());
        let lines = layer().with_ansi(false).with_writer(Arc::new(written.reopen().unwrap()));
        let log = registry().with(repeats.clone()).with(lines);
        tracing::subscriber::with_default(log, || {
            for number in 0..1000 {
                tracing::warn!(number, "the disk fails");
                tracing::info!(number, "asked for");
            }
            tracing::error!("something else");
            repeats.report_suppressed_once(repeats.started_at.elapsed() + Duration::from_secs(60));
        });
        let text = std::fs::read_to_string(written.path()).unwrap();
        let count = |words: &str| text.lines().filter(|line| line.contains(words)).count();
        assert_eq!((count("asked for"), count("something else")), (1000, 1));
        // The last line has the count.
        let said = count("the disk fails") - 1;
        assert!((1..100).contains(&said), "{said}");
        let last = text.lines().last().unwrap();
        let left = format!("count={} like=\"the disk fails\"", 1000 - said);
        assert!(last.contains(" WARN ") && last.contains(&left), "{last}");
    }
}
