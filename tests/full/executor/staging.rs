//! A differential test of input staging: whatever the strategy and whatever the node has staged
//! before, an action observes the same inputs. The roots are seeded random trees of several sizes,
//! each a mutation of the previous one. `RINGFORGE_STAGING_SEEDS=N` runs a longer campaign.

use crate::executor::random_trees::{Folder, Generator, Input};
use futures_util::future::join_all;
use ringforge_tests::{Node, action::Job, client::digest, is_root, rootless, until};
use std::path::Path;

/// Lists the inputs, paths that are one file, and paths of `$GONE` that exist. Then it changes all
/// inputs, which no other action may see.
const OBSERVE: &str = "
    find . -type d -printf '%p d %m %U %G %T@\\n' -o -printf '%p %y %m %U %G %T@ %n %s %l\\n'
    find . -type f -exec sha256sum {} +
    find . -printf 'one inode %D %i\\n' | sort | uniq -d
    for path in $GONE; do if test -e $path -o -L $path; then echo exists $path; fi; done
    find . -type f -name '*1' -exec $CHANGE {} +
    find . -name '*2' -prune -exec rm -r {} +";
const OWNER_AND_TIME: &str = "1000 1000 946684800.0000000000";
/// Roots for each seed.
const ROOTS: usize = 10;

impl Folder {
    /// Adds the lines that [`OBSERVE`] has to print.
    fn describe(&self, path: &str, lines: &mut Vec<String>) {
        lines.push(format!("{path} d 755 {OWNER_AND_TIME}"));
        for (name, input) in &self.0 {
            let path = format!("{path}/{name}");
            match input {
                Input::File { content, is_executable } => {
                    let mode = if *is_executable { 755 } else { 644 };
                    lines.push(format!("{path} f {mode} {OWNER_AND_TIME} 1 {} ", content.len()));
                    lines.push(format!("{}  {path}", digest(content).hash));
                }
                Input::Symlink(target) => {
                    lines
                        .push(format!("{path} l 777 {OWNER_AND_TIME} 1 {} {target}", target.len()));
                }
                Input::Directory(folder) => folder.describe(&path, lines),
            }
        }
    }

    /// Adds the entries that `old` has in directories that both have, and this lacks.
    fn lacks(&self, old: &Self, path: &str, paths: &mut Vec<String>) {
        for (name, old) in &old.0 {
            match (self.0.get(name), old) {
                (None, _) => paths.push(format!("{path}/{name}")),
                (Some(Input::Directory(new)), Input::Directory(old)) => {
                    new.lacks(old, &format!("{path}/{name}"), paths);
                }
                _ => {}
            }
        }
    }
}

/// The actions of a seed, each with its sorted output.
fn actions(seed: u64) -> Vec<(Job, Vec<String>)> {
    let mut generator = Generator::new(seed);
    let first = generator.folder([900, 8, 200, 40][seed as usize % 4]);
    let mut root = first.clone();
    let next = |number: usize| {
        let (mut gone, mut lines) = (Vec::new(), Vec::new());
        root.lacks(&first, ".", &mut gone);
        root.describe(".", &mut lines);
        lines.sort();
        let job = Job::shell(OBSERVE).inputs(root.input_tree()).variable("GONE", &gone.join(" "));
        // A change in place discards a run on an overlay, and with it what that has observed.
        let job =
            job.variable("CHANGE", if number % 4 == 3 { "truncate -s 3" } else { "sed -i 1d" });
        (0..generator.below(6)).for_each(|_| generator.mutate(&mut root));
        (job, lines)
    };
    (0..ROOTS).map(next).collect()
}

/// Runs all actions, two at a time. `logged` identifies the strategy in the node's log.
async fn check_strategy(node: &Node, logged: &str) {
    until(logged, || node.log().contains(logged));
    let client = node.client().await;
    let seeds = std::env::var("RINGFORGE_STAGING_SEEDS").map_or(5, |text| text.parse().unwrap());
    for seed in 0..seeds {
        for pair in actions(seed).chunks(2) {
            let outputs = join_all(pair.iter().map(|(job, _)| client.stdout(job))).await;
            for (output, (_, expected)) in outputs.iter().zip(pair) {
                let mut lines: Vec<&str> = output.lines().collect();
                lines.sort_unstable();
                let difference = lines.iter().zip(expected).find(|(one, other)| one != other);
                assert_eq!((difference, lines.len()), (None, expected.len()), "seed {seed}");
            }
        }
    }
}

const SLOTS: (&str, &str) = ("EXECUTION__SLOTS", "2");
const FEW_ENTRIES: (&str, &str) = ("EXECUTION__TREE_CACHE_ENTRIES_MAX", "1500");

async fn check_as_root(settings: &[(&str, &str)], logged: &str) {
    if is_root() {
        let parent = tempfile::tempdir().unwrap();
        check_strategy(&Node::start_with(&parent.path().join("store"), settings), logged).await;
    }
}

async fn check_without_root(settings: &[(&str, &str)], logged: &str) {
    if is_root() {
        let (home, program) = rootless::create_home();
        check_strategy(&rootless::start(home.path(), &program, settings), logged).await;
    }
}

fn has_trees_on_disk(store: &Path) -> bool {
    store.join("trees/laid").read_dir().unwrap().next().is_some()
}

#[tokio::test]
async fn with_overlays() {
    check_as_root(&[SLOTS], "an overlay captures").await;
}

#[tokio::test]
async fn with_trees_that_are_evicted() {
    if is_root() {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = Node::start_with(&store, &[SLOTS, FEW_ENTRIES]);
        check_strategy(&node, "an overlay captures").await;
        assert!(has_trees_on_disk(&store));
    }
}

#[tokio::test]
async fn with_copies() {
    check_as_root(&[SLOTS, ("EXECUTION__INPUT_OVERLAY", "false")], "copied for each action").await;
}

#[tokio::test]
async fn without_root() {
    check_without_root(&[SLOTS], "pooled copies").await;
}

#[tokio::test]
async fn without_root_with_trees_that_are_evicted() {
    check_without_root(&[SLOTS, FEW_ENTRIES], "pooled copies").await;
}

#[tokio::test]
async fn as_root_without_cap_sys_admin() {
    if is_root() {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = rootless::start_without_cap_sys_admin(&store, &[SLOTS, FEW_ENTRIES]);
        check_strategy(&node, "pooled copies").await;
    }
}
