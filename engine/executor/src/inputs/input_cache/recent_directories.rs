//! Decoded directories that recur in the input roots of actions without being part of a cached
//! tree. They save reading and decoding their messages.
//!
//! A directory is kept when it is decoded for the second time in a round, so that inputs which
//! never repeat cost nothing. All are forgotten when the round ends. A round is shorter than the
//! lease that reading a message takes, so the CAS still has the messages of kept directories.

use crate::inputs::tree::Tree;
use base::digest::Digest;
use foldhash::{HashMap, HashSet};
use std::{sync::Arc, time::Duration};

/// A round ends after this time, at the latest.
const ROUND_TIME_MAX: Duration = Duration::from_secs(60);
/// Entries of the kept directories, at about 100 bytes each.
const ENTRIES_MAX: usize = 200_000;
/// Directories that are known to have been decoded once. At the limit they are forgotten.
const SEEN_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct RecentDirectories {
    round: u64,
    started: Duration,
    seen: HashSet<u64>,
    kept: HashMap<Digest, Arc<Tree>>,
    entries: usize,
}

impl RecentDirectories {
    pub(super) const fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        self.kept.get(digest)
    }

    /// Notes that directories were decoded from messages that were read since `round` began.
    pub(super) fn add<'a>(&mut self, round: u64, trees: impl Iterator<Item = &'a Arc<Tree>>) {
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        for tree in trees.filter(|_| round == self.round) {
            let entries = self.entries + tree.entries.len() + 1;
            if !self.seen.insert(tree.digest.hash_prefix()) && entries <= ENTRIES_MAX {
                self.entries = entries;
                self.kept.insert(tree.digest, tree.clone());
            }
        }
    }

    /// Ends the round if it is as old as `valid_for`, the time for which a lookup counts.
    pub(super) fn expire(&mut self, now: Duration, valid_for: Duration) {
        if now.saturating_sub(self.started) >= valid_for.min(ROUND_TIME_MAX) {
            self.restart(now);
        }
    }

    pub(super) fn restart(&mut self, now: Duration) {
        *self = Self { round: self.round + 1, started: now, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::tree::Node;

    fn directory(entries: usize) -> Arc<Tree> {
        Tree::for_tests((0..entries).map(|name| (name.to_string(), Node::Symlink(".".into()))))
    }

    fn is_kept_after_adding(recent: &mut RecentDirectories, round: u64, tree: &Arc<Tree>) -> bool {
        recent.add(round, [tree].into_iter());
        recent.get(&tree.digest).is_some()
    }

    #[test]
    fn a_directory_is_kept_from_its_second_use_until_the_round_ends() {
        let (mut recent, tree, second) =
            (RecentDirectories::default(), directory(3), Duration::from_secs(1));
        assert_eq!(
            [0, 0].map(|round| is_kept_after_adding(&mut recent, round, &tree)),
            [false, true]
        );
        recent.expire(9 * second, 10 * second);
        assert!(recent.get(&tree.digest).is_some());
        recent.expire(10 * second, 10 * second);
        // Messages that were read in the previous round may have lost their lease.
        let kept = [0, 0, 1, 1].map(|round| is_kept_after_adding(&mut recent, round, &tree));
        assert_eq!(kept, [false, false, false, true]);
    }

    #[test]
    fn the_kept_entries_are_limited() {
        let mut recent = RecentDirectories { entries: ENTRIES_MAX - 10, ..Default::default() };
        for (entries, fits) in [(10, false), (9, true), (1, false)] {
            let tree = directory(entries);
            let kept = [0, 0].map(|round| is_kept_after_adding(&mut recent, round, &tree));
            assert_eq!(kept, [false, fits], "{entries}");
        }
    }
}
