//! Converts Bazel's progress events to the stored console log.

use crate::ingest::{
    console_facts::{discard_cause, runner_counts, test_count},
    convert::{Converted, StreamFacts},
    fields::detail,
};
use proto::{
    bep,
    node::{InvocationDetails, StoredEvent, stored_event::Content},
};

/// Of one progress event, only so many bytes at the end are kept. Bazel sends up to 1 MiB.
const CONSOLE_BYTES_MAX: usize = 8 << 20;

/// The console output that waits for earlier events. At the end of a stream, also what may begin a
/// secret.
pub(super) fn release(facts: &mut StreamFacts, is_end: bool) -> Vec<StoredEvent> {
    let waiting = facts.progress.release();
    let mut out = Converted { events: Vec::new(), files_to_keep: Vec::new(), facts };
    out.add_progress(&waiting);
    if is_end {
        let rests = out.facts.consoles.each_mut().map(|it| it.take_rest());
        out.add_redacted_console(rests.concat());
    }
    out.events
}

impl Converted<'_> {
    pub(super) fn add_progress(&mut self, events: &[bep::Progress]) {
        for progress in events {
            self.add_console(0, &progress.stderr);
            self.add_console(1, &progress.stdout);
        }
    }

    fn add_console(&mut self, stream: usize, text: &str) {
        if text.is_empty() {
            return;
        }
        if let Some(counts) = runner_counts(text) {
            self.add_runners(counts);
        }
        if let Some(test_count) = test_count(text) {
            self.add_details(InvocationDetails { test_count, ..Default::default() });
        }
        if let Some(cause) = discard_cause(text) {
            let discarded_analysis = detail(&self.facts.secrets.redact(cause));
            self.add_details(InvocationDetails { discarded_analysis, ..Default::default() });
        }
        let StreamFacts { secrets, consoles, .. } = &mut *self.facts;
        let text = secrets.redact_next(&mut consoles[stream], text);
        self.add_redacted_console(text);
    }

    fn add_redacted_console(&mut self, text: String) {
        let mut text = text.into_bytes();
        if text.is_empty() {
            return;
        }
        if text.len() > CONSOLE_BYTES_MAX {
            text.drain(..text.len() - CONSOLE_BYTES_MAX);
            self.add(Content::Dropped(1));
        }
        self.add_with_data(Content::Console(true), text);
    }
}
