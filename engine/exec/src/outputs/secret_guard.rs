//! Keeps secrets out of an action's outputs. Those of a test are logs, so they are masked. An
//! artifact must not change, so it is omitted, and its action fails.

use crate::{action::prepare::PreparedAction, run::secrets::SecretValues};
use std::{fmt, sync::Arc};

/// Bazel sets these for tests. Unlike the mnemonic, they are covered by the action's digest.
const TEST_VARIABLES: [&str; 2] = ["TEST_TARGET", "XML_OUTPUT_FILE"];

/// The secrets of one run, and where they were found.
pub(crate) struct SecretGuard {
    pub(crate) values: Arc<SecretValues>,
    /// Whether files are masked instead of omitted.
    pub(crate) is_test: bool,
    /// The first output and its secret, for people.
    first: String,
    outputs: usize,
}

impl SecretGuard {
    pub(crate) fn new(values: Arc<SecretValues>, action: &PreparedAction) -> Self {
        let is_test = action.environment.iter().any(|(name, _)| TEST_VARIABLES.contains(&&**name));
        Self { values, is_test, first: String::new(), outputs: 0 }
    }

    /// Whether the content, the link target or the name of an output has a secret.
    pub(crate) fn finds(&mut self, output: &str, bytes: &[u8]) -> bool {
        let values = self.values.clone();
        values.find(bytes).map(|secret| self.record(output, secret)).is_some()
    }

    pub(crate) fn record(&mut self, output: &str, secret: &str) {
        self.outputs += 1;
        if self.first.is_empty() {
            self.first = format!("output {output:?} contains the value of the secret {secret}");
        }
    }

    pub(crate) const fn fails_action(&self) -> bool {
        self.outputs > 0 && !self.is_test
    }
}

impl fmt::Display for SecretGuard {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outputs {
            0 => return Ok(()),
            1 => out.write_str(&self.first)?,
            all => write!(out, "{} ({all} outputs have a secret)", self.first)?,
        }
        out.write_str(match self.is_test {
            true => ", so it is masked, or omitted if the value is in a name",
            false => ", so it was not stored and the action fails",
        })
    }
}
