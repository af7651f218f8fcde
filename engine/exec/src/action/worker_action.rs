//! An action as a remote worker gets it, and the check of what the worker returns.

use crate::{
    ExecError,
    action::prepare::{OutputKind, PreparedAction, parse_digest},
    run::attempt::Attempt,
};
use base::digest::{Digest, digest_message};
use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use proto::{
    reapi::{Action, ActionResult, Command},
    remote_worker::desired_state::Executing,
};
use std::collections::BTreeSet;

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

impl Attempt {
    /// What the worker has to do; `digest_function` is that of the action, as the wire has it.
    ///
    /// Only a cacheable action gets the same directory in every run. The worker then uploads the
    /// result itself, and the node discards that upload.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn work_for_worker(&self, digest_function: i32) -> Result<Executing, ExecError> {
        let prepared = &*self.action;
        let action = Action {
            command_digest: Some(digest_message(&prepared.command_with_output_paths().await?)),
            input_root_digest: Some(digest_message(&prepared.input_root)),
            timeout: prepared.timeout.try_into().ok(),
            do_not_cache: !prepared.cacheable,
            platform: Some((*prepared.platform).clone()),
            ..Action::default()
        };
        Ok(Executing {
            action_digest: Some(digest_message(&prepared.digest)),
            action: Some(action),
            queued_timestamp: Some(self.queued.into()),
            instance_name_suffix: String::new(),
            digest_function,
            auxiliary_metadata: vec![worker_mark()],
        })
    }
}

impl PreparedAction {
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
        self.fill_older_symlink_fields(result);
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

    #[expect(deprecated, reason = "the fields of API 2.0")]
    fn fill_older_symlink_fields(&self, result: &mut ActionResult) {
        let declared_as = |kind| {
            let outputs = self.outputs.paths.iter().filter(|output| output.kind == kind);
            let paths: BTreeSet<&String> = outputs.map(|output| &output.path).collect();
            result.output_symlinks.iter().filter(|it| paths.contains(&it.path)).cloned().collect()
        };
        result.output_file_symlinks = declared_as(OutputKind::File);
        result.output_directory_symlinks = declared_as(OutputKind::Directory);
    }

    /// The time after which its command is ended.
    #[must_use]
    pub const fn timeout(&self) -> std::time::Duration {
        self.timeout
    }
}
