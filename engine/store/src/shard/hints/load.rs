//! Applies the hint files to the recovered index.

use crate::shard::{
    hints::format::{self, Batch, FILE_PREFIX, HEADER_BYTES, Hint},
    recovery::recover::{RecoveredShard, Recovery},
    verification::scrub::ScrubPosition,
};
use std::{
    io,
    path::{Path, PathBuf},
};

/// What the hint files say about one shard, besides its entries.
#[derive(Default)]
pub(crate) struct RecoveredHints {
    pub(crate) scrub_position: ScrubPosition,
    /// Whether the shard's own file has all its hints.
    pub(super) are_current: bool,
    /// The files of shards that no longer exist.
    pub(super) surplus_files: Vec<PathBuf>,
}

impl Recovery<'_> {
    /// `names` are those in the disk's directory.
    pub(crate) fn load_hints(&self, names: &[String]) -> io::Result<()> {
        let numbers = names.iter().filter_map(|name| name.strip_prefix(FILE_PREFIX)?.parse().ok());
        let (numbers, shards): (Vec<usize>, _) = (numbers.collect(), self.shard_count());
        self.on_threads(1, |shard, _| {
            for &number in numbers.iter().filter(|number| **number % shards == shard) {
                let path = self.context.layout.root().join(format!("{FILE_PREFIX}{number}"));
                let loaded = self.load_hint_file(&path, number);
                if let Err(error) = &loaded {
                    tracing::warn!(file = %path.display(), %error, "ignoring damaged hints");
                }
                let hints = &mut self.lock(shard).hints;
                match number == shard {
                    true => hints.are_current = loaded.is_ok() && numbers.len() == shards,
                    false => hints.surplus_files.push(path),
                }
            }
            Ok(())
        })
        .map(drop)
    }

    fn load_hint_file(&self, path: &Path, number: usize) -> io::Result<()> {
        let file = self.context.files.open(path)?;
        let (length, saved) = (file.length()?, self.clock_time(file.mtime()?));
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "it is damaged");
        let (mut header, mut body, mut position) = ([0; HEADER_BYTES], Vec::new(), 0);
        while position < length {
            file.read_exact_at(&mut header, position)?;
            body.resize(format::body_length(&header).ok_or_else(damaged)?, 0);
            file.read_exact_at(&mut body, position + HEADER_BYTES as u64)?;
            position += (HEADER_BYTES + body.len()) as u64;
            let batch = Batch::decode(&header, &body, &self.context.quotas).ok_or_else(damaged)?;
            let time = self.clock_time(batch.time);
            for hints in
                batch.hints.chunk_by(|a, b| self.owner_of(&a.hash) == self.owner_of(&b.hash))
            {
                let mut shard = self.lock(self.owner_of(&hints[0].hash));
                hints.iter().for_each(|hint| apply(&mut shard, hint, time, saved));
            }
            if number < self.shard_count() {
                self.lock(number).hints.scrub_position = batch.scrub;
            }
        }
        Ok(())
    }
}

/// `time` is that of the hint's batch. An entry that was written after the file was last `saved`
/// keeps its estimate.
fn apply(shard: &mut RecoveredShard, hint: &Hint, time: u32, saved: u32) {
    let hinted = time.saturating_sub(hint.age).max(1);
    let last_use = |estimate: u32| if estimate <= saved { hinted } else { estimate };
    if hint.is_result {
        if let Some(result) = shard.action_results.get_similar(&hint.hash) {
            result.last_use = last_use(result.last_use);
        }
    } else if let Some(mut blob) = shard.index.get_similar(&hint.hash) {
        let last_use = last_use(blob.last_use);
        blob.restore_use(last_use, hint.is_reused, hint.owner);
    }
}
