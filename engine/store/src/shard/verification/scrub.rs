//! Scrubbing: slowly rereads everything to find damage before a client needs the blob. This does
//! not count as a use.

use crate::{
    blob::{BlobError, BlobLocation, Result},
    shard::{Shard, direct_reads::PageCache, index::blob_index::INDEX_PARTS},
};
use base::{digest::Digest, env::executor::yield_if_needed};
use std::time::Duration;

/// The shortest time between the starts of two passes, so that an idle node stays idle.
const SCRUB_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How often the setting is checked while scrubbing is off.
const SCRUB_ENABLED_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest pause while reading: timers are not more exact than their tick.
const PACE_SLEEP_MIN: Duration = Duration::from_millis(100);

/// What was read again since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// Bytes.
    pub bytes: u64,
    /// How often everything was read.
    pub passes: u64,
    /// Damaged records and files.
    pub damaged: u64,
}

impl Shard {
    /// Reads everything, again and again; never returns.
    pub(crate) async fn scrub(&self) {
        loop {
            let next_pass = self.env.timers.sleep(SCRUB_INTERVAL);
            if self.scrub_once().await {
                next_pass.await;
            } else {
                // The setting can change.
                self.env.timers.sleep(SCRUB_ENABLED_CHECK_INTERVAL).await;
            }
        }
    }

    /// Bytes a second for this shard; `None` if scrubbing is off.
    pub(crate) fn scrub_rate(&self) -> Option<u64> {
        match self.context.live_settings.scrub_bytes_per_second() {
            0 => None,
            rate => Some((rate / self.space.shards().max(1)).max(1)),
        }
    }

    /// Reads everything once. Returns false if scrubbing is off or was turned off.
    pub(crate) async fn scrub_once(&self) -> bool {
        let mut pacer = ReadPacer::new(self);
        for part in 0..INDEX_PARTS {
            let locations: Vec<(Digest, BlobLocation)> = self.locations_in_part(part).await;
            for (digest, location) in locations {
                if self.scrub_rate().is_none() {
                    return false;
                }
                let read = match location {
                    BlobLocation::Segment => self.scrub_record(digest, &mut pacer).await,
                    _ => self.scrub_file(digest, location, &mut pacer).await,
                };
                match read {
                    Ok(()) => {}
                    // The blob was evicted, or is damaged, which is already logged.
                    Err(BlobError::NotFound(_)) => {}
                    Err(error) => {
                        tracing::warn!(%digest, %error, "a blob can't be read to verify it")
                    }
                }
            }
        }
        let is_enabled = self.scrub_rate().is_some();
        self.count_scrub(|scrubbed| scrubbed.passes += u64::from(is_enabled));
        is_enabled
    }

    async fn locations_in_part(&self, part: usize) -> Vec<(Digest, BlobLocation)> {
        let mut found = Vec::new();
        self.visit_blobs(part, |entry| {
            let locations = BlobLocation::ALL.into_iter().filter(|location| entry.is_in(*location));
            found.extend(locations.map(|location| (entry.digest(), location)));
        })
        .await;
        found
    }

    async fn scrub_record(&self, digest: Digest, pacer: &mut ReadPacer<'_>) -> Result<()> {
        let entry = self.index.borrow().get(&digest);
        let Some(entry) = entry.filter(|entry| entry.is_in(BlobLocation::Segment)) else {
            return Ok(());
        };
        let read = self.read_record(&entry, false, PageCache::Fill).await;
        if matches!(read, Err(BlobError::NotFound(_))) {
            self.count_scrub(|scrubbed| scrubbed.damaged += 1);
        }
        pacer.add_read(digest.size()).await;
        read.map(drop)
    }

    async fn scrub_file(
        &self,
        digest: Digest,
        location: BlobLocation,
        pacer: &mut ReadPacer<'_>,
    ) -> Result<()> {
        if !self.index.borrow().get(&digest).is_some_and(|entry| entry.is_in(location)) {
            return Ok(());
        }
        let file = self.open_blob_file(&digest, location).await?;
        let pause = async |length| pacer.add_read(length as u64).await;
        let (hashed, checksums) = self.env.disk.hash_file(&file, &digest, pause).await?;
        if hashed != digest {
            self.count_scrub(|scrubbed| scrubbed.damaged += 1);
        }
        self.record_verification(digest, location, (hashed == digest).then_some(checksums)).await;
        Ok(())
    }

    fn count_scrub(&self, add: impl FnOnce(&mut ScrubCounts)) {
        let mut scrubbed = self.scrub_counts.get();
        add(&mut scrubbed);
        self.scrub_counts.set(scrubbed);
    }
}

/// Slows work in the background down to a configured rate.
pub(crate) struct ReadPacer<'a> {
    shard: &'a Shard,
    /// Bytes for which the pause is still to come.
    unpaced_bytes: u64,
}

impl<'a> ReadPacer<'a> {
    pub(crate) const fn new(shard: &'a Shard) -> Self {
        Self { shard, unpaced_bytes: 0 }
    }

    /// Counts bytes that were read to find damage, and pauses for them.
    pub(crate) async fn add_read(&mut self, bytes: u64) {
        self.shard.count_scrub(|scrubbed| scrubbed.bytes += bytes);
        // Without a rate the rest of the file is read at once, and the pass ends.
        if let Some(rate) = self.shard.scrub_rate() {
            self.pause(bytes, rate).await;
        }
        yield_if_needed().await;
    }

    /// Pauses for as long as `bytes` take at `rate` bytes a second.
    pub(crate) async fn pause(&mut self, bytes: u64, rate: u64) {
        self.unpaced_bytes += bytes;
        let owes = Duration::from_secs_f64(self.unpaced_bytes as f64 / rate as f64);
        if owes >= PACE_SLEEP_MIN {
            self.shard.env.timers.sleep(owes).await;
            self.unpaced_bytes = 0;
        }
    }
}
