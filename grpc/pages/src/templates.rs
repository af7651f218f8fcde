//! Renders templates. Every value is escaped unless a template produced it.
//!
//! | Filter | Input | Output |
//! |---|---|---|
//! | `count`, `size` | a number; bytes | `1 234`; `1.5 MiB` |
//! | `percent(whole)` | a part | `33.3 %` |
//! | `duration`, `micros` | milliseconds; microseconds | `1 min 5 s` |
//! | `ago`, `time` | Unix milliseconds | `3 min 2 s ago`; `2026-01-31 12:00:00 UTC` |
//! | `short(length)` | text | its start, with `…` if it was cut |
//! | `hash(length=8)` | a digest or an ID | the start of the hash |
//! | `url` | text | a path segment or a query value |
//! | `shell` | text | one word of a shell command |
//! | `terminal` | text with escape sequences | spans for the macro `console` |
//! | `terminal_lines` | the same | the spans of each line |

use base::{
    clock::unix_ms,
    text::{
        format_count, format_duration, format_percent, format_size, is_control, shell_word,
        url_encode,
    },
};
use minijinja::{
    AutoEscape, Environment, Error, Output, State, UndefinedBehavior, Value, syntax::SyntaxConfig,
    value::Serde,
};
use reports::terminal;
use std::{
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The end of the year 9999, beyond which RFC 3339 has no dates.
const UNIX_MILLIS_MAX: u64 = 253_402_300_799_000;

#[derive(Clone, Copy)]
pub(crate) struct Template {
    pub name: &'static str,
    pub source: &'static str,
}

/// Embeds a file of the directory `templates`.
macro_rules! template {
    ($name:literal) => {
        $crate::templates::Template {
            name: $name,
            source: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/templates/", $name)),
        }
    };
}
pub(crate) use template;

/// The templates that others extend or import.
const SHARED: &[Template] = &[
    template!("layout.html"),
    template!("parts.html"),
    template!("action_parts.html"),
    template!("build_parts.html"),
    template!("event_parts.html"),
    template!("timeline.html"),
];

static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = Environment::new();
    if let Ok(syntax) = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build() {
        environment.set_syntax(syntax);
    }
    environment.set_auto_escape_callback(|_| AutoEscape::Html);
    environment.set_formatter(write_escaped);
    // Views omit unset message fields, whose own fields then count as empty.
    environment.set_undefined_behavior(UndefinedBehavior::Chainable);
    add_filters(&mut environment);
    for Template { name, source } in SHARED {
        if let Err(error) = environment.add_template(name, source) {
            tracing::error!(%error, "a template is invalid");
        }
    }
    environment
});

pub(crate) fn render(template: Template, view: &serde_json::Value) -> Result<String, Error> {
    ENVIRONMENT.render_named_str(template.name, template.source, Serde(view))
}

fn add_filters(environment: &mut Environment<'_>) {
    environment.add_filter("count", |count: Value| format_count(unsigned(&count)));
    environment.add_filter("size", |bytes: Value| format_size(unsigned(&bytes)));
    environment.add_filter("percent", |part: Value, whole: Value| {
        format_percent(unsigned(&part), unsigned(&whole))
    });
    environment.add_filter("duration", |millis: Value| match unsigned(&millis) {
        0 => "0 ms".to_owned(),
        millis => format_duration(Duration::from_millis(millis)),
    });
    environment.add_filter("micros", |micros: Value| {
        format_duration(Duration::from_micros(unsigned(&micros)))
    });
    environment.add_filter("ago", |at: Value| {
        let now = unix_ms(SystemTime::now()).unsigned_abs();
        let millis = now.saturating_sub(unsigned(&at)).max(1);
        format!("{} ago", format_duration(Duration::from_millis(millis)))
    });
    environment.add_filter("time", |at: Value| {
        let at = UNIX_EPOCH + Duration::from_millis(unsigned(&at).min(UNIX_MILLIS_MAX));
        humantime::format_rfc3339_seconds(at).to_string().replace('T', " ").replace('Z', " UTC")
    });
    environment.add_filter("short", |value: Value, length: usize| {
        let text = text(&value);
        match text.char_indices().nth(length) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.to_owned(),
        }
    });
    environment.add_filter("hash", |value: Value, length: Option<usize>| {
        let hash = text(&value).strip_prefix("blake3/").unwrap_or(text(&value));
        hash.chars().take(length.unwrap_or(8)).collect::<String>()
    });
    environment.add_filter("url", |value: Value| url_encode(text(&value)));
    environment.add_filter("shell", |value: Value| shell_word(text(&value)));
    environment
        .add_filter("terminal", |value: Value| Value::from(Serde(terminal::spans(text(&value)))));
    environment.add_filter("terminal_lines", |value: Value| {
        Value::from(Serde(terminal::lines(text(&value))))
    });
}

/// Zero for what is absent or negative.
fn unsigned(value: &Value) -> u64 {
    let rounded = || f64::try_from(value.clone()).unwrap_or_default() as u64;
    u64::try_from(value.clone()).unwrap_or_else(|_| rounded())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Escapes text for element content and quoted attributes. Unlike the default formatter, it also
/// replaces control characters, which could reorder the text around them.
fn write_escaped(out: &mut Output, _: &mut State, value: &Value) -> Result<(), Error> {
    if value.is_safe() {
        return Ok(out.write_str(text(value))?);
    }
    if value.is_none() || value.is_undefined() {
        return Ok(());
    }
    let text = value.to_string();
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            '\n' | '\t' => escaped.push(letter),
            letter if is_control(letter) => escaped.push(char::REPLACEMENT_CHARACTER),
            letter => escaped.push(letter),
        }
    }
    Ok(out.write_str(&escaped)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::text::query_value;
    use serde_json::json;

    #[test]
    fn values_are_escaped_and_formatted() {
        for (source, value, expected) in [
            ("{{ v }}", json!("\"><b>'&"), "&quot;&gt;&lt;b&gt;&#39;&amp;"),
            ("{{ v }}", json!("a\u{1b}\u{202e}\n\0"), "a\u{fffd}\u{fffd}\n\u{fffd}"),
            ("{{ v }}", json!(["<"]), "[&#39;&lt;&#39;]"),
            ("{{ v }}{{ absent.field }}{{ absent|count }}", json!(null), "0"),
            ("{% macro m(x) %}<i>{{ x }}</i>{% endmacro %}{{ m(v) }}", json!("<"), "<i>&lt;</i>"),
            ("{{ v|short(2) }}", json!("üüü"), "üü…"),
            ("{{ v|hash(2) }}", json!("blake3/abcd/1"), "ab"),
            ("{{ v|duration }}", json!(-5), "0 ms"),
            ("{{ v|time }}", json!(i64::MAX), "9999-12-31 23:59:59 UTC"),
        ] {
            let page = render(Template { name: "test", source }, &json!({"v": value})).unwrap();
            assert_eq!(page, expected, "{source}");
        }
    }

    #[test]
    fn instance_names_survive_url_encoding() {
        for instance in ["a/b", "<script>&\"'", "ü +%41", "a&instance=b"] {
            let query = format!("instance={}", url_encode(instance));
            assert!(!query.contains(['<', '"', '\'', ' ']), "{query}");
            assert_eq!(query_value(&query, "instance").as_deref(), Some(instance));
        }
        for (query, value) in [("", None), ("instance", None), ("instance=%4", Some("%4"))] {
            assert_eq!(query_value(query, "instance").as_deref(), value);
        }
    }
}
