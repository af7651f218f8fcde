//! Tests with many concurrent actions, one in ten of them hostile: shared files do not change, the
//! other actions succeed, and no process, file or cgroup is left. `scripts/soak hostile` runs more
//! of them.

use bytes::Bytes;
use proto::reapi::ActionResult;
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::{ConnectedNode, own_node},
    eventually, random_bytes, require_root,
};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

/// How many actions and tools the tests run, unless `HOSTILE_ACTIONS` and `FRESH_TOOLS` say
/// otherwise.
const ACTIONS: usize = 500;
const TOOLS: usize = 1000;
/// Each action with a multiple of this number is hostile.
const HOSTILE_EVERY: usize = 10;
/// How many actions are executed concurrently, and how many slots the node has.
const CONCURRENT_ACTIONS: usize = 8;
const SLOTS: usize = 4;
/// Prints the progress after this many actions.
const PROGRESS_EVERY: usize = 1000;
/// How many newly uploaded tools an action runs.
const TOOLS_PER_ACTION: usize = 10;
/// The first user id of the actions, which no other node uses.
const UID_FIRST: u32 = 3_000_000;
/// The timeout of hostile actions.
const HOSTILE_TIMEOUT: Duration = Duration::from_millis(500);

/// The hostile actions, as names and scripts.
fn hostile_scripts() -> Vec<(&'static str, &'static str)> {
    let parts = include_str!("hostile_actions.sh").split("\n## ").skip(1);
    parts.map(|part| part.split_once('\n').expect("a name and a script")).collect()
}

/// A number from the environment.
fn count(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a count"))
}

fn inputs() -> InputTree {
    // Enough files for the input cache.
    let kept = (0..40).fold(InputTree::new(), |tree, n| {
        tree.file(&format!("f{n}"), random_bytes(&format!("kept {n}"), 50 + n * 2500))
    });
    InputTree::new()
        .file("one", random_bytes("small", 100))
        .file("big", random_bytes("big", 300_000))
        .executable("x", random_bytes("executable", 70_000))
        .directory("kept", kept)
}

/// Contents and metadata of all files that actions share. Change times and link counts are left
/// out, because the node changes them when it adds a link.
fn shared_files(store: &Path) -> BTreeMap<PathBuf, String> {
    let mut seen = BTreeMap::new();
    let mut below = vec![store.join("cas"), store.join("trees/laid")];
    while let Some(path) = below.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        let mut names = [0_u8; 4096];
        let length = rustix::fs::llistxattr(&path, &mut names[..]).unwrap();
        let contents = if found.is_dir() {
            below.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            String::new()
        } else {
            digest(&fs::read(&path).unwrap()).hash
        };
        let times = if found.is_dir() { (0, 0) } else { (found.mtime(), found.mtime_nsec()) };
        let rest = (found.mode(), found.uid(), found.gid(), times, &names[..length]);
        seen.insert(path, format!("{contents} {rest:?}"));
    }
    seen
}

/// Processes, directories, IPC objects and cgroups that actions have left behind.
fn leftovers(node: &ConnectedNode) -> Vec<String> {
    let users = UID_FIRST..UID_FIRST + u32::try_from(SLOTS).unwrap();
    let is_theirs = |word: &str| word.parse().is_ok_and(|uid| users.contains(&uid));
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let in_table = |path: PathBuf, line: &str| {
        let lines = read(&path);
        let theirs = lines
            .lines()
            .filter(|found| found.starts_with(line) && found.split_whitespace().any(&is_theirs));
        theirs.map(|found| format!("{}: {found}", path.display())).collect::<Vec<_>>()
    };
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let processes = processes.flat_map(|process| in_table(process.path().join("status"), "Uid:"));
    let objects = ["shm", "msg", "sem"].map(|kind| Path::new("/proc/sysvipc").join(kind));
    let objects = objects.into_iter().flat_map(|table| in_table(table, ""));
    let roots = fs::read_dir(node.process.directory().join("store/exec")).unwrap();
    let roots = roots.map(|root| root.unwrap().path().display().to_string());
    // Each cached tree has one directory of links to large inputs, and so has a running action.
    let trees = node.process.directory().join("store/trees");
    let [cached, linked] =
        ["laid", "data"].map(|name| trees.join(name).read_dir().unwrap().count());
    let links = (linked > cached).then(|| format!("{linked} directories of links"));
    processes.chain(objects).chain(roots).chain(links).chain(leftover_cgroups(node)).collect()
}

/// The cgroups of actions that have a process, and all of them if there are more than slots.
fn leftover_cgroups(node: &ConnectedNode) -> Vec<String> {
    let parents = crate::executor::resource_limits::cgroups(node.process.pid());
    assert!(!parents.is_empty(), "actions have cgroups: {}", node.process.log());
    let slots = parents.iter().map(|parent| {
        let entries = fs::read_dir(parent).unwrap().map(|entry| entry.unwrap().path());
        entries.filter(|path| path.is_dir()).collect::<Vec<_>>()
    });
    let leftovers = |slots: Vec<PathBuf>| {
        let has_process = |path: &PathBuf| {
            fs::read_to_string(path.join("cgroup.procs")).is_ok_and(|text| !text.is_empty())
        };
        let is_one_each = slots.len() <= SLOTS;
        slots.into_iter().filter(move |path| !is_one_each || has_process(path))
    };
    slots.flat_map(leftovers).map(|path| path.display().to_string()).collect()
}

/// Counts the open descriptors and the mounts of the node and its spawner. A leak would make them
/// grow with each action; also a namespace without processes stays only by one of them.
fn descriptors_and_mounts(node: &ConnectedNode) -> [usize; 2] {
    let own = node.process.pid();
    let children = fs::read_to_string(format!("/proc/{own}/task/{own}/children")).unwrap();
    let pids = children.split_whitespace().map(str::to_owned).chain([own.to_string()]);
    pids.fold([0; 2], |[descriptors, mounts], pid| {
        let seen = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap().lines().count();
        let open = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
        [descriptors + open, mounts + seen]
    })
}

/// Executes a job whose inputs are present.
async fn run(client: &Client, job: &Job) -> Option<ActionResult> {
    client.put([job.encoded(), job.encoded_command()]).await;
    client.execute(job.request()).await.expect("the job is accepted").result
}

/// Calls `run_one` for each number below `count`, with several clients at once. Prints the
/// progress, so that a run that is interrupted shows how far it came.
async fn run_concurrently(
    node: &ConnectedNode,
    count: usize,
    run_one: impl AsyncFn(&Client, usize),
) {
    let next = AtomicUsize::new(0);
    let run_client = async || {
        let client = node.process.client().await;
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return;
            }
            if number > 0 && number.is_multiple_of(PROGRESS_EVERY) {
                println!("{number} of {count} started");
            }
            run_one(&client, number).await;
        }
    };
    futures_util::future::join_all((0..CONCURRENT_ACTIONS).map(|_| run_client())).await;
}

async fn start_with_tight_limits() -> ConnectedNode {
    let (uid_first, slots) = (UID_FIRST.to_string(), SLOTS.to_string());
    own_node(&[
        ("SANDBOX__UID_FIRST", &uid_first),
        ("EXECUTION__SLOTS", &slots),
        ("EXECUTION__OUTPUT_BYTES_MAX", "4MiB"),
        ("EXECUTION__STREAM_BYTES_MAX", "64KiB"),
        ("SANDBOX__PROCESSES_MAX", "64"),
        ("SANDBOX__TMP_BYTES_MAX", "16MiB"),
        ("SANDBOX__TMP_INODES_MAX", "2000"),
        ("SANDBOX__DISK_BYTES_MAX", "64MiB"),
        ("SANDBOX__CGROUPS", "required"),
        ("SANDBOX__MEMORY_BYTES_DEFAULT", "256MiB"),
    ])
    .await
}

#[tokio::test]
async fn hostile_actions_change_nothing_and_leave_nothing() {
    require_root!();
    let (node, scripts, inputs) = (start_with_tight_limits().await, hostile_scripts(), inputs());
    let normal_script = "cat one big x kept/* | sha256sum; ls | wc -l; echo made > out; cat out";
    let normal_job = || Job::shell(normal_script).inputs(inputs.clone()).outputs(&["out"]);
    let expected = node.expect_success(&normal_job()).await.stdout_digest;
    let run_hostile = async |client: &Client, number: usize| {
        let (name, script) = scripts[number / HOSTILE_EVERY % scripts.len()];
        let job = Job::shell(&format!("set +e; exec 2> /dev/null\n{script}\nexit 0"));
        let job = job.inputs(inputs.clone()).outputs(&["out"]).timeout(HOSTILE_TIMEOUT);
        assert!(run(client, &job).await.is_some(), "{name}: the action has a result");
    };
    let run_mixed = async |client: &Client, number: usize| match number % HOSTILE_EVERY {
        0 => run_hostile(client, number).await,
        _ => {
            let result = run(client, &normal_job()).await.unwrap();
            assert_eq!(result.stdout_digest, expected, "action {number}: {result:?}");
        }
    };
    // Each hostile action runs once before the first look, so that the input cache is filled.
    run_concurrently(&node, scripts.len() * HOSTILE_EVERY, &run_mixed).await;
    let store = node.process.directory().join("store");
    let (before, held_before) = (shared_files(&store), descriptors_and_mounts(&node));
    assert!(before.keys().any(|path| path.ends_with("f39")), "the inputs are cached");
    let actions = count("HOSTILE_ACTIONS", ACTIONS);
    run_concurrently(&node, actions, &run_mixed).await;
    let after = shared_files(&store);
    for (path, was) in &before {
        assert_eq!(after.get(path), Some(was), "{}", path.display());
    }
    eventually("no action has left anything", async || leftovers(&node).is_empty()).await;
    let held_after = descriptors_and_mounts(&node);
    // The numbers vary with connections and sandboxes. A leak would add at least one for each
    // action.
    let grown =
        held_after.iter().zip(held_before).any(|(now, then)| *now > then + CONCURRENT_ACTIONS * 8);
    assert!(!grown, "{held_before:?}, then {held_after:?}");
    println!(
        "{actions} actions, {} of them hostile; descriptors and mounts \
         {held_before:?}, then {held_after:?}",
        actions.div_ceil(HOSTILE_EVERY)
    );
    assert_eq!(node.expect_success(&normal_job()).await.stdout_digest, expected);
}

/// A program that is open for writing cannot be executed (ETXTBSY), so the node has to close it in
/// time.
#[tokio::test]
async fn a_just_uploaded_tool_can_be_executed() {
    require_root!();
    let node = start_with_tight_limits().await;
    let actions = count("FRESH_TOOLS", TOOLS).div_ceil(TOOLS_PER_ACTION);
    run_concurrently(&node, actions, async |client, number| {
        let tools = (0..TOOLS_PER_ACTION).fold(InputTree::new(), |tree, tool| {
            // One tool is stored as a file of its own, the others in segments.
            let length = if tool == 0 { 70_000 } else { 100 };
            let mut script = b"#!/bin/true\n".to_vec();
            script.extend_from_slice(&random_bytes(&format!("{number} {tool}"), length));
            tree.executable(&format!("t{tool}"), Bytes::from(script))
        });
        let job = Job::shell("for t in t*; do ./$t; done; echo all").inputs(tools);
        assert_eq!(client.stdout(&job).await, "all\n");
    })
    .await;
    println!("{} new tools executed", actions * TOOLS_PER_ACTION);
}
