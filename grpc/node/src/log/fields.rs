//! The fields of an event without those that are empty, on one line for text and as an object for
//! JSON.

use base::text::{escape_controls, printable};
use serde_json::{Map, Value, json};
use std::fmt::{self, Write as _};
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
};

/// Field of the message itself.
const MESSAGE: &str = "message";

/// Writes `message name=value name="text"`.
pub(crate) struct TextFields;

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut text = TextVisitor::default();
        fields.record(&mut text);
        write!(writer, "{}{}", text.message, text.fields)
    }
}

#[derive(Default)]
struct TextVisitor {
    message: String,
    /// Each with a space before it.
    fields: String,
}

impl Visit for TextVisitor {
    fn record_str(&mut self, field: &Field, text: &str) {
        match field.name() {
            MESSAGE => self.message = printable(text),
            _ if text.is_empty() => {}
            name => drop(write!(self.fields, " {name}={text:?}")),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // One event is one line, and another machine's text sends no commands to the terminal.
        let text = printable(&format!("{value:?}"));
        match field.name() {
            MESSAGE => self.message = text,
            _ if text.is_empty() => {}
            name => drop(write!(self.fields, " {name}={text}")),
        }
    }
}

/// Writes `{"timestamp":…,"level":…,"fields":{"message":…,…},"target":…}`.
pub(crate) struct JsonFormat;

impl<S, N> FormatEvent<S, N> for JsonFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (mut time, mut fields) = (String::new(), JsonVisitor::default());
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        event.record(&mut fields);
        let (level, target) = (event.metadata().level().as_str(), event.metadata().target());
        let (fields, target) = (Value::Object(fields.0).to_string(), json!(target));
        let fields = escape_controls(&fields);
        writeln!(
            writer,
            r#"{{"timestamp":"{time}","level":"{level}","fields":{fields},"target":{target}}}"#
        )
    }
}

#[derive(Default)]
struct JsonVisitor(Map<String, Value>);

impl JsonVisitor {
    fn insert(&mut self, field: &Field, value: Value) {
        if value != "" {
            self.0.insert(field.name().to_owned(), value);
        }
    }
}

impl Visit for JsonVisitor {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, json!(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, json!(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, json!(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, json!(value));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, json!(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert(field, json!(format!("{value:?}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::tests::written_by;
    use tracing_subscriber::fmt::layer;

    fn log_examples() {
        let (error, none) = ("disk\nfull", None::<u64>);
        let who = "a \"b\"";
        tracing::warn!(instance = "", %error, exit_code = none, count = 2, who, "it failed");
    }

    #[test]
    fn text_has_no_empty_fields_and_one_line_for_each_event() {
        let text =
            written_by(|file| layer().fmt_fields(TextFields).with_writer(file), log_examples);
        let expected = r#"it failed error=disk full count=2 who="a \"b\"""#;
        assert!(text.ends_with(&format!("{expected}\n")) && text.lines().count() == 1, "{text}");
    }

    #[test]
    fn json_has_no_empty_fields_and_numbers_as_numbers() {
        let text =
            written_by(|file| layer().event_format(JsonFormat).with_writer(file), log_examples);
        let event: Value = serde_json::from_str(&text).unwrap();
        let fields = json!({
            "message": "it failed", "error": "disk\nfull", "count": 2, "who": "a \"b\"",
        });
        assert_eq!((&event["level"], &event["fields"]), (&json!("WARN"), &fields), "{text}");
        let time = event["timestamp"].as_str().unwrap();
        assert!(humantime::parse_rfc3339(time).is_ok(), "{time}");
    }
}
