//! Tests of how much is written for a sequence of input roots, without a file system. That the
//! kernel shows what was planned is tested in `tests/full/executor/staging.rs`.

use super::{
    admission::Admission,
    index::TreeIndex,
    planner::{count_comparisons, plan_diff},
};
use crate::inputs::tree::{Node, Tree};
use action::input_directory::InputFile;
use base::{digest::Digest, random::SeededRandom};
use std::sync::Arc;

/// The planner and admission, without limits.
#[derive(Default)]
struct Model {
    index: TreeIndex,
    admission: Admission,
    trees: u64,
}

impl Model {
    /// The entries that are written for a root, into cached trees and its diff layer.
    fn stage(&mut self, root: &Arc<Tree>) -> u64 {
        let (diff, _) = plan_diff(&self.index, root);
        let mut written = 0;
        for tree in self.admission.admit(&self.index, &diff) {
            self.index.insert(self.trees, &tree);
            self.trees += 1;
            written += tree.size.entries;
        }
        let (diff, _) = plan_diff(&self.index, root);
        written + diff.written.entries
    }
}

fn file(content: &str) -> Node {
    let digest = Digest::of(content.as_bytes());
    Node::File(InputFile { digest, is_executable: false, is_tool: false })
}

fn directory<N: ToString>(entries: impl IntoIterator<Item = (N, Node)>) -> Node {
    Node::Directory(root(entries))
}

fn root<N: ToString>(entries: impl IntoIterator<Item = (N, Node)>) -> Arc<Tree> {
    Tree::for_tests(entries.into_iter().map(|(name, node)| (name.to_string(), node)))
}

/// A directory of files whose contents depend on `version`.
fn files(version: &str, count: u64) -> Node {
    directory((0..count).map(|n| (format!("f{n}"), file(&format!("{version} {n}")))))
}

/// 100 packages of 10 files, of which `changed` have another version.
fn packages(version: u64, changed: impl Fn(u64) -> bool) -> Node {
    let package = |n| files(&format!("{n} {}", if changed(n) { version } else { 0 }), 10);
    directory((0..100).map(|n| (format!("p{n}"), package(n))))
}

#[test]
fn each_action_writes_about_what_it_does_not_share() {
    type Shape = fn(u64) -> Arc<Tree>;
    let shapes: [(&str, Shape, u64); 5] = [
        ("one package differs", |n| root([("m", packages(n, |p| p == n))]), 24),
        ("another prefix", |n| root([(n, directory([("m", packages(0, |_| false))]))]), 3),
        ("both", |n| root([(n, packages(n, |p| p == n))]), 24),
        ("a source", |n| root([("cc", files("cc", 600)), ("s", files(&n.to_string(), 40))]), 43),
        (
            "a file is missing",
            |n| root((0..1000).filter(|f| *f != n).map(|f| (f, file(&f.to_string())))),
            3,
        ),
    ];
    for (name, shape, most) in shapes {
        let mut model = Model::default();
        model.stage(&shape(1));
        for n in 2..20 {
            let written = model.stage(&shape(n));
            assert!(written <= most, "{name}, action {n}: {written}");
        }
        assert_eq!(model.trees, 1, "{name}");
    }
}

#[test]
fn inputs_that_never_repeat_are_not_cached() {
    let mut model = Model::default();
    for n in 0..20 {
        model.stage(&root([("headers", files(&n.to_string(), 600))]));
    }
    assert_eq!(model.trees, 1, "only the first one is admitted unseen");
}

#[test]
fn the_cache_follows_lasting_changes() {
    type Shape = fn(u64, u64) -> Arc<Tree>;
    fn with_source(n: u64, tools: [Node; 2]) -> Arc<Tree> {
        let [a, b] = tools;
        root([("a", a), ("b", b), ("source", files(&n.to_string(), 30))])
    }
    let shapes: [(&str, Shape); 2] = [
        ("a third of the packages", |version, _| root([("m", packages(version, |p| p < 33))])),
        ("one of two toolchains", |version, n| {
            with_source(n, [files("a", 2000), files(&format!("b {version}"), 600)])
        }),
    ];
    for (name, shape) in shapes {
        let mut model = Model::default();
        model.stage(&shape(0, 0));
        let written: Vec<u64> = (1..20).map(|n| model.stage(&shape(1, n))).collect();
        assert!(written[12..].iter().all(|entries| *entries < 40), "{name}: {written:?}");
        assert_eq!(model.trees, 2, "{name}");
    }
}

#[test]
fn a_tree_that_shares_only_its_names_is_not_compared_in_full() {
    let tree = |version: &str, changed: u64| {
        let package = |n| files(&format!("{n} {version} {}", n == changed), 100);
        root((0..200).map(|n| (n, package(n))))
    };
    for order in [["a", "b"], ["b", "a"]] {
        let mut index = TreeIndex::default();
        (0..).zip(order).for_each(|(id, version)| index.insert(id, &tree(version, 200)));
        let similar = tree("a", 7);
        assert_eq!(plan_diff(&index, &similar).0.written.entries, 102);
        let comparisons = count_comparisons(&index, &similar);
        assert!(comparisons < 5000, "{order:?}: {comparisons} for 20,000 files");
    }
}

#[test]
fn a_cached_directory_is_shown_once() {
    let mut model = Model::default();
    model.stage(&root([("a", files("x", 600))]));
    let twice = root([("a", files("x", 600)), ("b", files("x", 600))]);
    let (diff, grafts) = plan_diff(&model.index, &twice);
    assert_eq!((grafts.len(), diff.written.entries), (1, 603));
    let written: Vec<u64> = (0..3).map(|_| model.stage(&twice)).collect();
    assert!(written[2] <= 3, "{written:?}");
}

#[test]
fn the_index_forgets_removed_trees() {
    let (mut index, mut random) = (TreeIndex::default(), SeededRandom::new(1));
    for id in 0..20 {
        let changed = random.below(100);
        index.insert(id, &root([("m", packages(id, |p| p == changed)), ("f", files("f", 40))]));
    }
    (0..20).for_each(|id| index.remove(id * 7 % 20));
    assert!(index.is_empty());
}
