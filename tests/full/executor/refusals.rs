//! The line with which the node explains that a command failed at a limit of its sandbox.

use crate::executor::{persistent_workers::worker_job, usage::usage_of};
use ringforge_tests::{
    action::Job, cache_servers::installed_program, connected_node::own_node, require_root,
};

#[tokio::test]
async fn a_full_tmp_and_a_refused_namespace_are_explained() {
    require_root!();
    installed_program("buildstream", "bwrap");
    let limits = [("SANDBOX__TMP_BYTES_MAX", "1MiB"), ("SANDBOX__TMP_INODES_MAX", "16")];
    let node = own_node(&limits).await;
    let fill = "head -c 2M /dev/zero";
    for (script, expected) in [
        (format!("{fill} >/dev/shm/a 2>/dev/null"), "at most sandbox.tmp_bytes_max"),
        ("cd /var/tmp; touch $(seq 99) 2>/dev/null".to_owned(), "at most sandbox.tmp_inodes_max"),
        ("echo No space left on device >&2; exit 1".to_owned(), "if /tmp was full"),
        (format!("{fill} >/tmp/a || true"), "at most sandbox.tmp_bytes_max"),
        ("fallocate -l 2M /dev/shm/a || true".to_owned(), "at most sandbox.tmp_bytes_max"),
        ("fallocate -l 1500M a; fallocate -l 100K /tmp/a".to_owned(), ""),
        ("PYTHONHOME=. python3 -c ''".to_owned(), "if Python was started through a symlink"),
        ("touch /tmp/a; exit 1".to_owned(), ""),
        ("unshare --net true".to_owned(), "can't create namespaces"),
        ("bwrap --ro-bind / / true".to_owned(), "sandbox.namespaces_on_request"),
        // As Bazel runs a test.
        ("unshare --user true 2>&1".to_owned(), "can't create namespaces"),
    ] {
        let result = node.run(&Job::shell(&script)).await.result.unwrap();
        let stderr = match &result.stderr_digest {
            Some(digest) => node.read(digest).await.unwrap(),
            None => Default::default(),
        };
        let stderr = String::from_utf8_lossy(&stderr);
        let note = stderr.lines().last().and_then(|line| line.strip_prefix("ringforge: "));
        assert_eq!(note.is_some(), !expected.is_empty(), "{script}: {stderr}");
        assert!(note.unwrap_or_default().contains(expected), "{script}: {stderr}");
    }
}

#[tokio::test]
async fn a_success_that_hides_a_full_tmp_is_not_cached() {
    require_root!();
    let node = own_node(&[("SANDBOX__TMP_BYTES_MAX", "1MiB")]).await;
    for (script, exit_code, is_cached) in [
        ("seq 1000000 >/tmp/a 2>/dev/null || true; wc -l </tmp/a", 1, false),
        ("seq 1000000 >/tmp/a 2>/dev/null || sleep 0.2; rm /tmp/a", 1, false),
        ("head -c 1000000 /dev/zero >/tmp/a; sleep 0.2; rm /tmp/a", 0, false),
        ("echo seq: write error: No space left on device >&2", 0, false),
        ("echo sort: write failed: /tmp/a: No space left on device", 0, false),
        ("echo ok: handles No space left on device", 0, true),
        ("seq 1000 | sort -S 1M | wc -l", 0, true),
    ] {
        let job = Job::shell(script);
        assert_eq!(node.run(&job).await.result.unwrap().exit_code, exit_code, "{script}");
        assert_eq!(node.run(&job).await.cached_result, is_cached, "{script}");
    }
}

#[tokio::test]
async fn no_result_has_an_allocation_that_a_signal_interrupted() {
    let settings = [("STORE__FREE_BYTES_MIN", "1MiB"), ("EXECUTION__PERSISTENT_WORKERS_MAX", "1")];
    let node = own_node(&settings).await;
    // Python's own function would retry. The signal comes about when the call begins.
    let program = "import ctypes, signal, sys\n\
        libc = ctypes.CDLL(None, use_errno=True)\n\
        signal.signal(signal.SIGALRM, lambda *_: None)\n\
        signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)\n\
        file, length = open('a', 'w'), ctypes.c_long(1 << 17)\n\
        for _ in range(int(sys.argv[1])):\n \
            if libc.fallocate(file.fileno(), 0, ctypes.c_long(0), length):\n  \
                sys.exit(ctypes.get_errno())\n\
        signal.setitimer(signal.ITIMER_REAL, 0)";
    let mut reruns = 0;
    for calls in 5000..5005 {
        let job = Job::new(&["/usr/bin/python3", "-c", program, &calls.to_string()]);
        let response = node.run(&job).await;
        assert_eq!(response.result.unwrap().exit_code, 0, "{}", response.message);
        reruns += usize::from(response.message.contains("interrupted the check of fallocate"));
    }
    assert!(reruns > 0, "no call was interrupted");
    let response = node.run(&Job::shell("fallocate -l 1M a")).await;
    assert!(!response.message.contains("ran again"), "{}", response.message);
    // The worker hides the error.
    let response = node.run(&worker_job(&["interrupt a"])).await;
    assert!(usage_of(&response).worker.is_none(), "{response:?}");
}
