//! The outputs that a Command declares, checked and resolved from its working directory.

use crate::{ExecError, ExecLimits};
use base::reapi::{paths::resolve_output_path, requester::Requester};
use proto::reapi::{Command, command::OutputDirectoryFormat};
use std::collections::BTreeSet;

/// The outputs that a command declares.
#[derive(Clone, Debug)]
pub struct OutputSpec {
    pub paths: Vec<OutputPath>,
    pub format: OutputDirectoryFormat,
}

/// A declared output.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutputPath {
    /// As the command names it, from the working directory. The result repeats it. No two are the
    /// same.
    pub path: String,
    /// The same place as a plain path from the execution root, which itself is `.`.
    pub location: String,
    pub kind: OutputKind,
}

impl OutputPath {
    /// The directory that has to exist when the action starts: the parent, as REAPI wants it. An
    /// entry of `output_directories` is created itself, which Bazel before version 5 expects, since
    /// its local actions find their output directories too. Those of Pants do not.
    pub fn directory_to_create(&self, requester: &Requester) -> &str {
        match self.kind {
            OutputKind::Directory if requester.tool != "pants" => &self.location,
            _ => self.location.rsplit_once('/').map_or("", |(parent, _)| parent),
        }
    }
}

/// Which field of the Command declares the path. It decides how a symlink is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputKind {
    /// `output_paths`: anything may lie there.
    Any,
    /// `output_files`, used by clients of API 2.0.
    File,
    /// `output_directories`, used by clients of API 2.0.
    Directory,
}

#[expect(deprecated, reason = "clients of API 2.0 name outputs by their kind")]
pub(crate) fn output_spec(command: &Command, limits: &ExecLimits) -> Result<OutputSpec, ExecError> {
    if let Some(property) = command.output_node_properties.first() {
        let shown: String = property.chars().take(80).collect();
        let message = format!("output node property {shown:?} is not supported");
        return Err(ExecError::Invalid(message));
    }
    let declared = if command.output_paths.is_empty() {
        let files = command.output_files.iter().map(|path| (path, OutputKind::File));
        let directories =
            command.output_directories.iter().map(|path| (path, OutputKind::Directory));
        files.chain(directories).collect::<Vec<_>>()
    } else {
        command.output_paths.iter().map(|path| (path, OutputKind::Any)).collect()
    };
    if declared.len() > limits.output_files_max {
        let bound = limits.output_files_max;
        return Err(ExecError::Invalid(format!(
            "the command declares more than {bound} outputs (execution.output_files_max)"
        )));
    }
    let mut seen = BTreeSet::new();
    let mut paths = Vec::with_capacity(declared.len());
    for (path, kind) in declared {
        let location = resolve_output_path(&command.working_directory, path)?;
        if kind == OutputKind::File && path.split('/').all(|name| matches!(name, "" | ".")) {
            return Err(ExecError::Invalid("an output file has no name".to_owned()));
        }
        // A Bazel client crashes on a result that has a path twice (duplicate map key).
        if seen.insert(path.as_str()) {
            paths.push(OutputPath { path: path.clone(), location, kind });
        }
    }
    let format = OutputDirectoryFormat::try_from(command.output_directory_format)
        .unwrap_or(OutputDirectoryFormat::TreeOnly);
    Ok(OutputSpec { paths, format })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_path_is_resolved_from_the_working_directory_and_stays_in_the_root() {
        for (directory, path, expected) in [
            ("", "", Some(".")),
            ("", "a", Some("a")),
            ("", "./a//b/", Some("a/b")),
            ("w", ".", Some("w")),
            ("w/x", "a", Some("w/x/a")),
            ("w/x", "../a/b", Some("w/a/b")),
            ("w/x", "./../../a", Some("a")),
            ("w", "..", Some(".")),
            ("w", "../../a", None),
            ("w", "a/../b", None),
            ("", "../a", None),
            ("", "/a", None),
            ("", "a\0", None),
        ] {
            let resolved = resolve_output_path(directory, path).ok();
            assert_eq!(resolved.as_deref(), expected, "{directory:?} {path:?}");
        }
        assert!(resolve_output_path("", &"x".repeat(256)).is_err());
        assert!(resolve_output_path("", &"x/".repeat(3000)).is_err());
    }

    #[test]
    fn output_paths_replace_the_older_fields_and_no_path_comes_twice() {
        let limits = ExecLimits::for_tests();
        #[expect(deprecated, reason = "what old clients send")]
        let mut command = Command {
            output_files: vec!["f".to_owned(), "f".to_owned()],
            output_directories: vec!["f".to_owned(), "d".to_owned()],
            ..Command::default()
        };
        let paths = |command: &Command| -> Vec<(String, OutputKind)> {
            let outputs = output_spec(command, &limits).unwrap();
            outputs.paths.into_iter().map(|output| (output.path, output.kind)).collect()
        };
        let by_kind = [("f".to_owned(), OutputKind::File), ("d".to_owned(), OutputKind::Directory)];
        assert_eq!(paths(&command), by_kind);
        command.output_paths = vec!["p".to_owned(), "p".to_owned()];
        assert_eq!(paths(&command), [("p".to_owned(), OutputKind::Any)]);
    }
}
