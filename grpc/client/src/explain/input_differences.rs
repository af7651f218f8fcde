//! Compares two input roots. It reads only directories whose digests differ, level by level.

use crate::node_client::{FieldBudget, NodeClient};
use anyhow::ensure;
use base::digest::Digest;
use proto::reapi::Directory;
use reports::explain::{
    differences::{ActionDifferences, DifferenceKind},
    directories::changed_entries,
};
use std::collections::{HashMap, HashSet};

/// Pairs of directories to compare, at most.
const PAIRS_MAX: usize = 200_000;
/// Levels of directories.
const DEPTH_MAX: usize = 256;

/// A path, and the directory there in each root.
type DirectoryPair = (String, [Digest; 2]);

/// Adds the differences between the inputs.
///
/// # Errors
/// A call fails, a blob is no directory, or there are too many.
pub(crate) async fn compare_inputs(
    node: &NodeClient,
    (a, b): (Digest, Digest),
    differences: &mut ActionDifferences,
    budget: &mut FieldBudget,
) -> anyhow::Result<()> {
    let mut level: Vec<DirectoryPair> = vec![(String::new(), [a, b])];
    level.retain(|(_, [a, b])| a != b);
    let (mut depth, mut compared) = (0, 0);
    while !level.is_empty() {
        compared += level.len();
        depth += 1;
        ensure!(depth <= DEPTH_MAX, "the inputs are nested more than {DEPTH_MAX} levels deep");
        ensure!(compared <= PAIRS_MAX, "more than {PAIRS_MAX} directories differ");
        let digests: HashSet<Digest> = level.iter().flat_map(|(_, pair)| *pair).collect();
        let digests: Vec<Digest> = digests.into_iter().collect();
        let messages = node.read_messages(&digests).await?;
        let mut directories: HashMap<Digest, Option<Directory>> = HashMap::new();
        for (digest, bytes) in digests.into_iter().zip(messages) {
            let directory = bytes.map(|bytes| budget.decode(digest, bytes)).transpose()?;
            directories.insert(digest, directory);
        }
        let mut subdirectories = Vec::new();
        for (path, pair) in level {
            let [a, b] = pair.map(|digest| directories.get(&digest).and_then(Option::as_ref));
            match (a, b) {
                (Some(a), Some(b)) => {
                    let functions = pair.map(|digest| digest.function());
                    for change in changed_entries(&path, functions, [a, b]) {
                        match change.directories {
                            [Some(a), Some(b)] => subdirectories.push((change.path, [a, b])),
                            _ => differences.add(DifferenceKind::Input, &change.path, change.sides),
                        }
                    }
                }
                _ => add_unreadable(&path, pair, [a.is_some(), b.is_some()], differences),
            }
        }
        level = subdirectories;
    }
    Ok(())
}

/// Adds a directory that differs and can't be read.
fn add_unreadable(
    path: &str,
    pair: [Digest; 2],
    is_present: [bool; 2],
    differences: &mut ActionDifferences,
) {
    let [a, b] = [0, 1].map(|side| {
        let note = if is_present[side] { "" } else { ", which the node does not have" };
        Some(format!("directory {}{note}", pair[side]))
    });
    differences.add(DifferenceKind::Input, if path.is_empty() { "." } else { path }, [a, b]);
}
