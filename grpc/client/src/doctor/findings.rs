//! The findings of `ringforge doctor`, printed as a table or as JSON.

use base::text::printable;
use serde_json::json;
use std::fmt;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Ok,
    /// A node starts, but works less well than it could.
    Warning,
    /// A node does not start, or can't do what its settings demand.
    Error,
}

impl Severity {
    const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

#[derive(Debug)]
struct Finding {
    topic: &'static str,
    state: Severity,
    text: String,
    /// Empty if nothing needs a remedy.
    remedy: String,
}

/// All findings in order.
#[derive(Debug, Default)]
pub struct Findings {
    all: Vec<Finding>,
}

impl Findings {
    pub fn ok(&mut self, topic: &'static str, text: impl Into<String>) {
        self.push(topic, Severity::Ok, &text.into(), "");
    }

    pub fn warning(&mut self, topic: &'static str, text: impl Into<String>, remedy: &str) {
        self.push(topic, Severity::Warning, &text.into(), remedy);
    }

    pub fn error(&mut self, topic: &'static str, text: impl Into<String>, remedy: &str) {
        self.push(topic, Severity::Error, &text.into(), remedy);
    }

    fn push(&mut self, topic: &'static str, state: Severity, text: &str, remedy: &str) {
        let [text, remedy] = [text, remedy].map(printable);
        self.all.push(Finding { topic, state, text, remedy });
    }

    /// Whether there is no error.
    pub(crate) fn has_no_errors(&self) -> bool {
        self.count(Severity::Error) == 0
    }

    fn count(&self, state: Severity) -> usize {
        self.all.iter().filter(|finding| finding.state == state).count()
    }

    /// The findings as JSON.
    pub(crate) fn json(&self) -> String {
        let findings = self.all.iter().map(|finding| {
            let remedy = (!finding.remedy.is_empty()).then_some(&finding.remedy);
            json!({
                "topic": finding.topic,
                "state": finding.state.word(),
                "found": finding.text,
                "remedy": remedy,
            })
        });
        let report = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "errors": self.count(Severity::Error),
            "warnings": self.count(Severity::Warning),
            "findings": findings.collect::<Vec<_>>(),
        });
        format!("{report:#}\n")
    }
}

/// A table for people, with the remedy below each warning and error.
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.all.iter().map(|finding| finding.topic.len()).max().unwrap_or(0);
        for Finding { topic, state, text, remedy } in &self.all {
            writeln!(f, "{:<7}  {topic:<width$}  {text}", state.word())?;
            if !remedy.is_empty() {
                writeln!(f, "{:<7}  {:<width$}  -> {remedy}", "", "")?;
            }
        }
        let count = |state, noun: &str| match self.count(state) {
            1 => format!("1 {noun}"),
            many => format!("{many} {noun}s"),
        };
        writeln!(f, "{}, {}", count(Severity::Error, "error"), count(Severity::Warning, "warning"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings() -> Findings {
        let mut findings = Findings::default();
        findings.ok("kernel", "6.1");
        findings.warning("disk", "nearly\u{1b}[2J full", "make room");
        findings.error("io_uring", "forbidden", "allow it");
        findings
    }

    #[test]
    fn a_table_says_how_it_is_mended() {
        let expect = "\
ok       kernel    6.1
warning  disk      nearly [2J full
                   -> make room
error    io_uring  forbidden
                   -> allow it
1 error, 1 warning
";
        assert_eq!(findings().to_string(), expect);
        assert!(!findings().has_no_errors());
    }

    #[test]
    fn programs_read_the_same() {
        let json: serde_json::Value = serde_json::from_str(&findings().json()).unwrap();
        assert_eq!((&json["errors"], &json["warnings"]), (&json!(1), &json!(1)));
        assert_eq!(json["findings"][0]["remedy"], json!(null));
        assert_eq!(json["findings"][2]["state"], "error");
        assert_eq!(json["findings"][2]["remedy"], "allow it");
    }
}
