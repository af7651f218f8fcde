//! Actions that ask for root, for nested namespaces, or for their input root as `/`, on nodes with
//! and without root.

use prost::Message;
use proto::reapi::Tree;
use ringforge_tests::{
    action::{InputTree, Job},
    cache_servers::installed_program,
    client::{Client, digest},
    connected_node::own_node,
    image, random_bytes, require_root, rootless,
};
use std::{fs, path::Path};
use tonic::Code;

const ALLOW_BOTH: [(&str, &str); 2] =
    [("SANDBOX__ROOT_ON_REQUEST", "true"), ("SANDBOX__NAMESPACES_ON_REQUEST", "true")];
const ROOT: (&str, &str) = ("dockerRunAsRoot", "true");
const NAMESPACES: (&str, &str) = ("namespaces", "true");
const INPUT_ROOT: (&str, &str) = ("input-root", "/");

/// Runs `check` against a node with root and one without, which it tells by `has_root`.
async fn on_both_nodes(check: impl AsyncFn(&Client, bool)) {
    check(&*own_node(&ALLOW_BOTH).await, true).await;
    let (home, program) = rootless::create_home();
    let node = rootless::start(home.path(), &program, &ALLOW_BOTH);
    check(&node.client().await, false).await;
}

fn read_tree(directory: &Path) -> InputTree {
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|e| e.unwrap().path()).collect();
    paths.sort();
    paths.iter().fold(InputTree::new(), |tree, path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        match fs::read_link(path) {
            Ok(target) => tree.symlink(name, target.to_str().unwrap()),
            Err(_) if path.is_dir() => tree.directory(name, read_tree(path)),
            Err(_) => tree.executable(name, fs::read(path).unwrap()),
        }
    })
}

/// A root file system with a few programs, and with the empty directories `more`.
fn system(more: &[&str]) -> InputTree {
    let root = tempfile::tempdir().unwrap();
    image::create(root.path());
    more.iter().for_each(|name| fs::create_dir(root.path().join(name)).unwrap());
    read_tree(root.path())
}

#[tokio::test]
async fn privileges_are_refused_unless_the_operator_allows_them() {
    require_root!();
    let node = own_node(&[]).await;
    for (property, setting) in [
        (ROOT, "sandbox.root_on_request"),
        (("unixUID", "0"), "sandbox.root_on_request"),
        (NAMESPACES, "sandbox.namespaces_on_request"),
    ] {
        let status = node.expect_failure(&Job::shell("true").platform(&[property])).await;
        assert_eq!(status.code, Code::FailedPrecondition as i32);
        assert!(status.message.contains(setting), "{}", status.message);
    }
}

#[tokio::test]
async fn an_action_gets_only_the_privileges_that_it_asks_for() {
    require_root!();
    let script = "echo $(id -u):$(id -g) $(unshare -Urm echo nested 2>/dev/null)";
    on_both_nodes(async |client, has_root| {
        for (properties, expected) in [
            (&[ROOT][..], "0:0\n"),
            (&[NAMESPACES], "1000:1000 nested\n"),
            (&[ROOT, NAMESPACES], "0:0 nested\n"),
            (&[("unixGID", "8"), ("unixUID", "7")], "7:8\n"),
            (&[], "1000:1000\n"),
        ] {
            let job = Job::shell(script).platform(properties);
            assert_eq!(client.stdout(&job).await, expected, "{properties:?}");
        }
        // The node's own user could lift the limits of a cgroup that it mounts.
        let cgroup = Job::shell("unshare -UrC echo created || true").platform(&[NAMESPACES]);
        assert_eq!(client.stdout(&cgroup).await, if has_root { "created\n" } else { "" });
    })
    .await;
}

#[tokio::test]
async fn bubblewrap_bazel_and_chromium_run_their_own_sandboxes() {
    require_root!();
    installed_program("buildstream", "bwrap");
    installed_program("chromium", "chromium");
    let bazel = "/usr/share/bazel/linux-sandbox -W /exec -w /tmp -e /tmp -N -H -- hostname";
    let bwrap = "bwrap --unshare-user --unshare-pid --unshare-net --ro-bind / / --proc /proc \
                 --dev /dev --tmpfs /tmp sh -c 'echo pid $$'";
    // Chromium exits if it can't build its sandbox. It resolves no name without a network.
    let chromium = "chromium --headless=new --disable-gpu --disable-setuid-sandbox \
                    --dump-dom 'data:text/html,<script>document.write(6 * 7)</script>'";
    on_both_nodes(async |client, has_root| {
        for properties in [&[NAMESPACES][..], &[ROOT, NAMESPACES]] {
            for (script, expected) in [(bwrap, "pid 2\n"), (bazel, "localhost\n")] {
                let job = Job::shell(script).platform(properties);
                assert_eq!(client.stdout(&job).await, expected, "{script} {properties:?}");
            }
        }
        if has_root {
            let page = client.stdout(&Job::shell(chromium).platform(&[NAMESPACES])).await;
            assert!(page.contains(">42<"), "{page}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_privileged_action_changes_no_blob_and_no_input_of_the_next_action() {
    require_root!();
    let big = random_bytes("shared by all modes", 2 << 20);
    let small = InputTree::new().file("big", big.clone());
    let many = (10..50).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n}"), "many"));
    let large = small.clone().directory("many", many);
    let attack = "set +e; exec 2>/dev/null; mount -o remount,rw /exec; umount -l /exec
        for file in big many/f10; do chown 0 $file; chmod 777 $file; echo bad >>$file; done
        for mark in user.overlay.redirect trusted.overlay.redirect user.overlay.opaque; do
          python3 -Sc \"import os; os.setxattr('many', '$mark', b'/')\"
        done
        touch many/new; mv many moved; echo done";
    let look = "sha256sum <big; find . -type f -printf '%p %m %s\\n' | sort";
    on_both_nodes(async |client, _| {
        for inputs in [&small, &large] {
            let look = || Job::shell(look).inputs(inputs.clone());
            let before = client.stdout(&look()).await;
            for (shell, properties) in [
                (&["sh"][..], &[ROOT][..]),
                (&["sh"], &[ROOT, NAMESPACES]),
                (&["unshare", "-Urm", "sh"], &[NAMESPACES]),
            ] {
                let job = Job::new(&[shell, &["-c", attack]].concat()).inputs(inputs.clone());
                assert_eq!(client.stdout(&job.platform(properties)).await, "done\n");
                assert_eq!(client.stdout(&look()).await, before, "{properties:?}");
                assert!(client.read(&digest(&big)).await.unwrap() == big, "{properties:?}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn an_input_root_becomes_the_root_and_comes_back_without_mounts() {
    require_root!();
    let inputs = system(&["dev", "proc"]);
    on_both_nodes(async |client, _| {
        let script = "ls /; pwd; cat /proc/self/comm; touch /tmp/a /dev/shm/a; echo >/dev/null";
        let job = Job::shell(script).inputs(inputs.clone()).platform(&[INPUT_ROOT]);
        let result = client.expect_success(&job.working_directory("var").outputs(&[".."])).await;
        let stdout = client.read(&result.stdout_digest.unwrap()).await.unwrap();
        assert_eq!(stdout, "bin\ndev\netc\nlib\nlib64\nproc\ntmp\nusr\nvar\n/var\ncat\n");
        let tree = client.read(result.output_directories[0].tree_digest.as_ref().unwrap()).await;
        assert_eq!(Tree::decode(tree.unwrap()).unwrap().root.unwrap(), inputs.directory);
        // An output that is too large to be read at once.
        let job = Job::shell("cat /bin/sh >/etc/copy").inputs(inputs.clone());
        let job = job.platform(&[ROOT, INPUT_ROOT]).outputs(&["etc/copy"]);
        let copy = client.expect_success(&job).await.output_files[0].digest.clone().unwrap();
        assert!(client.read(&copy).await.unwrap() == fs::read("/bin/sh").unwrap());
    })
    .await;
}

#[tokio::test]
async fn an_input_root_that_can_not_be_the_root_is_refused() {
    require_root!();
    let node = own_node(&[]).await;
    for (inputs, output, expected) in [
        (system(&["dev"]), "out", "a directory \"proc\""),
        (system(&["dev"]).symlink("proc", "etc"), "out", "a directory \"proc\""),
        (system(&["dev", "proc"]), "tmp/out", "can't be in /tmp"),
    ] {
        let job = Job::shell(":").inputs(inputs).outputs(&[output]).platform(&[INPUT_ROOT]);
        let status = node.expect_failure(&job).await;
        assert_eq!(status.code, Code::InvalidArgument as i32);
        assert!(status.message.contains(expected), "{}", status.message);
    }
}

#[tokio::test]
async fn a_deleted_file_counts_as_disk_use_wherever_the_input_root_is() {
    require_root!();
    let node = own_node(&[("SANDBOX__DISK_BYTES_MAX", "8MiB")]).await;
    let root = tempfile::tempdir().unwrap();
    image::create_with_programs(root.path(), &["sh", "rm", "head", "sleep"]);
    ["dev", "proc"].iter().for_each(|name| fs::create_dir(root.path().join(name)).unwrap());
    let job = Job::shell("exec 9>f; rm f; head -c 32M /dev/zero >&9; sleep 100");
    let response = node.run(&job.inputs(read_tree(root.path())).platform(&[INPUT_ROOT])).await;
    assert!(response.message.contains("out of disk"), "{response:?}");
}
