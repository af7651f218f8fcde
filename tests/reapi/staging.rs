//! A differential test of input staging: whatever the strategy and whatever the node has staged
//! before, an action observes the same inputs. The roots are seeded random trees of several sizes,
//! each a mutation of the previous one. `RINGFORGE_STAGING_SEEDS=N` runs a longer campaign.

use crate::{nodes::can_execute, rootless};
use bytes::Bytes;
use futures_util::future::join_all;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, digest},
    random_bytes, until,
};
use std::{collections::BTreeMap, path::Path};

/// Lists the inputs, paths that are one file, and paths of `$GONE` that exist. Then it changes all
/// inputs, which no other action may see.
const OBSERVE: &str = "
    find . -type d -printf '%p d %m %U %G %T@\\n' -o -printf '%p %y %m %U %G %T@ %n %s %l\\n'
    find . -type f -exec sha256sum {} +
    find . -printf 'one inode %D %i\\n' | sort | uniq -d
    for path in $GONE; do if test -e $path -o -L $path; then echo exists $path; fi; done
    find . -type f -name '*1' -exec truncate -s 3 {} +
    find . -name '*2' -prune -exec rm -r {} +";
const OWNER_AND_TIME: &str = "1000 1000 946684800.0000000000";
/// Roots for each seed.
const ROOTS: usize = 10;

#[derive(Clone)]
enum Input {
    File { content: Bytes, is_executable: bool },
    Symlink(String),
    Directory(Folder),
}

#[derive(Clone, Default)]
struct Folder(BTreeMap<String, Input>);

/// Generates and mutates trees. Names and contents repeat often.
struct Generator(std::vec::IntoIter<u8>);

impl Generator {
    fn new(seed: u64) -> Self {
        Self(random_bytes(&format!("staging {seed}"), 1 << 18).to_vec().into_iter())
    }

    fn below(&mut self, end: usize) -> usize {
        usize::from(u16::from_be_bytes([self.0.next().unwrap(), self.0.next().unwrap()])) % end
    }

    fn name(&mut self) -> String {
        format!("n{}", self.below(60))
    }

    fn leaf(&mut self) -> Input {
        let length = match self.below(100) {
            0..5 => return Input::Symlink(format!("../{}", self.name())),
            5..10 => 0,
            10 => 70_000,
            _ => 10,
        };
        let content =
            random_bytes(&self.below(if length > 10 { 3 } else { 99 }).to_string(), length);
        Input::File { content, is_executable: self.below(2) == 0 }
    }

    /// A tree with at most this many entries.
    fn folder(&mut self, mut entries: usize) -> Folder {
        let mut folder = Folder::default();
        while entries > 0 {
            let below =
                if entries > 30 || self.below(8) == 0 { self.below(entries) / 2 } else { 0 };
            let is_leaf = below == 0 && self.below(20) > 0;
            let input = if is_leaf { self.leaf() } else { Input::Directory(self.folder(below)) };
            folder.0.insert(self.name(), input);
            entries -= below + 1;
        }
        folder
    }

    /// A random directory, more often near the root.
    fn pick<'a>(&mut self, folder: &'a mut Folder) -> &'a mut Folder {
        let is_directory = |input: &&mut Input| matches!(input, Input::Directory(_));
        let count = folder.0.values_mut().filter(is_directory).count();
        if count == 0 || self.below(3) == 0 {
            return folder;
        }
        match folder.0.values_mut().filter(is_directory).nth(self.below(count)) {
            Some(Input::Directory(child)) => self.pick(child),
            _ => unreachable!(),
        }
    }

    fn mutate(&mut self, root: &mut Folder) {
        let (name, choice) = (self.name(), self.below(12));
        let input = match choice {
            0 => {
                let old = Input::Directory(std::mem::take(root));
                root.0.insert(name, old);
                return;
            }
            // A directory in two places.
            1 | 2 => Input::Directory(self.pick(root).clone()),
            3 => Input::Directory(std::mem::take(self.pick(root))),
            4 => Input::Directory(self.folder(200)),
            5 => Input::Directory(self.folder(5)),
            _ => self.leaf(),
        };
        if root.entries() > 2000 && choice <= 2 {
            return;
        }
        let folder = self.pick(root);
        // Often in the place of another entry, which may have another type.
        let existing = folder.0.keys().nth(self.below(2 * folder.0.len() + 1)).cloned();
        match (choice, existing) {
            (9.., Some(existing)) => folder.0.remove(&existing),
            (_, existing) => folder.0.insert(existing.unwrap_or(name), input),
        };
    }
}

impl Folder {
    fn entries(&self) -> usize {
        let size = |input: &Input| if let Input::Directory(d) = input { d.entries() } else { 1 };
        1 + self.0.values().map(size).sum::<usize>()
    }

    fn input_tree(&self) -> InputTree {
        self.0.iter().fold(InputTree::new(), |tree, (name, input)| match input.clone() {
            Input::File { content, is_executable: true } => tree.executable(name, content),
            Input::File { content, .. } => tree.file(name, content),
            Input::Symlink(target) => tree.symlink(name, &target),
            Input::Directory(folder) => tree.directory(name, folder.input_tree()),
        })
    }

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
    let next = |_| {
        let (mut gone, mut lines) = (Vec::new(), Vec::new());
        root.lacks(&first, ".", &mut gone);
        root.describe(".", &mut lines);
        lines.sort();
        let job = Job::shell(OBSERVE).inputs(root.input_tree()).variable("GONE", &gone.join(" "));
        (0..generator.below(6)).for_each(|_| generator.mutate(&mut root));
        (job, lines)
    };
    (0..ROOTS).map(next).collect()
}

/// Runs all actions, two at a time. `logged` identifies the strategy in the node's log.
async fn check_strategy(node: &Node, logged: &str) {
    until(logged, || node.log().contains(logged));
    let client = Client::connect(&node.address()).await;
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
const ON_DISK: (&str, &str) = ("EXECUTION__TREE_CACHE_MEMORY_BYTES_MAX", "1");
const FEW_ENTRIES: (&str, &str) = ("EXECUTION__TREE_CACHE_ENTRIES_MAX", "1500");

async fn check_as_root(settings: &[(&str, &str)], logged: &str) {
    if can_execute() {
        let parent = tempfile::tempdir().unwrap();
        check_strategy(&Node::start_with(&parent.path().join("store"), settings), logged).await;
    }
}

async fn check_without_root(settings: &[(&str, &str)], logged: &str) {
    if can_execute() {
        let (home, program) = rootless::create_home();
        check_strategy(&rootless::start(home.path(), &program, settings), logged).await;
    }
}

fn has_trees_on_disk(store: &Path) -> bool {
    store.join("trees/laid").read_dir().unwrap().next().is_some()
}

#[tokio::test]
async fn with_trees_in_memory() {
    check_as_root(&[SLOTS], "an overlay captures").await;
}

#[tokio::test]
async fn without_erofs() {
    check_as_root(&[SLOTS, ("EXECUTION__INPUT_EROFS", "false")], "shared; an overlay captures")
        .await;
}

#[tokio::test]
async fn with_trees_on_disk_that_are_evicted() {
    if can_execute() {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = Node::start_with(&store, &[SLOTS, ON_DISK, FEW_ENTRIES]);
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
    check_without_root(&[SLOTS], "an overlay in a user namespace").await;
}

#[tokio::test]
async fn without_root_on_disk() {
    check_without_root(&[SLOTS, ON_DISK, FEW_ENTRIES], "an overlay in a user namespace").await;
}

#[tokio::test]
async fn as_root_without_cap_sys_admin() {
    if can_execute() {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = rootless::start_without_cap_sys_admin(&store, &[SLOTS, FEW_ENTRIES]);
        check_strategy(&node, "an overlay in a user namespace").await;
    }
}
