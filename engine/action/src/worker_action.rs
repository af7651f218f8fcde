//! An action as a remote worker gets it, and the check of what the worker returns.

use crate::{ExecError, PreparedAction, output_spec::OutputKind, prepare::parse_digest};
use base::{
    digest::{Digest, digest_message},
    reapi::paths::resolve_output_path,
};
use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use proto::{
    reapi::{Action, ActionResult, Command},
    remote_worker::desired_state::Executing,
};
use std::{collections::BTreeSet, time::SystemTime};

/// A worker copies this into its result. It is a type that Buildbarn knows, so that it can log it.
fn worker_mark() -> Any {
    Any {
        type_url: "type.googleapis.com/google.protobuf.StringValue".to_owned(),
        value: "scheduled by ringforge".to_owned().encode_to_vec(),
    }
}

/// Whether a remote worker of this cluster has made the result, and no node has checked it yet.
#[must_use]
pub fn is_unchecked_worker_result(result: &ActionResult) -> bool {
    let mut entries = result.execution_metadata.iter().flat_map(|all| &all.auxiliary_metadata);
    entries.any(|entry| *entry == worker_mark())
}

/// Repeats `output_symlinks` in the fields of API 2.0. Without the action's files, a symlink leads
/// to a directory if it is among `declared_directories`, or if its target is an output directory.
#[expect(deprecated, reason = "what clients of API 2.0 read")]
pub fn fill_older_symlink_fields(result: &mut ActionResult, declared_directories: &BTreeSet<&str>) {
    let directories: BTreeSet<_> = result.output_directories.iter().map(|one| &*one.path).collect();
    (result.output_directory_symlinks, result.output_file_symlinks) =
        result.output_symlinks.iter().cloned().partition(|symlink| {
            let parent = symlink.path.rsplit_once('/').map_or("", |(parent, _)| parent);
            declared_directories.contains(&*symlink.path)
                || resolve_output_path(parent, &symlink.target)
                    .is_ok_and(|target| directories.contains(&*target))
        });
}

impl PreparedAction {
    /// What the worker has to do; `digest_function` is that of the action, as the wire has it.
    ///
    /// Only a cacheable action gets the same directory in every run. The worker then uploads the
    /// result itself, and the node discards that upload.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn work_for_worker(
        &self,
        queued: SystemTime,
        digest_function: i32,
    ) -> Result<Executing, ExecError> {
        let action = Action {
            command_digest: Some(digest_message(&self.command_with_output_paths().await?)),
            input_root_digest: Some(digest_message(&self.input_root)),
            timeout: self.timeout.try_into().ok(),
            do_not_cache: !self.cacheable,
            platform: Some((*self.platform).clone()),
            ..Action::default()
        };
        Ok(Executing {
            action_digest: Some(digest_message(&self.digest)),
            action: Some(action),
            queued_timestamp: Some(queued.into()),
            instance_name_suffix: String::new(),
            digest_function,
            auxiliary_metadata: vec![worker_mark()],
        })
    }

    /// Buildbarn ignores the output fields of API 2.0, and would return a result without outputs.
    async fn command_with_output_paths(&self) -> Result<Digest, ExecError> {
        let (digest, outputs) = (self.command_digest, &self.outputs.paths);
        if outputs.iter().all(|output| output.kind == OutputKind::Any) {
            return Ok(digest);
        }
        let read = self.blobs.read(digest, digest.size()).await;
        // `prepare_action` has decoded the same bytes within its limits.
        let mut command = Command::decode(read.map_err(ExecError::from_blob_error)?)
            .map_err(|error| ExecError::Invalid(error.to_string()))?;
        command.output_paths = outputs.iter().map(|output| output.path.clone()).collect();
        let bytes = Bytes::from(command.encode_to_vec());
        let digest = digest.function().digest(&bytes);
        self.blobs.put(digest, bytes).await?;
        Ok(digest)
    }

    /// Checks that a worker's result has only declared outputs, and that all of them are stored.
    /// Removes inlined files, which nothing compares with their digests.
    ///
    /// # Errors
    /// What is wrong with the result.
    pub async fn check_worker_result(&self, result: &mut ActionResult) -> Result<(), String> {
        result.output_files.iter_mut().for_each(|file| file.contents.clear());
        if let Some(metadata) = &mut result.execution_metadata {
            metadata.auxiliary_metadata.retain(|entry| *entry != worker_mark());
        }
        let directories = self.outputs.paths.iter().filter(|it| it.kind == OutputKind::Directory);
        fill_older_symlink_fields(result, &directories.map(|it| &*it.path).collect());
        let mut declared: BTreeSet<&str> =
            self.outputs.paths.iter().map(|output| &*output.path).collect();
        let files = result.output_files.iter().map(|file| &file.path);
        let directories = result.output_directories.iter().map(|directory| &directory.path);
        let symlinks = result.output_symlinks.iter().map(|symlink| &symlink.path);
        let mut paths = files.chain(directories).chain(symlinks);
        if let Some(path) = paths.find(|path| !declared.remove(path.as_str())) {
            return Err(format!("its result has the undeclared or repeated output {path:?}"));
        }
        let function = self.digest.function();
        let streams = [&result.stdout_digest, &result.stderr_digest].into_iter().flatten();
        let files = result.output_files.iter().map(|file| file.digest.as_ref());
        let trees = (result.output_directories.iter())
            .map(|one| one.tree_digest.as_ref().or(one.root_directory_digest.as_ref()));
        for digest in streams.map(Some).chain(files).chain(trees) {
            parse_digest(function, digest, "a digest of its result").map_err(|e| e.to_string())?;
        }
        let outputs = self.blobs.action_cache().outputs(function, result).await;
        let outputs = outputs.map_err(|error| error.to_string())?;
        let outputs = outputs.ok_or("its result refers to a tree that is missing or malformed")?;
        let missing = self.blobs.find_missing(outputs).await.map_err(|error| error.to_string())?;
        missing.first().map_or(Ok(()), |digest| {
            Err(format!("its result refers to {digest}, which it has not uploaded to this cache"))
        })
    }

    /// The time after which its command is ended.
    #[must_use]
    pub const fn timeout(&self) -> std::time::Duration {
        self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::{OutputDirectory, OutputSymlink};

    #[test]
    #[expect(deprecated, reason = "the fields of API 2.0")]
    fn each_symlink_is_in_one_of_the_older_fields() {
        let links = [("a/declared", "x"), ("a/inferred", "../out"), ("a/file", "out")];
        let links = links.map(|(path, target)| OutputSymlink {
            path: path.into(),
            target: target.into(),
            ..Default::default()
        });
        let mut result = ActionResult {
            output_symlinks: links.to_vec(),
            output_directories: vec![OutputDirectory { path: "out".into(), ..Default::default() }],
            ..Default::default()
        };
        fill_older_symlink_fields(&mut result, &["a/declared"].into());
        assert_eq!(result.output_directory_symlinks, links[..2]);
        assert_eq!(result.output_file_symlinks, links[2..]);
    }
}
