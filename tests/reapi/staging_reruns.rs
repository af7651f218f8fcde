//! Tests of which actions stay on an overlay, and which run again with copied inputs.

use crate::{
    nodes::{can_execute, own_node},
    rootless,
    staging_calls::compile,
};
use proto::reapi::ExecuteResponse;
use ringforge_tests::{
    action::{InputTree, Job},
    client::Client,
    random_bytes,
};

/// Interrupts its own renames and copies with a signal whose handler restarts no call.
const SIGNALS: &str = r#"
#define _GNU_SOURCE
#include <signal.h>
#include <stdio.h>
#include <sys/time.h>
static void ignore(int signal) {}
int main(void) {
  sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore}, NULL);
  setitimer(ITIMER_REAL, &(struct itimerval){{0, 500}, {0, 500}}, NULL);
  fclose(fopen("a", "w"));
  for (int n = 0; n < 2000; n++) if (rename("a", "b") || rename("b", "a")) return 1;
  return 0;
}"#;

/// What an action does, what it prints, and whether it runs again with root and without.
const CASES: [(&str, &str, [bool; 2]); 24] = [
    (
        "rmdir empty; mkdir new; mv new empty; rm -r empty; echo 1 > empty; cat empty",
        "1\n",
        [false, false],
    ),
    ("perl -e 'rename q(empty), q(new)'; ls -d new", "new\n", [false, true]),
    (
        "mkdir -p lib/a/b; perl -e 'rename q(empty), q(lib/a)'; stat -c %Y .",
        "946684800\n",
        [true, true],
    ),
    ("cat lib/f1; echo new > lib/new; mkdir -p lib/a/b; mv lib/a lib/c", "1", [false, false]),
    (
        "cp -r lib copy; cp large copy; cat lib/f1 lib/f2 > both; cat both copy/f3",
        "123",
        [false, false],
    ),
    (
        "mkdir d; cd d; mkdir ../e; mv ../e /exec/f; mv missing g 2> /dev/null || ls /exec/f",
        "",
        [false, false],
    ),
    ("find . -printf '%D\\n' | sort -u | wc -l", "1\n", [false, false]),
    ("chmod 700 lib; touch lib; stat -c %a lib", "700\n", [false, false]),
    ("ln large alias; stat -c '%d %i' large alias | uniq | wc -l", "1\n", [false, true]),
    ("ln lib/f1 a; ln lib/f2 b; ln lib/f3 lib/c; ln lib/f4 lib/d; cat a b", "12", [false, true]),
    ("mkdir n; ln lib/f1 n; cat n/f1", "1", [false, true]),
    ("mkdir n; echo 1 > n/a; ln n/a n/b; ln n/a n/c; ln n/a /exec/n/d; cat n/d", "1\n", [false; 2]),
    // `find` prints the inode numbers of the listing.
    (
        "mkdir n; ln lib/f1 n; ls n; ln lib/f2 n; find n -inum $(stat -c %i lib/f2)",
        "f1\nn/f2\n",
        [true, true],
    ),
    ("chmod +x lib/f1; cat lib/f1", "1", [false, true]),
    ("ln d*/*/deep.txt out || true; cat out", "deep", [true, true]),
    ("perl -e 'rename q(lib), q(new)'; cat new/f1", "1", [true, true]),
    (
        "ln -s lib way; cd way; perl -e 'rename q(../way/../lib), q(/exec/new)'; cat /exec/new/f1",
        "1",
        [true, true],
    ),
    ("perl -e 'rename q(/proc/self/cwd/lib), q(new)'; cat new/f1", "1", [true, true]),
    ("cd d*; perl -e 'rename glob(q(e*)), q(../new)'; cat ../new/deep.txt", "deep", [true, true]),
    ("echo x >> lib/f1; cat lib/f1", "1x\n", [true, true]),
    ("exec 3< lib/f1; rm lib/f1; stat -L -c %h /proc/self/fd/3", "0\n", [true, true]),
    ("rm -r lib; mkdir lib; ls lib", "", [true, true]),
    ("dd if=lib/f1 iflag=direct bs=4096 status=none", "1", [true, false]),
    // It ends only if the node does not wait for the end of the first run.
    (
        "exec 3< lib/f1; rm lib/f1; until [ $(stat -Lc %h /dev/fd/3) = 0 ]; do sleep 0.01; done",
        "",
        [true, true],
    ),
];

fn inputs() -> InputTree {
    let library =
        (0..20).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n}"), n.to_string()));
    let deep =
        InputTree::new().directory(&"e".repeat(100), InputTree::new().file("deep.txt", "deep"));
    InputTree::new()
        .directory("lib", library)
        .directory("empty", InputTree::new())
        .directory(&"d".repeat(200), deep)
        .file("large", random_bytes("large", 100_000))
}

fn has_run_again(response: &ExecuteResponse) -> bool {
    response.message.contains("ran again with copied inputs")
}

async fn check_cases(client: &Client, strategy: usize) {
    for (script, expected, runs_again) in CASES {
        let response = client.run(&Job::shell(script).inputs(inputs())).await;
        let result = response.result.as_ref().unwrap();
        let printed = match &result.stdout_digest {
            Some(digest) => client.read(digest).await.unwrap(),
            None => Default::default(),
        };
        let found = (result.exit_code, &*printed, has_run_again(&response));
        assert_eq!(found, (0, expected.as_bytes(), runs_again[strategy]), "{script}: {response:?}");
    }
}

#[tokio::test]
async fn with_root_an_action_runs_again_only_where_an_overlay_may_differ() {
    if can_execute() {
        check_cases(&*own_node(&[]).await, 0).await;
    }
}

#[tokio::test]
async fn without_root_an_action_runs_again_only_where_an_overlay_may_differ() {
    if !can_execute() {
        return;
    }
    let (home, program) = rootless::create_home();
    let node = rootless::start(home.path(), &program, &[]);
    let client = Client::connect(&node.address()).await;
    check_cases(&client, 1).await;
    let signals = inputs().executable("signals", compile(SIGNALS, &[]));
    client.expect_success(&Job::new(&["./signals"]).inputs(signals)).await;
}

#[tokio::test]
async fn a_command_that_needs_copies_gets_them_from_the_start() {
    if !can_execute() {
        return;
    }
    let node = own_node(&[("SANDBOX__NAMESPACES_ON_REQUEST", "true")]).await;
    let job = Job::shell("rm lib/f1");
    let first = node.run(&job.clone().inputs(inputs())).await;
    assert!(first.message.contains("because it changed the input \"lib/f1\""), "{first:?}");
    assert!(!has_run_again(&node.run(&job.inputs(inputs().file("other", "input"))).await));
    let is_overlay = Job::shell("stat -f -c %T . | grep -c overlay || true").inputs(inputs());
    for (platform, expected) in [
        (&[][..], "1\n"),
        (&[("writable-inputs", "true")], "0\n"),
        (&[("namespaces", "true")], "0\n"),
    ] {
        assert_eq!(node.stdout(&is_overlay.clone().platform(platform)).await, expected);
    }
}

#[tokio::test]
async fn only_changed_inputs_are_copied_unless_the_second_run_changes_others() {
    if !can_execute() {
        return;
    }
    let parent = tempfile::tempdir().unwrap();
    let confined = rootless::start_without_cap_sys_admin(&parent.path().join("store"), &[]);
    let (as_root, confined) = (own_node(&[]).await, Client::connect(&confined.address()).await);
    // Only a copy has no links once it is removed.
    let on_copy = "exec 3< lib/f1; rm lib/f1; [ $(stat -Lc %h /dev/fd/3) = 0 ] &&";
    for client in [&*as_root, &confined] {
        for (script, expected) in [
            ("stat -c %Y lib lib/f1; echo >> lib/f1", "946684800\n946684800\n1\n"),
            (&format!("{on_copy} rm lib/f2"), "0\n"),
        ] {
            let job = Job::shell(&format!("{script}; stat -f -c %T . | grep -c overlay || true"));
            assert_eq!(client.stdout(&job.inputs(inputs()).outputs(&["new/out"])).await, expected);
        }
    }
}

/// The kernel drops the inodes of an action whose page cache and missing names fill its limit.
#[tokio::test]
async fn directories_keep_their_inode_numbers_under_memory_pressure() {
    if !can_execute() {
        return;
    }
    let script = "mkdir new; stat -c %i new lib > before; \
                  perl -e 'stat qq(missing$_) for 1 .. 200_000'; stat -c %i new lib | cmp - before";
    let job = Job::shell(script).inputs(inputs()).platform(&[("memory", "16MiB")]);
    let response = own_node(&[]).await.run(&job).await;
    let exit_code = response.result.as_ref().map(|result| result.exit_code);
    assert_eq!((exit_code, has_run_again(&response)), (Some(0), false), "{response:?}");
}

/// stat(2) of i386, without large files, fails with EOVERFLOW for a 64-bit inode number.
#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_32_bit_call_can_stat_an_input() {
    const STAT: &str = r#"
        static char found[256];
        int main(void) {
          int result;
          __asm__ volatile("int $0x80"
                           : "=a"(result) : "a"(106), "b"("lib/f1"), "c"(found) : "memory");
          return -result;
        }"#;
    if can_execute() {
        let inputs = inputs().executable("stat", compile(STAT, &["-no-pie", "-fno-pie"]));
        own_node(&[]).await.expect_success(&Job::new(&["./stat"]).inputs(inputs)).await;
    }
}

/// The node makes copy_file_range(2) for small inputs, and no limit of the action applies to it.
#[tokio::test]
async fn the_node_copies_no_more_than_the_action_could() {
    const COPY: &str = r#"
        #define _GNU_SOURCE
        #include <errno.h>
        #include <fcntl.h>
        #include <signal.h>
        #include <stdio.h>
        #include <stdlib.h>
        #include <string.h>
        #include <unistd.h>
        int main(int count, char **arguments) {
          signal(SIGXFSZ, SIG_IGN);
          off_t offset = atoll(arguments[2]);
          int from = open("lib/f1", O_RDONLY), to = open("new", O_CREAT | atoi(arguments[1]), 0644);
          puts(copy_file_range(from, NULL, to, &offset, 9, 0) < 0 ? strerrorname_np(errno) : "ok");
        }"#;
    if !can_execute() {
        return;
    }
    let (node, inputs) = (own_node(&[]).await, inputs().executable("copy", compile(COPY, &[])));
    for (access, offset, expected) in
        [("1", "0", "ok\n"), ("0", "0", "EBADF\n"), ("1", "1000000000000", "EFBIG\n")]
    {
        let job = Job::new(&["./copy", access, offset]).inputs(inputs.clone());
        assert_eq!(node.stdout(&job).await, expected);
    }
}
