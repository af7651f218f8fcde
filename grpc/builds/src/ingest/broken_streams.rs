//! [`BrokenStreams`]: what the streams that have just broken off knew. Most resume at the same
//! node, and then need nothing from its disk, which may be why they broke.

use crate::ingest::resumed::is_same_stream;
use parking_lot::Mutex;
use proto::node::InvocationSource;
use reports::secrets::Secrets;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

const STREAMS_MAX: usize = 64;
/// Bazel retries for less time, and secrets should leave the memory.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// All its events before `next_sequence` are stored.
pub(super) struct BrokenStream {
    pub source: InvocationSource,
    pub next_sequence: u64,
    pub secrets: Secrets,
}

/// Each stream with its expiry, the oldest first.
#[derive(Default)]
pub(crate) struct BrokenStreams(Mutex<VecDeque<(Instant, BrokenStream)>>);

impl BrokenStreams {
    pub(super) fn add(&self, stream: BrokenStream) {
        let mut streams = self.0.lock();
        streams.push_back((Instant::now() + KEPT_FOR, stream));
        if streams.len() > STREAMS_MAX {
            streams.pop_front();
        }
    }

    pub(crate) fn remove_expired(&self) {
        let now = Instant::now();
        self.0.lock().retain(|(expiry, _)| *expiry > now);
    }

    /// The stream that one with this first event continues. After a gap, another node has received
    /// events that may declare more secrets. An empty instance in `own` matches any.
    pub(super) fn take(&self, own: &InvocationSource, sequence: u64) -> Option<BrokenStream> {
        let is_continued = |BrokenStream { source, next_sequence, .. }: &BrokenStream| {
            is_same_stream(source, own)
                && ["", &source.instance_name].contains(&&*own.instance_name)
                && sequence <= *next_sequence
        };
        let mut streams = self.0.lock();
        let at = streams.iter().rposition(|(_, stream)| is_continued(stream))?;
        streams.remove(at).map(|(_, stream)| stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_same_stream_continues_without_a_gap_and_only_for_a_while() {
        let source = |caller: &str, instance: &str| InvocationSource {
            caller: caller.to_owned(),
            instance_name: instance.to_owned(),
            ..InvocationSource::default()
        };
        for (own, sequence, seconds, is_found) in [
            (source("ci", "main"), 11, 0, true),
            (source("ci", ""), 5, 59, true),
            (source("ci", "main"), 12, 0, false),
            (source("ci", "other"), 11, 0, false),
            (source("alice", "main"), 11, 0, false),
            (source("ci", "main"), 11, 61, false),
        ] {
            let (streams, secrets) = (BrokenStreams::default(), Secrets::default());
            streams.add(BrokenStream { source: source("ci", "main"), next_sequence: 11, secrets });
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            streams.remove_expired();
            assert_eq!(streams.take(&own, sequence).is_some(), is_found, "{own:?} {sequence}");
        }
    }
}
