//! The log format for systemd's journal: each line begins with its priority, as sd-daemon(3)
//! defines it, and omits what the journal adds by itself. One event is one line.

use std::fmt;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{Compact, Format, Writer},
    },
    registry::LookupSpan,
};

/// Formats events for the journal.
pub(crate) struct JournaldFormat(Format<Compact, ()>);

impl JournaldFormat {
    pub(crate) fn new() -> Self {
        Self(Format::default().compact().without_time().with_level(false).with_ansi(false))
    }
}

impl<S, N> FormatEvent<S, N> for JournaldFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let priority = syslog_priority(*event.metadata().level());
        // The second of two lines would have no priority.
        writeln!(writer, "<{priority}>{}", line.trim_end().replace(['\n', '\r'], " "))
    }
}

/// The priority as in syslog(3).
const fn syslog_priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::{self, Write},
        sync::{Arc, Mutex},
    };
    use tracing_subscriber::{fmt::MakeWriter, util::SubscriberInitExt};

    #[derive(Clone, Default)]
    struct Written(Arc<Mutex<Vec<u8>>>);

    impl Write for Written {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl<'a> MakeWriter<'a> for Written {
        type Writer = Self;

        fn make_writer(&'a self) -> Self {
            self.clone()
        }
    }

    #[test]
    fn each_event_is_one_line_that_begins_with_its_priority() {
        let written = Written::default();
        let log = tracing_subscriber::fmt().event_format(JournaldFormat::new());
        let log = log.with_writer(written.clone()).finish().set_default();
        tracing::warn!(what = "a\nb", "it\nhappened");
        tracing::error!("bad");
        tracing::info!("good");
        drop(log);
        let text = String::from_utf8(written.0.lock().unwrap().clone()).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(lines[0].starts_with("<4>") && lines[0].contains("it happened"), "{text}");
        assert!(lines[0].contains(r#"what="a\nb""#), "{text}");
        assert!(lines[1].starts_with("<3>") && lines[2].starts_with("<6>"), "{text}");
    }
}
