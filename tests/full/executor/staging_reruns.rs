//! Tests of which actions stay on an overlay, and which run again with copied inputs.

use crate::executor::{devices::TestDevices, staging_calls::compile, usage::usage_of};
use proto::reapi::ExecuteResponse;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::own_node,
    ext4_mount::Ext4Mount,
    free_address, http, is_root, random_bytes, require_root, rootless,
};

/// Interrupts its own renames with a signal whose handler restarts no call.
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

/// What an action does, what it prints, and whether it runs again on a node with overlays.
const CASES: &[(&str, &str, bool)] = &[
    ("rmdir empty; mkdir new; mv new empty; rm -r empty; echo 1 > empty; cat empty", "1\n", false),
    ("perl -e 'rename q(empty), q(new)'; ls -d new", "new\n", false),
    ("mkdir -p lib/a/b; perl -e 'rename q(empty), q(lib/a)'; ls -d empty", "empty\n", false),
    ("cat lib/f1; echo new > lib/new; mkdir -p lib/a/b; mv lib/a lib/c", "1", false),
    ("cp -r lib copy; cp large copy; cat lib/f1 lib/f2 > both; cat both copy/f3", "123", false),
    (
        "mkdir d; cd d; mkdir ../e; mv ../e /exec/f; mv missing g 2> /dev/null || ls /exec/f",
        "",
        false,
    ),
    ("find . -printf '%D\\n' | sort -u | wc -l", "1\n", false),
    ("chmod 700 lib; touch lib; stat -c %a lib", "700\n", false),
    ("ln large alias; stat -c '%d %i' large alias | uniq | wc -l", "1\n", false),
    ("ln lib/f1 a; ln lib/f2 b; ln lib/f3 lib/c; ln lib/f4 lib/d; cat a b", "12", false),
    ("mkdir n; ln lib/f1 n; cat n/f1", "1", false),
    ("mkdir n; echo 1 > n/a; ln n/a n/b; ln n/a n/c; ln n/a /exec/n/d; cat n/d", "1\n", false),
    ("mkdir n; ln lib/f1 n; ls n; ln lib/f2 n; test n/f2 -ef lib/f2", "f1\n", false),
    ("chmod +x lib/f1; cat lib/f1", "1", false),
    ("ln d*/*/deep.txt out || true; cat out", "deep", false),
    ("perl -e 'rename q(lib), q(new)'; cat new/f1", "1", false),
    (
        "ln -s lib way; cd way; perl -e 'rename q(../way/../lib), q(/exec/new)'; cat /exec/new/f1",
        "1",
        false,
    ),
    ("perl -e 'rename q(/proc/self/cwd/lib), q(new)'; cat new/f1", "1", false),
    ("cd d*; perl -e 'rename glob(q(e*)), q(../new)'; cat ../new/deep.txt", "deep", false),
    ("echo x >> lib/f1; cat lib/f1", "1x\n", true),
    ("rm -r lib; mkdir lib; ls lib", "", false),
    ("dd if=lib/f1 iflag=direct bs=4096 status=none", "1", false),
    ("sed -i s/1/2/ lib/f1; rm lib/f2; mv lib/f3 lib/f4; cat lib/f1 lib/f4", "23", false),
    ("cat <> lib/f1; touch lib/f2 large; mv lib/f3 moved; cat <> moved", "13", false),
    (
        "echo > $(echo d*/e*)/new; echo x >> $(echo d*/*/deep.txt); cat d*/*/deep.txt",
        "deepx\n",
        false,
    ),
    ("ldd /bin/sh > /dev/null", "", false),
    ("cat <> lib/f1; stat -c %Y lib/f1", "1946684800\n", false),
    ("mv lib/f1 lib/g; mv lib new; ln new/f2 h; cat <> new/g; cat <> h", "12", false),
    ("touch lib/f1 lib/f2; mkdir n; mv lib/f1 n; ln lib/f2 n; cat n/*", "12", true),
    ("cp lib/f2 lib/f1; mv lib/f1 moved; touch lib/f2; cat moved", "2", true),
    ("printf 2 1<> lib/f1; mv lib/f1 moved", "", true),
    ("printf x 1<> large; touch -r lib/f2 large", "", true),
    ("cp -p lib/f2 lib/f1; cat lib/f1", "2", true),
    ("mkdir -p a/b; mv lib/f1 a/b; printf x 1<> a/b/f1; touch -r lib/f2 a/b/f1", "", true),
    ("mv lib new; printf 2 1<> new/f1", "", true),
    ("mv lib new; mkdir lib; printf 2 1<> new/f1", "", true),
    ("mkdir -p $(seq -s / 400); rm lib/f1", "", true),
    ("echo x >> lib/f1; rm lib/f1", "", true),
    ("printf x 1<> large; rm large", "", true),
    ("echo x >> lib/f1; echo 2 > new; mv new lib/f1", "", true),
    ("mv lib/f1 moved; echo x >> moved; rm -r moved lib", "", true),
    ("printf x 1<> lib/f1; printf 1 1<> lib/f1; touch -r lib/f2 lib/f1", "", true),
    ("python3 -Sc 'import mmap; mmap.mmap(0, 0)[0] = 0' <> lib/f1; rm lib/f1", "", true),
    ("python3 -Sc 'import mmap; mmap.mmap(0, 0)[0] ^= 1' <> large; sleep 0.3; rm large", "", true),
    ("rm lib/f1; timeout 2 dd if=/dev/zero of=out bs=1 || true", "", false),
    ("touch lib/f1 large; rm lib/f1 large", "", false),
    ("cat <> lib/f1; rm lib/f1; echo 2 > lib/f1; sed -i s/2/3/ lib/f1; rm lib/f1", "1", false),
    ("rm lib/f1; for n in $(seq 20000); do echo > n$n; done; rm n*", "", false),
    // It ends only if the node does not wait for the end of the first run.
    (
        "python3 -Sc 'import mmap, time; m = mmap.mmap(0, 0, prot=mmap.PROT_READ)\n\
         open(\"lib/f1\", \"r+b\", 0).write(b\"x\")\n\
         while m[:] != b\"x\": time.sleep(0.01)' < lib/f1",
        "",
        true,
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

async fn run_once(client: &Client, job: &Job) -> ExecuteResponse {
    let response = client.run(job).await;
    let exit_code = response.result.as_ref().map(|result| result.exit_code);
    assert_eq!((exit_code, has_run_again(&response)), (Some(0), false), "{response:?}");
    response
}

async fn check_cases(client: &Client, has_overlays: bool) {
    for &(script, expected, runs_again) in CASES {
        let response = client.run(&Job::shell(script).inputs(inputs())).await;
        let result = response.result.as_ref().unwrap();
        let printed = match &result.stdout_digest {
            Some(digest) => client.read(digest).await.unwrap(),
            None => Default::default(),
        };
        let found = (result.exit_code, &*printed, has_run_again(&response));
        assert_eq!(
            found,
            (0, expected.as_bytes(), runs_again && has_overlays),
            "{script}: {response:?}"
        );
    }
    // Without long paths or touched inputs, the node does not search new directories.
    let large = InputTree::new().file("large", vec![1; 300_000]);
    run_once(client, &Job::shell("mkdir -p $(seq -s / 400)").inputs(large)).await;
    let signals = inputs().executable("signals", compile(SIGNALS, &[]));
    run_once(client, &Job::new(&["./signals"]).inputs(signals)).await;
}

#[tokio::test]
async fn with_root_an_action_runs_again_only_where_an_overlay_may_differ() {
    if is_root() {
        check_cases(&*own_node(&[]).await, true).await;
    }
}

#[tokio::test]
async fn without_root_no_action_runs_again() {
    require_root!();
    let (home, program) = rootless::create_home();
    let node = rootless::start(home.path(), &program, &[]);
    let client = node.client().await;
    check_cases(&client, false).await;
}

#[tokio::test]
async fn a_rerun_is_reported_and_not_repeated() {
    require_root!();
    let address = free_address();
    let node = own_node(&[("METRICS__LISTEN", &address)]).await;
    let job = Job::shell("echo >> lib/f1").inputs(inputs());
    let first = node.run(&job).await;
    assert!(first.message.contains("because it changed the input \"lib/f1\""), "{first:?}");
    let lost = usage_of(&first).discarded_run.unwrap().lost_microseconds as i64;
    let times = first.result.unwrap().execution_metadata.unwrap();
    let [fetched, started, ended] = [
        times.input_fetch_completed_timestamp,
        times.execution_start_timestamp,
        times.execution_completed_timestamp,
    ]
    .map(|time| time.unwrap().seconds * 1_000_000 + i64::from(time.unwrap().nanos) / 1000);
    assert!(fetched <= started && lost > 0 && started + lost < ended, "{times:?}");
    let action = job.request().action_digest.unwrap();
    run_once(&node, &job.inputs(inputs().file("other", "input"))).await;
    for (path, expected) in [
        ("/metrics".to_owned(), "\nringforge_inputs_reruns_total 1\n"),
        ("/metrics".to_owned(), "ringforge_inputs_rerun_causes_total{cause=\"changed_input\"} 1\n"),
        (format!("/action/{}/{}", action.hash, action.size_bytes), ">ran again<"),
    ] {
        let page = http::request(&address, &format!("GET {path}"), &[], &[]).await;
        let page = String::from_utf8(page.unwrap().body).unwrap();
        assert!(page.contains(expected), "{expected} is not in {page}");
    }
}

#[tokio::test]
async fn an_action_that_must_start_once_gets_no_overlay() {
    require_root!();
    let devices = TestDevices::create("reruns", &["0"]);
    let node = own_node(&[
        ("SANDBOX__NAMESPACES_ON_REQUEST", "true"),
        ("SANDBOX__NETWORK_ON_REQUEST", "true"),
        ("SANDBOX__DEVICES", &format!("disk={}-0", devices.prefix())),
    ])
    .await;
    let is_overlay = "[ $(stat -f -c %T .) = overlayfs ]";
    run_once(&node, &Job::shell(is_overlay).inputs(inputs())).await;
    for property in
        [("writable-inputs", "true"), ("namespaces", "true"), ("network", "true"), ("disk", "1")]
    {
        let job = Job::shell(&format!("echo >> lib/f1; ! {is_overlay}"));
        run_once(&node, &job.inputs(inputs()).platform(&[property])).await;
    }
}

/// Prints each attribute that no plain file system would show. The kernel drops the inodes of an
/// action whose missing names fill its memory limit.
const ODD_ATTRIBUTES: &str = r#"
    mkdir new; ln large0 new; chmod 700 large1; touch large2; mv large3 new
    list() { find . -exec stat -c '%d %i %b %s %h %A %n' {} + | sort -k 7; }
    list > /tmp/before; perl -e 'stat qq(missing$_) for 1 .. 100_000'; list | diff - /tmp/before
    awk 'NR > 1 && $1 != device || $2 >= 2 ^ 53 || /large/ && $3 * 512 < $4
        { device = $1 }' /tmp/before
    find . -type d -links +1 -printf '%n %p\n' | while read links path; do
        [ $links = $(($(find $path -maxdepth 1 -type d | wc -l) + 1)) ] || echo $links $path
    done
    cp large? new/large3 /tmp; cat /tmp/large? | sha256sum"#;

#[tokio::test]
async fn inputs_from_several_disks_are_not_copied_and_have_ordinary_attributes() {
    require_root!();
    let mounts = [(); 3].map(|()| Ext4Mount::new("512M", "20000"));
    let disks = mounts.each_ref().map(Ext4Mount::path);
    let others = disks[1..].join(",");
    let settings =
        [("STORE__DISKS", &*others), ("STORE__FREE_BYTES_MIN", "16MiB"), ("EXECUTION__SLOTS", "3")];
    let node = Node::start_with(disks[0].as_ref(), &settings);
    let client = node.client().await;
    let contents: Vec<_> = (0..10).map(|n| random_bytes(&n.to_string(), 320 << 10)).collect();
    let inputs = contents
        .iter()
        .enumerate()
        .fold(inputs(), |tree, (n, content)| tree.file(&format!("large{n}"), content.clone()));
    let job = Job::shell(ODD_ATTRIBUTES).inputs(inputs).platform(&[("memory", "16MiB")]);
    let response = run_once(&client, &job).await;
    assert_eq!(usage_of(&response).inputs.unwrap().linked_files, 11);
    let printed = client.read(&response.result.unwrap().stdout_digest.unwrap()).await.unwrap();
    assert_eq!(printed, format!("{}  -\n", digest(&contents.concat()).hash));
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
    if is_root() {
        let inputs = inputs().executable("stat", compile(STAT, &["-no-pie", "-fno-pie"]));
        own_node(&[]).await.expect_success(&Job::new(&["./stat"]).inputs(inputs)).await;
    }
}
