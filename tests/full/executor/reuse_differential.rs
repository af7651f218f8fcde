//! Changes random inputs under random programs, and compares each reused result with a real run on
//! plain copies. `scripts/soak reuse` runs more actions.

use crate::executor::{
    random_trees::Generator,
    reuse::{REUSE, SMALL_TOOLCHAIN, reused_from, run_for},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use proto::reapi::ActionResult;
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, build_metadata},
    connected_node::own_node,
    repository_path, require_root,
};
use std::{collections::BTreeMap, env, fs, process::Command};

const ACTIONS_PER_SEED: u64 = 10;
const DIRECTORIES: [&str; 3] = ["p", "p/r", "q"];
const NAMES: [&str; 3] = ["a", "b", "c"];
/// `F` and `G` are paths of files, and `D` is a directory. Any of them may be missing.
const STEPS: [&str; 28] = [
    "cksum F",
    "./F",
    "./probe map F",
    "./probe path F",
    "./probe statx F",
    "./probe exchange F; cksum a",
    "stat -c '%s %a' F",
    "test -x F; echo $?",
    "test -s F; echo $?",
    "test -e F; echo $?",
    "readlink F G",
    "echo D/*",
    "find . -type l -printf '%p %l\\n' | sort",
    "find D -type f -printf '%p %s %m\\n' | sort",
    "ln F link; cksum link; rm link",
    "mv F G; cksum G",
    "mv D moved; cksum moved/a",
    "mv D moved; cksum moved/b; mv moved D",
    "cksum p/a; mv p x; mv q p; mv x q",
    "cksum D/a; rm -r D; mkdir D; touch D/a; rm D/a; ls D/a",
    "{ rm F; cksum; } <F",
    "ln -sf $(pwd)/F /tmp/s; stat -Lc %s /tmp/s",
    "cd D && stat -c %s /proc/self/cwd/a",
    "{ cksum /dev/fd/3/c; } 3<D",
    "sh -c 'cksum F' & wait",
    "chmod +x F; ./F",
    "ln -sf F out",
    "mv F out",
];

#[derive(Clone, Debug)]
enum Leaf {
    File { version: usize, padding: usize, is_executable: bool },
    Symlink(String),
}

#[derive(Clone, Debug, Default)]
struct Scenario {
    leaves: BTreeMap<String, Leaf>,
    variable: usize,
    root: usize,
}

fn random_path(random: &mut Generator) -> String {
    let directory = DIRECTORIES.get(random.below(4)).map(|path| format!("{path}/"));
    directory.unwrap_or_default() + NAMES[random.below(3)]
}

fn random_leaf(random: &mut Generator) -> Leaf {
    if random.below(6) == 0 {
        return Leaf::Symlink(NAMES[random.below(3)].to_owned());
    }
    let padding = match random.below(100) {
        0 => 1 << 20,
        1..10 => 70_000,
        other => other % 6,
    };
    Leaf::File { version: random.below(9), padding, is_executable: random.below(2) == 0 }
}

impl Scenario {
    fn mutate(&mut self, random: &mut Generator) {
        let path = random_path(random);
        match (random.below(14), self.leaves.get_mut(&path)) {
            (0, _) => self.variable += 1,
            (1, _) => self.root += 1,
            (2, Some(_)) => drop(self.leaves.remove(&path)),
            (3, Some(_)) => {
                let leaf = self.leaves.remove(&path).unwrap();
                self.leaves.insert(path + "2", leaf);
            }
            (4 | 5, Some(Leaf::File { is_executable, .. })) => *is_executable ^= true,
            (6..9, Some(Leaf::File { padding, .. })) => *padding = (*padding + 1) % 6,
            (_, Some(Leaf::File { version, .. })) => *version = (*version + 1) % 9,
            (_, Some(Leaf::Symlink(target))) => NAMES[random.below(3)].clone_into(target),
            (_, None) => drop(self.leaves.insert(path, random_leaf(random))),
        }
    }

    fn tree(&self, prefix: &str) -> InputTree {
        let name_of = |path: &str| {
            path.strip_prefix(prefix).filter(|name| !name.contains('/')).map(str::to_owned)
        };
        let mut tree = InputTree::new();
        for name in DIRECTORIES.into_iter().filter_map(name_of) {
            tree = tree.directory(&name, self.tree(&format!("{prefix}{name}/")));
        }
        for (path, leaf) in &self.leaves {
            let Some(name) = name_of(path) else { continue };
            tree = match *leaf {
                Leaf::Symlink(ref target) => tree.symlink(&name, target),
                Leaf::File { padding: 0, .. } => tree.file(&name, ""),
                Leaf::File { version, padding, is_executable } => {
                    let text = format!("#!/bin/sh\necho {version}; exit\n{}", "#".repeat(padding));
                    if is_executable {
                        tree.executable(&name, text)
                    } else {
                        tree.file(&name, text)
                    }
                }
            };
        }
        tree
    }

    fn job(&self, base: &Job, probe: &Bytes, properties: &[(&str, &str)]) -> Job {
        let root = format!("/root{}", self.root);
        let platform = (self.root > 0).then_some(("input-root", &*root));
        (base.clone().inputs(self.tree("").executable("probe", probe.clone())))
            .variable("VARIABLE", &self.variable.to_string())
            .platform(&[platform.as_slice(), properties].concat())
    }
}

/// Returns how many results were reused.
async fn check_seed(client: &Client, seed: u64, probe: &Bytes) -> u64 {
    let random = &mut Generator::new(seed);
    let mut script = "echo $VARIABLE $PWD\n".to_owned();
    for _ in 0..=random.below(4) {
        let step = STEPS[random.below(STEPS.len())];
        let step = step.replace('F', &random_path(random)).replace('G', &random_path(random));
        script +=
            &format!("({}) 2>&1 || echo $?\n", step.replace('D', DIRECTORIES[random.below(3)]));
    }
    let output = ["out", "out", "out", "q", "p/a"][random.below(5)];
    let base = Job::shell(&format!("{script}true")).outputs(&[output]);
    let leaves = (0..20).map(|_| (random_path(random), random_leaf(random))).collect();
    let mut scenarios = vec![Scenario { leaves, ..Scenario::default() }];
    let mut reused = 0;
    for _ in 0..ACTIONS_PER_SEED {
        let mut scenario = scenarios[random.below(scenarios.len())].clone();
        scenario.mutate(random);
        // Each mnemonic has its own budget for observing.
        let from = build_metadata("", "", &seed.to_string());
        let result = run_for(client, &scenario.job(&base, probe, &[]), &from).await.result.unwrap();
        if reused_from(&result).is_some() {
            reused += 1;
            let plain = scenario.job(&base, probe, &[("writable-inputs", "true")]).do_not_cache();
            let real = run_for(client, &plain, &from).await.result.unwrap();
            let [result, real] =
                [result, real].map(|it| ActionResult { execution_metadata: None, ..it });
            assert_eq!(result, real, "wrong reuse with seed {seed}:\n{script}{scenario:?}");
        }
        scenarios.push(scenario);
    }
    reused
}

#[tokio::test]
async fn every_reused_result_equals_that_of_a_real_run() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("probe");
    let source = repository_path("tests/full/executor/reuse_probe.c");
    let mut compile = Command::new("cc");
    compile.args(["-static", "-s", "-pthread", "-o"]).arg(&program).arg(source);
    assert!(compile.status().unwrap().success());
    let probe = &Bytes::from(fs::read(program).unwrap());
    let campaign = env::var("REUSE_ACTIONS").ok().map(|count| count.parse::<u64>().unwrap());
    let actions = campaign.unwrap_or(800);
    let node = &own_node(&[REUSE, SMALL_TOOLCHAIN, ("EXECUTION__SLOTS", "4")]).await;
    let seeds = stream::iter(0..actions / ACTIONS_PER_SEED).map(|seed| async move {
        if campaign.is_some() && seed % 20 == 19 {
            fs::write("/proc/sys/vm/drop_caches", "2").unwrap();
        }
        check_seed(node, seed, probe).await
    });
    let reused: u64 = seeds.buffer_unordered(4).collect::<Vec<_>>().await.iter().sum();
    println!("{reused} of {actions} results were reused, and equal those of real runs");
    assert!(reused > actions / 10, "only {reused} results were reused");
}
