//! Tests that actions cannot harm the store, the host or each other. `engine/sandbox/tests` tries
//! each barrier of the sandbox by itself; these tests go through Execute.

use bytes::Bytes;
use proto::reapi::{Platform, platform::Property};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    connected_node::own_node,
    eventually, random_bytes, require_root,
};
use std::{fs, os::unix::fs::MetadataExt};

/// Whether the command line of any process contains `text`. Each argument ends with a NUL.
fn is_running(text: &str) -> bool {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let mut lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines.any(|line| String::from_utf8_lossy(&line).contains(text))
}

#[tokio::test]
async fn changed_inputs_are_changed_for_one_action_only() {
    require_root!();
    let node = own_node(&[]).await;
    // A blob in a segment, and one with a file of its own.
    for size in [100, 300_000] {
        let blob = random_bytes("unchangeable", size);
        let inputs = || InputTree::new().file("i", blob.clone()).executable("x", blob.clone());
        let script = "set +e; for f in i x; do \
                      chmod 777 $f; touch -d 2001-01-01 $f; ln $f hard$f; echo bad >> hard$f; \
                      dd if=/dev/zero of=$f conv=notrunc bs=1 count=1 2> /dev/null; \
                      exec 9< $f; echo bad > /proc/self/fd/9; cp --attributes-only /bin/sh $f; \
                      perl -e 'truncate(shift, 1); open(F, \">>\", \"i\") and print F \"ad\"' $f; \
                      done; cat i x";
        assert_eq!(node.stdout(&Job::shell(script).inputs(inputs())).await, "badadb", "{size}");
        assert!(node.read(&digest(&blob)).await.unwrap() == blob, "{size}");
        let job = Job::shell("cmp i x; stat -c %a i x; sha256sum < i").inputs(inputs());
        let expected = format!("644\n755\n{}", digest(&blob).hash);
        assert!(node.stdout(&job).await.starts_with(&expected), "{size}");
    }
}

#[tokio::test]
async fn a_replaced_input_is_replaced_for_one_action_only() {
    require_root!();
    let node = own_node(&[]).await;
    let blob = random_bytes("replaced", 200_000);
    let inputs = || InputTree::new().file("i", blob.clone());
    let job = Job::shell("rm -f i; echo mine > i; cat i").inputs(inputs()).outputs(&["i"]);
    let result = node.expect_success(&job).await;
    assert_eq!(result.output_files[0].digest, Some(digest(b"mine\n")));
    let printed = node.stdout(&Job::shell("sha256sum < i").inputs(inputs())).await;
    assert!(printed.starts_with(&digest(&blob).hash));
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}

#[tokio::test]
async fn an_action_finds_its_files_as_new() {
    require_root!();
    let node = own_node(&[("execution.slots", "1")]).await;
    let look = "set +e; files='. /dev/stdout /dev/stderr'; stat -Lc '%A %u %g %h %s %b' $files; \
                ls -A; lsattr -d . 2> /dev/null; grep -E 'pos|flags' /proc/self/fdinfo/1; \
                find -L $files -maxdepth 0 -not -newermt '10 minutes ago'; true";
    let as_new = node.stdout(&Job::shell(look)).await;
    for left in [
        "echo text; echo text >&2; echo > file; mkdir directory",
        "mkdir -p a/b/c; ln -s / link; seq 30 | xargs touch",
        "touch -d 2001-01-01 . /dev/stdout /dev/stderr",
        "chmod 700 . /dev/stdout",
        "chattr +A . /dev/stderr",
        "perl -e 'fcntl(STDOUT, 4, 02000) or die'", // F_SETFL, O_APPEND
        "perl -e 'truncate(STDOUT, 3000000) or die'",
    ] {
        node.run(&Job::shell(left)).await;
        assert_eq!(node.stdout(&Job::shell(look)).await, as_new, "after {left}");
    }
}

#[tokio::test]
async fn an_output_cannot_be_changed_after_its_action() {
    require_root!();
    let node = own_node(&[]).await;
    // Daemons that would change the file later if they survived. Their `$0` identifies them.
    let name = format!("late-writer-{}", std::process::id());
    let script = format!(
        "head -c 300000 /dev/zero > o; \
         (setsid sh -c 'exec 9<> o; while :; do echo bad >&9; sleep 0.01; done' {name} &) ; \
         (setsid sh -c 'sleep 0.3; echo bad > o' {name} &) ; sleep 0.1; true"
    );
    let result = node.expect_success(&Job::shell(&script).outputs(&["o"])).await;
    let output = result.output_files[0].digest.clone().unwrap();
    assert_eq!(digest(&node.read(&output).await.unwrap()), output);
    eventually("the daemons have ended", async || !is_running(&name)).await;
    assert_eq!(digest(&node.read(&output).await.unwrap()), output);
}

#[tokio::test]
async fn empty_input_files_have_separate_inodes() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = || InputTree::new().file("a", Bytes::new()).file("b", Bytes::new());
    let printed = node.stdout(&Job::shell("stat -c '%i %h' a b").inputs(inputs())).await;
    let lines: Vec<&str> = printed.lines().collect();
    assert_ne!(lines[0], lines[1], "each file has its own inode");
    assert!(lines.iter().all(|line| line.ends_with(" 1")), "{printed}");
    let job = Job::shell("chmod +w a && echo bad > a; true").inputs(inputs());
    node.expect_success(&job).await;
    assert_eq!(node.stdout(&Job::shell("cat a b").inputs(inputs())).await, "");
}

#[tokio::test]
async fn no_process_outlives_its_action() {
    require_root!();
    let node = own_node(&[]).await;
    let seconds = format!("8{}", std::process::id());
    let script = format!(
        "(setsid sleep {seconds} &) ; nohup sleep {seconds} > /dev/null 2>&1 & \
         (trap '' TERM HUP INT; exec setsid sleep {seconds}) & sleep 0.1; echo end"
    );
    assert_eq!(node.stdout(&Job::shell(&script)).await, "end\n");
    assert!(!is_running(&format!("sleep\0{seconds}\0")));
}

#[tokio::test]
async fn actions_do_not_see_the_host() {
    require_root!();
    let node = own_node(&[]).await;
    let store = node.process.directory().join("store").display().to_string();
    let pid = std::process::id();
    let uid = fs::metadata("/proc/self").unwrap().uid();
    let script = format!(
        "set +e; for p in /root /home /etc/shadow /etc/passwd- {store} /var/lib/dpkg /sys/block \
         /sys/class /sys/kernel/debug /proc/{pid}/environ /dev/sda /dev/mem /run/docker.sock; do \
         ls $p > /dev/null 2>&1 && echo visible $p; done; \
         touch /usr/x /etc/x /x /bin/x 2> /dev/null && echo written; \
         test \"$(id -u)\" = {uid} && echo same user; true"
    );
    assert_eq!(node.stdout(&Job::shell(&script)).await, "");
    let processes = node.stdout(&Job::shell("ls /proc | grep -c '^[0-9]*$'")).await;
    assert!(processes.trim().parse::<u32>().unwrap() < 10, "{processes}");
}

#[tokio::test]
async fn actions_have_only_their_own_loopback() {
    require_root!();
    let node = own_node(&[]).await;
    let port = node.process.port();
    let interfaces = node.stdout(&Job::shell("tail -n +3 /proc/net/dev | cut -d: -f1")).await;
    assert_eq!(interfaces.trim(), "lo");
    let script = format!(
        "perl -MIO::Socket::INET -e 'print IO::Socket::INET->new(\"127.0.0.1:{port}\") ? \
         \"connected\" : \"refused\"'"
    );
    assert_eq!(node.stdout(&Job::shell(&script)).await, "refused");
    let script = "perl -MIO::Socket::INET -e '$l = IO::Socket::INET->new(Listen => 1, \
                  LocalAddr => \"127.0.0.1\") or die; $p = $l->sockport; \
                  IO::Socket::INET->new(\"127.0.0.1:$p\") or die; print \"connected\"'";
    assert_eq!(node.stdout(&Job::shell(script)).await, "connected");
}

#[tokio::test]
async fn an_action_has_the_network_if_it_and_the_settings_say_so() {
    require_root!();
    for (setting, by_default, requested, declined) in [
        ("SANDBOX__NETWORK_ON_REQUEST", "refused", "connected", "refused"),
        ("SANDBOX__NETWORK", "connected", "connected", "refused"),
    ] {
        let node = own_node(&[(setting, "true")]).await;
        let script = format!(
            "perl -MIO::Socket::INET -e 'print IO::Socket::INET->new(\"127.0.0.1:{}\") ? \
             \"connected\" : \"refused\"'",
            node.process.port()
        );
        let properties = [(None, by_default), (Some("true"), requested), (Some("false"), declined)];
        for (value, expected) in properties {
            let mut job = Job::shell(&script);
            let property = |value: &str| Property { name: "network".into(), value: value.into() };
            let properties = value.map(property).into_iter().collect();
            job.action.platform = Some(Platform { properties });
            assert_eq!(node.stdout(&job).await, expected, "{setting} {value:?}");
        }
    }
}

#[tokio::test]
async fn scratch_space_is_empty_for_each_action() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "ls -A /tmp /var/tmp /dev/shm | grep -v '^/' | grep .; \
                  echo x > /tmp/left; echo x > /var/tmp/left; echo x > /dev/shm/left; echo done";
    for _ in 0..4 {
        let job = Job::shell(&script.replace("grep .;", "grep . || true;"));
        assert_eq!(node.stdout(&job).await, "done\n");
    }
    assert!(!std::path::Path::new("/tmp/left").exists());
}

#[tokio::test]
async fn actions_do_not_see_each_other() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "2")]).await;
    let other_action = Job::shell("echo secret > f; echo secret > /tmp/f; sleep 1000");
    node.put(other_action.blobs()).await;
    let mut running = node.start(other_action.request()).await.unwrap();
    running.wait_for_stage(proto::reapi::execution_stage::Value::Executing).await;
    let script = "ls /exec /exec/.. /tmp; grep -l 1000 /proc/[0-9]*/cmdline | wc -l; \
                  kill -9 -1 2> /dev/null; true";
    let printed = node.run(&Job::shell(script)).await;
    let stdout = printed.result.unwrap().stdout_digest.unwrap();
    let printed = node.read(&stdout).await.unwrap();
    let printed = String::from_utf8(printed.into()).unwrap();
    assert!(!printed.contains("\nf\n"), "{printed}");
    // The first action still runs.
    let name = running.operation.name.clone();
    let request = proto::longrunning::GetOperationRequest { name: name.clone() };
    let seen = node.operations.clone().get_operation(request).await.unwrap().into_inner();
    assert!(!seen.done);
    let request = proto::longrunning::CancelOperationRequest { name };
    node.operations.clone().cancel_operation(request).await.unwrap();
    running.finish().await.unwrap();
}

#[tokio::test]
async fn a_fork_bomb_ends_with_its_timeout() {
    require_root!();
    let node = own_node(&[("SANDBOX__PROCESSES_MAX", "100")]).await;
    // A shell exits if a fork fails, so the first one forks only once, before the bomb starts.
    let job = Job::shell("set +e; f() { f | f & }; f 2> /dev/null & exec sleep 1000")
        .timeout(std::time::Duration::from_millis(700));
    let status = node.run(&job).await.status.unwrap();
    assert_eq!(status.code, tonic::Code::DeadlineExceeded as i32, "{status:?}");
    assert_eq!(node.stdout(&Job::shell("echo alive")).await, "alive\n");
}

#[tokio::test]
async fn scratch_space_is_limited() {
    require_root!();
    let node = own_node(&[("SANDBOX__TMP_BYTES_MAX", "1MiB")]).await;
    let job = Job::shell("head -c 5000000 /dev/zero > /tmp/f");
    assert_ne!(node.run(&job).await.result.unwrap().exit_code, 0);
    assert_eq!(node.stdout(&Job::shell("echo alive")).await, "alive\n");
}

#[tokio::test]
async fn the_directory_of_an_action_is_removed() {
    require_root!();
    let node = own_node(&[]).await;
    for script in ["mkdir -p a/b; echo > a/b/c; exit 0", "echo > f; exit 1", "kill -9 $$"] {
        node.run(&Job::shell(script).outputs(&["a"])).await;
    }
    let job = Job::shell("echo > f; sleep 1000").timeout(std::time::Duration::from_millis(200));
    node.run(&job).await;
    let exec = node.process.directory().join("store/exec");
    eventually("the directories of all actions are removed", async || {
        fs::read_dir(&exec).unwrap().next().is_none()
    })
    .await;
}
