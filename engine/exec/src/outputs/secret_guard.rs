//! Keeps secrets out of an action's outputs. A test's reports are masked. An artifact must not
//! change, so it is omitted, and its action fails.

use crate::{action::prepare::PreparedAction, run::secrets::SecretValues};
use std::{fmt, path::Path, sync::Arc};

/// Bazel names a test's reports in these. Unlike the mnemonic, the action's digest covers them.
const REPORT_VARIABLES: [&str; 9] = [
    "TEST_INFRASTRUCTURE_FAILURE_FILE",
    "TEST_LOGSPLITTER_OUTPUT_FILE",
    "TEST_UNDECLARED_OUTPUTS_ANNOTATIONS",
    "TEST_UNDECLARED_OUTPUTS_ANNOTATIONS_DIR",
    "TEST_UNDECLARED_OUTPUTS_DIR",
    "TEST_UNDECLARED_OUTPUTS_MANIFEST",
    "TEST_UNDECLARED_OUTPUTS_ZIP",
    "TEST_WARNINGS_OUTPUT_FILE",
    "XML_OUTPUT_FILE",
];

/// The secrets of one run, and where they were found.
pub(crate) struct SecretGuard {
    pub(crate) values: Arc<SecretValues>,
    /// Whether the files of the current output are masked instead of omitted.
    pub(crate) is_report: bool,
    /// Whether an artifact has a secret.
    pub(crate) fails_action: bool,
    /// The first artifact, or else the first report, and its secret.
    first: String,
    outputs: usize,
}

impl SecretGuard {
    pub(crate) const fn new(values: Arc<SecretValues>) -> Self {
        Self { values, is_report: false, fails_action: false, first: String::new(), outputs: 0 }
    }

    /// The following calls concern this declared output.
    pub(crate) fn begin_output(&mut self, action: &PreparedAction, path: &str) {
        self.is_report = action.environment.iter().any(|(name, value)| {
            REPORT_VARIABLES.contains(&&**name) && Path::new(path) == Path::new(&**value)
        });
    }

    /// Whether the content, the link target or the name of an output has a secret.
    pub(crate) fn finds(&mut self, output: &str, bytes: &[u8]) -> bool {
        let values = self.values.clone();
        values.find(bytes).map(|secret| self.record(output, secret)).is_some()
    }

    pub(crate) fn record(&mut self, output: &str, secret: &str) {
        self.outputs += 1;
        if self.first.is_empty() || !self.is_report && !self.fails_action {
            self.first = format!("output {output:?} contains the value of the secret {secret}");
        }
        self.fails_action |= !self.is_report;
    }
}

impl fmt::Display for SecretGuard {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outputs {
            0 => return Ok(()),
            1 => out.write_str(&self.first)?,
            all => write!(out, "{} ({all} outputs have a secret)", self.first)?,
        }
        out.write_str(match self.fails_action {
            true => ", so it was not stored and the action fails",
            false => ", so it is masked, or omitted if the value is in a name",
        })
    }
}
