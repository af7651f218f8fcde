//! What a node prints at start: the machine, the addresses, and what it serves.

use config::{LogFormat, NodeSettings};
use pages::ClientAccess;
use std::{
    fmt,
    io::{self, Write as _},
};

/// The lines that a node prints at start.
#[derive(Debug, Default)]
pub struct StartupReport {
    version: &'static str,
    lines: Vec<(&'static str, String)>,
    /// What to do next. Only people get it.
    advice: String,
}

impl StartupReport {
    pub(crate) fn new(version: &'static str) -> Self {
        Self { version, ..Self::default() }
    }

    /// Prints the lines for people, or logs each as an event for programs.
    pub(crate) fn publish(&self, format: LogFormat) {
        if format == LogFormat::Text {
            // Whoever read it may be gone, or the disk be full. The node serves all the same.
            let _ = write!(io::stdout(), "{self}{}", self.advice);
            return;
        }
        tracing::info!("ringforge {}", self.version);
        self.lines.iter().for_each(|(name, value)| tracing::info!("{name} {value}"));
    }

    pub(crate) fn add(&mut self, name: &'static str, value: impl Into<String>) {
        self.lines.push((name, value.into()));
    }

    /// Adds the address of the pages on the gRPC port, and how a client begins.
    pub(crate) fn add_first_steps(
        &mut self,
        settings: &NodeSettings,
        access: &ClientAccess,
        is_cache_only: Option<bool>,
    ) {
        self.add("pages", access.pages_url());
        self.advice = match settings.auth.tokens {
            Some(_) => {
                "\n`ringforge invite NAME` gives a person or a CI system access.\n".to_owned()
            }
            None => format!("\nAdd to .bazelrc:\n\n{}\n", access.bazelrc(is_cache_only)),
        };
    }

    /// Adds the lines of another report.
    pub(crate) fn append(&mut self, mut other: Self) {
        self.lines.append(&mut other.lines);
    }

    /// The last line with this name; empty if there is none.
    pub fn value_of(&self, name: &str) -> &str {
        let line = self.lines.iter().rev().find(|(line, _)| *line == name);
        line.map_or("", |(_, value)| value.as_str())
    }
}

impl fmt::Display for StartupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "ringforge {}", self.version)?;
        for (name, value) in &self.lines {
            writeln!(f, "  {name:<12} {value}")?;
        }
        Ok(())
    }
}
