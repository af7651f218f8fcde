//! A differential test of what actions do to their inputs. `staging_calls.c` makes seeded system
//! calls on drifting trees with deep paths, and every result has to equal that with plain copies.
//! `RINGFORGE_STAGING_ACTIONS=N` runs a longer campaign (`scripts/soak staging`), and
//! `RINGFORGE_STAGING_FIRST=N` starts it at the seed of that action.

use crate::executor::random_trees::{Folder, Generator};
use bytes::Bytes;
use futures_util::future::join_all;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::Client,
    require_root, rootless, until,
};
use std::{collections::BTreeSet, fs, process::Command};

/// A campaign reports this many differences before it stops.
const DIFFERENCES_MAX: usize = 10;
const ACTIONS_PER_SEED: u64 = 20;
/// A short campaign runs fewer actions of each seed, so that it has several kinds of trees.
const SEEDS_MIN: u64 = 5;
/// In a larger tree, the calls would rarely meet at one file.
const ENTRIES_MAX: usize = 80;

/// Compiles a C program for actions.
pub(crate) fn compile(source: &str, flags: &[&str]) -> Bytes {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("program.c"), source).unwrap();
    let mut cc = Command::new("cc");
    let compiled = cc.current_dir(&directory).args(flags).arg("program.c").output().unwrap();
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    fs::read(directory.path().join("a.out")).unwrap().into()
}

fn kernel_version() -> [u32; 2] {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split(['.', '-']).map(|number| number.trim().parse().unwrap());
    [numbers.next().unwrap(), numbers.next().unwrap()]
}

/// The actions of a seed, each with its level.
fn actions(seed: u64, program: &Bytes) -> Vec<(Job, u64)> {
    let mut generator = Generator::new(seed);
    let mut shallow = generator.folder([40, 16, 70][seed as usize % 3]);
    let mut deep = generator.folder(12);
    // The paths below these end on both sides of what an overlay can record.
    let names = ["d".repeat(200), "e".repeat(20 + generator.below(40))];
    // This makes `tree` heavy enough for the pool, and gives every root a reason for an overlay.
    let ballast = InputTree::new().file("large", vec![1; 66_000]);
    let ballast = (0..120).fold(ballast, |tree, n| tree.symlink(&n.to_string(), "."));
    let uses_unnamed_files = if kernel_version() >= [6, 10] { "1" } else { "0" };
    let action = |number: u64| {
        let nested = names
            .iter()
            .rfold(deep.input_tree(), |tree, name| InputTree::new().directory(name, tree));
        let inputs = nested
            .directory("tree", shallow.input_tree().directory("ballast", ballast.clone()))
            .executable("calls", program.clone());
        let seed: u64 = seed * ACTIONS_PER_SEED + number;
        let level: u64 = [0, 1, 0, 2, 1, 3, 2][number as usize % 7];
        for _ in 0..generator.below(4) {
            let folder: &mut Folder =
                if generator.below(4) == 0 { &mut deep } else { &mut shallow };
            let mut mutated = folder.clone();
            generator.mutate(&mut mutated);
            if mutated.entries() <= ENTRIES_MAX {
                *folder = mutated;
            }
        }
        (
            Job::new(&["./calls", &seed.to_string(), &level.to_string(), uses_unnamed_files])
                .inputs(inputs),
            level,
        )
    };
    (0..ACTIONS_PER_SEED).map(action).collect()
}

/// A node under test, and how many actions of each level it has finished in their first run.
struct Strategy {
    name: &'static str,
    client: Client,
    ran_once: [u64; 4],
    _node: Node,
}

impl Strategy {
    fn new(name: &'static str, node: Node, logged: &str) -> Self {
        until(logged, || node.log().contains(logged));
        // Starting the next node blocks the runtime, which could not finish a handshake meanwhile.
        Self { name, client: Client::connect_lazy(&node.address()), ran_once: [0; 4], _node: node }
    }

    /// What the action prints, and whether its first run was kept.
    async fn run(&self, job: &Job, new_blobs: &[Bytes]) -> (String, bool) {
        self.client.put(new_blobs.iter().cloned()).await;
        let response = self.client.execute(job.request()).await.unwrap();
        let result = response.result.as_ref().filter(|result| result.exit_code == 0);
        let result = result.unwrap_or_else(|| panic!("{}: {response:?}", self.name));
        let printed = self.client.read(result.stdout_digest.as_ref().unwrap()).await.unwrap();
        (String::from_utf8(printed.to_vec()).unwrap(), !response.message.contains("ran again"))
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The first line that differs, after all calls that precede it.
fn difference(found: &str, expected: &str, is_overlay: bool) -> Option<String> {
    let [found, expected] = [found, expected].map(|printed| {
        printed.lines().filter(|line| !(is_overlay && line.starts_with('~'))).collect::<Vec<_>>()
    });
    if found == expected {
        return None;
    }
    let line = found.iter().zip(&expected).take_while(|(a, b)| a == b).count();
    let before = expected[..line].join("\n");
    Some(format!("{before}\nfound:    {:?}\nexpected: {:?}", found.get(line), expected.get(line)))
}

#[tokio::test]
async fn every_call_has_the_same_result_as_on_copies() {
    require_root!();
    let program = compile(include_str!("staging_calls.c"), &["-O1"]);
    let (parent, (home, binary)) = (tempfile::tempdir().unwrap(), rootless::create_home());
    let slots = ("EXECUTION__SLOTS", "2");
    let start = |name, setting| Node::start_with(&parent.path().join(name), &[slots, setting]);
    let copies = start("copies", ("EXECUTION__INPUT_OVERLAY", "false"));
    let copies = Strategy::new("copies", copies, "copied for each action");
    let mut strategies = [
        Strategy::new(
            "root",
            start("root", ("EXECUTION__INPUT_OVERLAY", "true")),
            "an overlay captures",
        ),
        Strategy::new("no root", rootless::start(home.path(), &binary, &[slots]), "pooled copies"),
    ];
    let count = variable("RINGFORGE_STAGING_ACTIONS").unwrap_or(100);
    let first_seed = variable("RINGFORGE_STAGING_FIRST").unwrap_or(0) / ACTIONS_PER_SEED;
    let mut differences = 0;
    let per_seed = (count / SEEDS_MIN).clamp(1, ACTIONS_PER_SEED);
    for seed in first_seed..first_seed + count.div_ceil(per_seed) {
        if seed % 50 == 49 {
            println!("action {}: {differences} differences so far", seed * ACTIONS_PER_SEED);
        }
        let mut uploaded = BTreeSet::new();
        for (job, level) in actions(seed, &program).into_iter().take(per_seed as usize) {
            let mut blobs = job.blobs();
            blobs.retain(|blob| uploaded.insert(blob.clone()));
            let runs =
                [&copies].into_iter().chain(&strategies).map(|strategy| strategy.run(&job, &blobs));
            let runs = join_all(runs).await;
            for (strategy, (printed, is_first_run)) in strategies.iter_mut().zip(&runs[1..]) {
                let has_overlays = strategy.name == "root";
                assert!(*is_first_run || has_overlays, "{:?}", job.command.arguments);
                if let Some(difference) =
                    difference(printed, &runs[0].0, has_overlays && *is_first_run)
                {
                    println!("{}, {:?}:\n{difference}", strategy.name, job.command.arguments);
                    differences += 1;
                    assert!(differences < DIFFERENCES_MAX);
                }
                strategy.ran_once[level as usize] += u64::from(*is_first_run);
            }
        }
    }
    assert_eq!(differences, 0);
    for Strategy { name, ran_once, .. } in &strategies {
        println!("{name}: no difference in {count} actions; ran once, by level: {ran_once:?}");
        // A node that repeated every action with copies would pass as well.
        assert!(ran_once[0] > count / 20, "{name}: {ran_once:?}");
    }
}
