//! The result of an action, in a form that does not depend on where it ran.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proto::reapi;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Output {
    File { digest: Option<reapi::Digest>, is_executable: bool },
    Symlink(String),
    Directory,
}

/// The outputs at all depths, by path.
pub(super) type Outputs = BTreeMap<String, Output>;

/// The result of one run of a tool.
#[derive(Clone, Default)]
pub struct ToolOutcome {
    pub(super) exit_code: i32,
    pub(super) stdout: Vec<u8>,
    /// Not compared, because tools print times and absolute paths here.
    pub(super) stderr: Vec<u8>,
    pub(super) outputs: Outputs,
    pub(super) wall_time: Duration,
    /// The message of the ExecuteResponse.
    pub message: String,
}

impl ToolOutcome {
    /// Describes the first difference in the exit code, stdout or outputs.
    #[must_use]
    pub fn difference_from(&self, plain: &Self) -> Option<String> {
        let text = String::from_utf8_lossy;
        if self.exit_code != plain.exit_code {
            return Some(format!("exit code {}: {}", self.exit_code, text(&self.stderr)));
        }
        if self.stdout != plain.stdout {
            let expected = text(&plain.stdout);
            return Some(format!("stdout is {:?} instead of {expected:?}", text(&self.stdout)));
        }
        let paths: BTreeSet<_> = self.outputs.keys().chain(plain.outputs.keys()).collect();
        paths.into_iter().find_map(|path| {
            let found = self.outputs.get(path);
            let expected = plain.outputs.get(path);
            (found != expected).then(|| format!("{path} is {found:?} instead of {expected:?}"))
        })
    }
}
