//! Stores the outputs, stdout and stderr of a command that has ended.

use crate::{
    inputs::exec_root::ExecRoot,
    outputs::{collector::OutputCollector, secret_guard::SecretGuard},
    run::run_in_sandbox::{ActionRun, add_sentence},
};
use action::ExecError;
use base::{
    digest::digest_message,
    reapi::{output_stream::OutputStream, stages::OUTPUTS_STAGE},
};
use bytes::Bytes;
use scheduler::{OutputFiles, node_line};

impl ActionRun<'_> {
    /// Stores what a command that has `ended` so has left. Returns the first error, with that one.
    pub(super) fn store_outputs(
        &mut self,
        root: &ExecRoot,
        output: &OutputFiles,
        ended: Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let (job, context) = (self.job, self.context);
        let action = &*job.attempt.action;
        self.times.output_upload_start = self.now();
        let _span = job.attempt.enter_stage_span(OUTPUTS_STAGE);
        let (store, directories) = (&action.blobs.local(), (&root.directory, &*context.roots_dir));
        let mut collector = OutputCollector::new(store, &context.limits, directories, &job.cancel);
        (collector.function, collector.overlay) = (action.digest.function(), root.overlay.as_ref());
        collector.may_adopt = context.may_adopt_files_of(action);
        collector.secrets =
            self.secrets.clone().map(|it| SecretGuard::new(context.input_reader(), job, it));
        let collected = match &ended {
            Ok(()) | Err(ExecError::TimedOut) => collector.collect(action, &mut self.result),
            Err(_) => Ok(()),
        };
        let mut left_out = collector.left_out.to_string();
        if let Some((guard, secrets)) = collector.secrets.as_ref().zip(self.secrets.as_ref()) {
            add_sentence(&mut left_out, &guard.to_string());
            secrets.mask_text(&mut left_out);
            if guard.fails_action && self.result.exit_code == 0 {
                self.result.exit_code = 1;
            }
        }
        let streams = self.store_output_streams(&mut collector, output, &left_out);
        self.add_note(&left_out);
        let collected = collected.or_else(|error| self.check_output_error(error));
        let flushed = collector.flush();
        self.times.output_upload_completed = self.now();
        ended.and(streams).and(collected).and(flushed)
    }

    /// The outputs of an action that has failed are only for people, who first need to know why it
    /// failed.
    fn check_output_error(&mut self, error: ExecError) -> Result<(), ExecError> {
        match error {
            ExecError::InvalidOutput(why) | ExecError::TooLarge(why)
                if self.result.exit_code != 0 =>
            {
                self.add_note(&why);
                Ok(())
            }
            other => Err(other),
        }
    }

    /// Stores stdout and stderr. `left_out` is added to stderr: clients show it, but not the
    /// message of an action that succeeded.
    fn store_output_streams(
        &mut self,
        collector: &mut OutputCollector<'_>,
        output: &OutputFiles,
        left_out: &str,
    ) -> Result<(), ExecError> {
        self.result.stdout_digest =
            store_output_stream(collector, output, OutputStream::Stdout, "")?;
        self.result.stderr_digest =
            store_output_stream(collector, output, OutputStream::Stderr, left_out)?;
        Ok(())
    }
}

/// Stores a stream up to its limit, with a line of the node's own at the end. `None` where both are
/// empty.
fn store_output_stream(
    collector: &mut OutputCollector<'_>,
    output: &OutputFiles,
    stream: OutputStream,
    added: &str,
) -> Result<Option<proto::reapi::Digest>, ExecError> {
    let mut bytes = output.read_whole(stream)?;
    if bytes.is_empty() && added.is_empty() {
        return Ok(None);
    }
    if !added.is_empty() {
        let line = node_line(&bytes, added);
        bytes.extend_from_slice(line.as_bytes());
    }
    Ok(Some(digest_message(&collector.store_bytes(Bytes::from(bytes))?)))
}
