//! With `recycle-runner`, an action starts from the scratch directories that a caller with
//! `write_ac` has left.

use crate::auth::{
    Fixture,
    caller::Caller,
    cluster::execute,
    persistent_workers::{administer, execute_as, start_team},
};
use crate::cluster::history::{Random, seeds};
use proto::{
    any,
    node::{ActionUsage, WarmStart},
    reapi::ExecuteResponse,
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::digest,
    cluster::Cluster,
    require_root,
};
use std::time::Duration;

pub(super) const RECYCLE: (&str, &str) = ("recycle-runner", "true");

/// Prints each source through a cache that trusts its path, size and time, as Python does. It also
/// reads a directory, a symlink, a file of the state and a new file in that way, and both sources
/// by one name. Python itself tells when it has used its bytecode.
const CACHING_TOOL: &str = r#"
cached() {
  entry=$HOME/$(stat -L -c '%n %s %Y' $2 | tr / _)
  [ -e "$entry" ] || $1 $2 >"$entry"
  cat "$entry"
}
cat /tmp/taint 2>/dev/null
cached cat src/a; cached cat src/b; cached cat src/link; cached ls src/more
[ "$(stat -c %Y src src/a src/b heavy heavy/1 | uniq | wc -l)" = 1 ] || echo make regenerates
[ /tmp/kept -nt src/a ] && echo make takes an old output
[ -e /tmp/kept ] && [ "$(cached cat /tmp/kept)" != "$(cat /tmp/kept)" ] && echo stale state
cat src/a >/tmp/kept
cat src/b >/tmp/new; cached cat /tmp/new; rm /tmp/new
exec 5<src/$(readlink src/link); cached cat /dev/fd/5
PYTHONPYCACHEPREFIX=/tmp/pyc PYTHONPATH=src /usr/bin/python3 -S -c 'import module'
find /tmp/pyc -name 'module.*' ! -newer src/a >&2
[ -s taint ] && cat taint >/tmp/taint
exit 0
"#;

pub(super) fn job(script: &str) -> Job {
    Job::new(&["/bin/sh", "-c", script]).platform(&[RECYCLE])
}

pub(super) fn warm_start(response: &ExecuteResponse) -> WarmStart {
    let metadata = response.result.as_ref().unwrap().execution_metadata.as_ref().unwrap();
    let usage: ActionUsage = metadata.auxiliary_metadata.iter().find_map(any::of_any).unwrap();
    usage.warm_start.unwrap()
}

fn assert_printed(response: &ExecuteResponse, expected: &str, step: &str) {
    let result = response.result.as_ref().unwrap();
    let expected = (!expected.is_empty()).then(|| digest(expected.as_bytes()));
    assert_eq!((result.exit_code, &result.stdout_digest), (0, &expected), "{step}: {response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn developers_start_from_what_ci_has_left_until_a_recall() {
    require_root!();
    let fixture = Fixture::new();
    let (node, farm) = start_team(&fixture);
    let write = |text: &str| format!("echo {text} | tee $HOME/a /tmp/b /var/tmp/c >/dev/null");
    let read = "cat $HOME/a /tmp/b /var/tmp/c; stat -c %a /tmp";
    for node in [&node, farm.node(1)] {
        for (step, (name, script, expected, warmth)) in [
            ("alice", &*write("alice"), "", 0),
            ("ci", read, "1777\n", 0),
            ("ci", &write("ci"), "", 0),
            ("alice", &write("alice"), "", 1),
            ("anonymous", &write("anonymous"), "", 1),
            ("alice", read, "ci\nci\nci\n1777\n", 1),
            ("ops", read, "ci\nci\nci\n1777\n", 1),
        ]
        .into_iter()
        .enumerate()
        {
            let response = execute_as(node, name, &job(script)).await;
            assert_printed(&response, expected, &format!("step {step}"));
            assert_eq!(warm_start(&response).saves, warmth, "step {step}");
        }
        let shared = job(read);
        assert!(!execute_as(node, "alice", &shared).await.cached_result);
        assert!(execute_as(node, "bob", &shared).await.cached_result);
        let other_platform = job(read).platform(&[RECYCLE, ("runner-recycling-key", "other")]);
        for cold in [
            other_platform,
            job(read).platform(&[]),
            job(read).working_directory("w").outputs(&["o"]),
        ] {
            assert_printed(&execute_as(node, "bob", &cold).await, "1777\n", "elsewhere");
        }
        administer(&fixture, node, "recall", "--caller=token:ci");
        assert_printed(&execute_as(node, "bob", &job(read)).await, "1777\n", "after the recall");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_executor_without_authentication_does_not_trust_a_forwarded_caller() {
    require_root!();
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci"]);
    let grants = "ci * read+write_cas+write_ac+execute, anonymous * read+write_cas+execute";
    let farm = Cluster::start_each(2, |i| {
        let own = match i {
            1 => vec![
                ("CLUSTER__ROLE", "storage"),
                ("AUTH__TOKENS", &tokens),
                ("AUTH__GRANTS", grants),
            ],
            _ => vec![("CLUSTER__ROLE", "executor")],
        };
        let all = [("CLUSTER__SECRET", "a secret that nodes share"), ("CLUSTER__POOLS", "default")];
        own.iter().chain(&all).map(|(key, value)| ((*key).into(), (*value).into())).collect()
    });
    for (name, expected) in [("anonymous", ""), ("ci", "ci\n")] {
        execute_as(farm.node(1), name, &job(&format!("touch /tmp/{name}"))).await;
        assert_printed(&execute_as(farm.node(1), "ci", &job("ls /tmp")).await, expected, name);
    }
}

#[tokio::test]
async fn a_state_that_fails_an_action_is_dropped() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let look = async || client.stdout(&job("ls /tmp")).await;
    client.expect_success(&job("touch /tmp/lock")).await;
    let failed = client.run(&job("touch /tmp/of-a-failure; exit 3")).await;
    assert_eq!(failed.result.unwrap().exit_code, 3);
    assert_eq!(look().await, "lock\n", "it fails without the state too");
    assert_eq!(client.stdout(&job("echo run; ! [ -e /tmp/lock ]")).await, "run\n");
    assert_eq!(look().await, "");

    // This command has a state of its own, and the shared one has the lock too.
    let locking = "while [ -e /tmp/lock ]; do sleep 1; done; touch /tmp/lock";
    client.expect_success(&job(locking)).await;
    client.expect_failure(&job(locking).timeout(Duration::from_millis(100))).await;
    assert_eq!(look().await, "");
    assert_eq!(warm_start(&client.run(&job(locking)).await).saves, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_developers_timeout_makes_only_that_command_cold() {
    require_root!();
    let fixture = Fixture::new();
    let (node, _farm) = start_team(&fixture);
    let waiting = "while [ -e /tmp/lock ]; do sleep 1; done; touch /tmp/own";
    execute_as(&node, "ci", &job("touch /tmp/lock")).await;
    execute_as(&node, "alice", &job(waiting).timeout(Duration::from_millis(100))).await;
    assert_printed(&execute_as(&node, "bob", &job("ls /tmp")).await, "lock\n", "another command");
    for (name, saves) in [("alice", 0), ("ci", 0), ("alice", 1)] {
        assert_eq!(
            warm_start(&execute_as(&node, name, &job(waiting)).await).saves,
            saves,
            "{name}"
        );
    }
}

#[tokio::test]
async fn no_state_is_kept_from_a_run_whose_files_a_tool_could_mistake() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let inputs = InputTree::new().file("a", "1").directory("d", InputTree::new().file("b", "2"));
    for (script, is_saved) in [
        ("touch -d 2010-01-01 m", false),
        ("touch -d 2110-01-01 /tmp/m", false),
        ("tar cf /tmp/t --mtime=2000-01-01 a; tar xf /tmp/t -C $HOME; rm $HOME/a", false),
        ("tar cf /tmp/t a; tar xf /tmp/t -C $HOME; cp -p a $HOME/n; mv d/b a; ln -s d l", true),
        ("cp a m; cp -r d /tmp; ln -s ../a /tmp/d/l; ln -s /bin/sh /tmp/d $HOME", true),
        ("chmod 600 /tmp/d/b; cp -p /tmp/d/b m; mv /tmp/d /tmp/e", true),
        ("mkdir m; cp a m; cp -p m/a m/b; ln m/a m/c; mv m n; sed -i s/1/2/ a", true),
    ] {
        let job = job(&format!("set -e; {script}; echo >>/tmp/cache")).inputs(inputs.clone());
        let response = client.run(&job).await;
        assert_printed(&response, "", script);
        assert_eq!(warm_start(&response).not_saved.is_empty(), is_saved, "{script}: {response:?}");
    }
    assert_eq!(client.stdout(&job("wc -l </tmp/cache")).await, "4\n");
}

#[tokio::test]
async fn a_cache_of_go_is_saved_with_its_test_results_expired() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "mkdir -p ~/go ~/other; cat ~/*/testexpire.txt; echo other >~/other/README
        echo This directory holds cached build artifacts from the Go build system. >~/go/README";
    for (input, expected) in [("1", ""), ("2", "9223372036854775807\n")] {
        let job = job(script).inputs(InputTree::new().file("a", input));
        assert_eq!(client.stdout(&job).await, expected);
    }
}

#[tokio::test]
async fn a_release_build_gets_no_state_although_its_project_asks_for_one() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    for input in ["1", "2"] {
        let job = job("ls /tmp; touch /tmp/left").inputs(InputTree::new().file("a", input));
        let job = job.platform(&[RECYCLE, ("reuse-results", "false")]);
        assert_eq!(client.stdout(&job).await, "", "{input}");
    }
}

#[tokio::test]
async fn an_input_that_is_moved_over_another_is_not_mistaken_for_it() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = r#"sh step; entry=$HOME/$(stat -L -c '%s %Y' a)
        [ -e "$entry" ] || cat a >"$entry"; cat "$entry""#;
    let run = async |step: &str, b: &str| {
        let inputs =
            InputTree::new().file("a", "1").file("b", b.to_owned()).file("step", step.to_owned());
        client.stdout(&job(script).inputs(inputs)).await
    };
    assert_eq!(run("true", "2").await, "1");
    for step in ["mv b a", "cp -p b a", "ln -f b a", "ln -sf b a", "touch -r b t; mv b a"] {
        assert_eq!(run(step, "2").await, "2", "{step}");
    }
    // No run has the usual time, which archives often have.
    assert_eq!(run("cp b a; touch -d 2000-01-01 a", "3").await, "3");
}

#[tokio::test]
async fn a_program_that_hides_an_interrupted_call_gets_the_right_result() {
    require_root!();
    let node = Node::temporary(&[]);
    let program = "import os, signal, time
signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
open('/tmp/a', 'w'); done = 0
for _ in range(20000):
    try: os.rename('/tmp/a', '/tmp/a'); os.utime('/tmp/a', (time.time(),) * 2); done += 1
    except InterruptedError: pass
signal.setitimer(signal.ITIMER_REAL, 0); print(done)";
    let job = Job::new(&["/usr/bin/python3", "-c", program]).platform(&[RECYCLE]);
    let client = node.client().await;
    assert_eq!(client.stdout(&job).await, "20000\n");
    assert_eq!(client.stdout(&self::job("ls /tmp")).await, "a\n", "its state is saved");
}

#[tokio::test]
async fn a_run_with_outputs_of_any_size_saves_its_state() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    for size in ["1", "65537", "5M"] {
        let script =
            format!("mkdir d; head -c {size} /dev/urandom | tee a >d/b; echo >>/tmp/cache");
        let response = client.run(&job(&script).outputs(&["a", "d"])).await;
        assert_eq!(warm_start(&response).not_saved, "", "{size}");
    }
    assert_eq!(client.stdout(&job("wc -l </tmp/cache")).await, "3\n");
}

#[tokio::test]
async fn a_run_that_trims_its_cache_leaves_the_shared_state_whole() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    client.expect_success(&job("truncate -s 2M /tmp/old")).await;
    client.expect_success(&job("touch /tmp/new; find /tmp -type f -mtime +5 -delete")).await;
    assert_eq!(client.stdout(&job("ls /tmp")).await, "old\n");
}

#[tokio::test]
async fn no_state_is_kept_beyond_its_limit_or_from_an_action_with_a_secret() {
    require_root!();
    let fixture = Fixture::new();
    fixture.write_file("KEY", "a value of the secret");
    let secrets = fixture.path("");
    let settings =
        [("EXECUTION__SECRETS", secrets.to_str().unwrap()), ("STORE__BYTES_MAX", "1GiB")];
    let node = Node::temporary(&settings);
    let caller = Caller::connect(&node.address(), None).await;
    for (script, secrets, expected) in [
        ("echo $KEY >/tmp/key", "KEY", ""),
        ("truncate -s 100M /tmp/large", "", ""),
        ("head -c 3000000 /dev/urandom >/tmp/small; mkfifo /tmp/pipe", "", "small\n"),
        ("truncate -s 20M /tmp/large", "", "large\nsmall\n"),
        ("truncate -s 20M /tmp/more", "", ""),
    ] {
        for (script, expected) in [(script, ""), ("ls /tmp", expected)] {
            let job = job(script).platform(&[RECYCLE, ("env-secrets", secrets)]);
            assert_printed(&execute(&caller, &job).await, expected, script);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_caller_gets_a_stale_or_tainted_output() {
    require_root!();
    for seed in seeds() {
        run_random_edits(seed).await;
    }
}

async fn run_random_edits(seed: u64) {
    let (mut random, fixture) = (Random(seed), Fixture::new());
    let (node, farm) = start_team(&fixture);
    let node = random.choose(&[&node, farm.node(1)]);
    // Enough files for the pool to pass them on, with their times.
    let heavy = (0..200).fold(InputTree::new(), |tree, name| tree.file(&name.to_string(), ""));
    let (mut a, mut b, mut link, mut more, mut hits) = ("1\n", "2\n", "a", "x", 0);
    for step in 0..40 {
        match random.below(6) {
            0 => a = random.choose(&["1\n", "2\n", "11\n"]),
            1 => b = random.choose(&["1\n", "2\n", "22\n"]),
            2 => link = random.choose(&["a", "b"]),
            3 => more = random.choose(&["x", "y"]),
            _ => {}
        }
        let name = random.choose(&["ci", "ci", "ops", "alice", "bob", "anonymous"]);
        let taint = if matches!(name, "ci" | "ops") { "" } else { name };
        let sources = InputTree::new().file("a", a).file("b", b).symlink("link", link);
        let sources = sources.file("module.py", format!("print({})", a.trim()));
        let inputs = InputTree::new()
            .directory("src", sources.directory("more", InputTree::new().file(more, "")))
            .directory("heavy", heavy.clone())
            .file("taint", taint);
        let script = format!("{CACHING_TOOL}# command {}", random.below(3));
        let response = execute_as(node, name, &job(&script).inputs(inputs)).await;
        let linked = if link == "a" { a } else { b };
        let expected = format!("{a}{b}{linked}{more}\n{b}{linked}{a}");
        assert_printed(&response, &expected, &format!("seed {seed}, step {step}, {name}"));
        hits += u32::from(response.result.unwrap().stderr_digest.is_some());
    }
    assert!(hits >= 5, "Python's bytecode was used in only {hits} runs");
}
