//! The shapes of the input roots that Bazel sends for a large monorepo. `bench/method.md` lists
//! them.

use std::fmt;

use clap::ValueEnum;

use crate::{
    inputs::tree::{Entry, Tree, Uploads},
    layout::{LayoutRandom, Scale, package_sizes, package_tree, uneven_tree},
};
use load::payload::{PayloadSequence, Seed};

const BIN: &str = "bazel-out/k8-fastbuild/bin";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Shape {
    /// One file. Every table starts with this row.
    #[value(hide = true)]
    OneInput,
    /// 10,000 shared files, and 200 of 5,000 headers.
    Toolchain,
    /// The same 50,000 files under another prefix.
    Runfiles,
    /// The same, but each action lacks 50 other files.
    RunfilesVaried,
    /// 30,000 files in 1,000 packages, of which one differs.
    NodeModules,
    /// 2,000 files in one directory, of which 10 differ.
    Jars,
    /// One input and 5,000 small outputs.
    ManyOutputs,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Returns the input root of the action with this number.
pub(super) type RootGenerator = Box<dyn FnMut(&mut FileGenerator, usize) -> Tree>;

impl Shape {
    /// Generates the files that the actions share.
    pub(super) fn prepare(self, files: &mut FileGenerator, scale: Scale) -> RootGenerator {
        match self {
            Self::OneInput | Self::ManyOutputs => {
                Box::new(|files, _| Tree::with("main.c", files.source()))
            }
            Self::Toolchain => toolchain(files, scale),
            Self::Runfiles => runfiles(files, scale, 0),
            Self::RunfilesVaried => runfiles(files, scale, scale.of(50)),
            Self::NodeModules => node_modules(files, scale),
            Self::Jars => jars(files, scale),
        }
    }

    /// The number of output files of each action.
    pub(super) fn outputs(self, scale: Scale) -> usize {
        if self == Self::ManyOutputs { scale.of(5_000) } else { 0 }
    }
}

/// Generates files with unique content. Their sizes do not depend on the seed.
pub(super) struct FileGenerator {
    pub uploads: Uploads,
    random: LayoutRandom,
    seed: Seed,
    count: u64,
}

impl FileGenerator {
    pub(super) fn new(seed: Seed) -> Self {
        Self { uploads: Uploads::default(), random: LayoutRandom::default(), seed, count: 0 }
    }

    fn file(&mut self, len: usize) -> Entry {
        self.count += 1;
        Entry::File(self.uploads.add(self.seed.bytes(PayloadSequence::Input(0), self.count, len)))
    }

    /// A file of 200 to 3,000 bytes.
    fn source(&mut self) -> Entry {
        let len = 200 + self.random.below(2_801);
        self.file(len)
    }

    /// A file with a median size of 13 KiB, and at most 2 MiB.
    fn jar(&mut self) -> Entry {
        let len = 200 + self.random.log_normal(9.5, 1.2) as usize;
        self.file(len.min(2 << 20))
    }

    fn sources(&mut self, paths: &[String]) -> Entry {
        let mut tree = Tree::default();
        for path in paths {
            tree.insert(path, self.source());
        }
        Entry::Directory(tree)
    }
}

fn toolchain(files: &mut FileGenerator, scale: Scale) -> RootGenerator {
    let paths = uneven_tree(&mut files.random, scale.of(10_000), scale.of(500));
    let shared = Tree::with("external/compiler", files.sources(&paths));
    let header = |number: usize| {
        let library = number % scale.of(300);
        (format!("src/area{}/lib{library}/header{number}.h", library / 15), files.source())
    };
    let headers: Vec<_> = (0..scale.of(5_000)).map(header).collect();
    Box::new(move |files, action| {
        let mut root = shared.clone();
        for number in files.random.sample(scale.of(200), headers.len()) {
            let (path, file) = &headers[number];
            root.insert(path, file.clone());
        }
        root.insert(&format!("src/app/part{action}/main.cc"), files.source());
        root
    })
}

/// Each action lacks one file in each of `omitted` packages.
fn runfiles(files: &mut FileGenerator, scale: Scale, omitted: usize) -> RootGenerator {
    let (mut shared, mut packages) = (Tree::default(), Vec::new());
    for number in 0..scale.of(100) {
        let paths = uneven_tree(&mut files.random, 500, 50);
        shared.insert(&format!("package{number}"), files.sources(&paths));
        packages.push(paths);
    }
    Box::new(move |files, action| {
        let mut runfiles = shared.clone();
        for number in files.random.sample(omitted, packages.len()) {
            let path = &packages[number][files.random.below(packages[number].len())];
            runfiles.remove(&format!("package{number}/{path}"));
        }
        runfiles.insert(&format!("_main/app{action}/test"), files.source());
        Tree::with(&format!("{BIN}/app{action}/test.runfiles"), Entry::Directory(runfiles))
    })
}

/// The layout of pnpm and rules_js: packages are in a store, with symlinks to their dependencies.
fn node_modules(files: &mut FileGenerator, scale: Scale) -> RootGenerator {
    let home = |package: usize| format!("pkg{package}@1.0.0/node_modules");
    let replace = move |files: &mut FileGenerator, tree: &mut Tree, package: usize, size| {
        let paths = package_tree(&mut files.random, size);
        tree.insert(&format!(".store/{}/pkg{package}", home(package)), files.sources(&paths));
    };
    let (mut shared, packages) = (Tree::default(), scale.of(1_000).max(2));
    for (package, size) in package_sizes(&mut files.random, packages).into_iter().enumerate() {
        replace(files, &mut shared, package, size);
        let target = format!(".store/{}/pkg{package}", home(package));
        shared.insert(&format!("pkg{package}"), Entry::Symlink(target));
        let next = (package + 1) % packages;
        let target = format!("../../{}/pkg{next}", home(next));
        shared.insert(&format!(".store/{}/pkg{next}", home(package)), Entry::Symlink(target));
    }
    // Upload the package that the first action replaces now, and not with the second action.
    shared.encode(&mut files.uploads);
    Box::new(move |files, _| {
        let (mut modules, package) = (shared.clone(), files.random.below(packages));
        replace(files, &mut modules, package, 12);
        Tree::with(&format!("{BIN}/node_modules"), Entry::Directory(modules))
    })
}

fn jars(files: &mut FileGenerator, scale: Scale) -> RootGenerator {
    let path = |number: usize| format!("lib/library{number}.jar");
    let (mut shared, count) = (Tree::default(), scale.of(2_000));
    for number in 0..count {
        shared.insert(&path(number), files.jar());
    }
    Box::new(move |files, _| {
        let mut root = shared.clone();
        for number in files.random.sample(scale.of(10), count) {
            root.insert(&path(number), files.jar());
        }
        root
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn each_action_has_a_new_root_of_the_documented_size_and_uploads_little() {
        // At a tenth of the size: files, symlinks, and the most new blobs of a later action.
        let table = [
            (Shape::OneInput, 1..=1, 0, 2),
            (Shape::Toolchain, 1_021..=1_021, 0, 30),
            (Shape::Runfiles, 5_001..=5_001, 0, 9),
            (Shape::RunfilesVaried, 4_996..=4_996, 0, 40),
            (Shape::NodeModules, 2_500..=3_100, 200, 22),
            (Shape::Jars, 200..=200, 0, 3),
        ];
        for (shape, file_counts, symlinks, uploads_max) in table {
            let mut files = FileGenerator::new(Seed(1));
            let mut next_root = shape.prepare(&mut files, Scale { shrink: 10 });
            let mut roots = HashSet::new();
            for action in 0..10 {
                let root = next_root(&mut files, action).encode(&mut files.uploads).clone();
                assert!(file_counts.contains(&root.files), "{shape}: {root:?}");
                assert_eq!(root.symlinks, symlinks, "{shape}");
                assert!(roots.insert(root.digest.hash), "{shape}: a root is repeated");
                let uploads = files.uploads.take().len();
                assert!(action == 0 || uploads <= uploads_max, "{shape}: {uploads} uploads");
            }
        }
    }
}
