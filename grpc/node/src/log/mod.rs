//! The log on stderr: its format and its level, which can change while the node runs.

pub(crate) mod fields;
pub(crate) mod journald;
pub(crate) mod repeated_lines;

use crate::log::{
    fields::{JsonFormat, TextFields},
    journald::JournaldFormat,
    repeated_lines::RepeatedLines,
};
use config::{LogFormat, LogLevel, LogSettings};
use std::io::IsTerminal;
use tracing_subscriber::{
    Registry,
    filter::{LevelFilter, Targets},
    layer::SubscriberExt,
    reload::{self, Handle},
    util::SubscriberInitExt,
};

/// Changes the level of the log.
pub(crate) struct LogControl {
    level: Handle<Targets, Registry>,
    repeated_lines: RepeatedLines,
}

/// Starts the log. Call it once in a process.
pub(crate) fn start_log(settings: LogSettings) -> LogControl {
    let (filter, switch) = reload::Layer::new(level_filter(settings.level));
    let lines = tracing_subscriber::fmt::layer()
        .fmt_fields(TextFields)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let repeats = RepeatedLines::new();
    let log = tracing_subscriber::registry().with(filter).with(repeats.clone());
    match settings.format {
        LogFormat::Text => log.with(lines).init(),
        LogFormat::Json => log.with(lines.event_format(JsonFormat)).init(),
        LogFormat::Journald => log.with(lines.event_format(JournaldFormat::new())).init(),
    }
    if settings.format != LogFormat::Text {
        std::panic::set_hook(Box::new(|panic| {
            tracing::error!("{}", panic.to_string().replace('\n', " "));
            // As in every format: see `main`.
            std::process::abort();
        }));
    }
    LogControl { level: switch, repeated_lines: repeats }
}

impl LogControl {
    /// Reports suppressed lines as long as it is polled.
    pub(crate) fn report_suppressed(&self) -> impl Future<Output = ()> + use<> {
        self.repeated_lines.clone().report_suppressed()
    }

    /// Logs nothing below this level from now on.
    pub(crate) fn set_level(&self, level: LogLevel) {
        if let Err(error) = self.level.reload(level_filter(level)) {
            tracing::error!(%error, "can't change the log level");
        }
    }
}

fn level_filter(level: LogLevel) -> Targets {
    let level = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    // `memberlist` logs each lost packet as an error. The engine logs what matters of it, once.
    Targets::new().with_default(level).with_target("memberlist", LevelFilter::OFF)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::{fs::File, sync::Arc};
    use tracing_subscriber::Layer;

    /// What a layer writes of the events that `log` makes.
    pub(crate) fn written_by<L>(layer: impl FnOnce(Arc<File>) -> L, log: fn()) -> String
    where
        L: Layer<Registry> + Send + Sync + 'static,
    {
        let written = tempfile::NamedTempFile::new().unwrap();
        let layer = layer(Arc::new(written.reopen().unwrap()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        std::fs::read_to_string(written.path()).unwrap()
    }
}
