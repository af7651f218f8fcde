//! Tests of actions that ask for their input root at an absolute path, as Chromium's do.

use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::own_node,
    is_root, rootless,
};

/// In the sandbox's root, in scratch space, below a toolchain, and in the place of a file of one.
const PATHS: [&str; 5] =
    ["/b/s/w/src", "/tmp/checkout", "/var/cache/src", "/usr/local/team/src", "/usr/bin/yes/src"];

async fn check_paths(client: &Client) {
    let few = InputTree::new().directory("out", InputTree::new()).file("input", "content");
    let many = (0..30).fold(few.clone(), |tree, n| tree.file(&format!("f{n}"), "other"));
    for path in PATHS {
        for inputs in [&few, &many] {
            let script = format!(
                "pwd -P; mkdir d; mv d e; cp {path}/input {path}/out/output; ls -A /exec; \
                 if touch /usr/local/new /new 2> /dev/null; then echo writable; fi"
            );
            let platform = [("InputRootAbsolutePath", path), ("label:action_default", "1")];
            let job = Job::shell(&script).inputs(inputs.clone()).working_directory("out");
            let result = client.expect_success(&job.outputs(&["output"]).platform(&platform)).await;
            assert_eq!(
                result.stdout_digest,
                Some(digest(format!("{path}/out\n").as_bytes())),
                "{path}"
            );
            assert_eq!(result.output_files[0].digest, Some(digest(b"content")), "{path}");
        }
    }
    let next = Job::shell(
        "pwd; test ! -e /b -a ! -e /tmp/checkout -a ! -e /usr/local/team -a -f /usr/bin/yes",
    );
    assert_eq!(client.stdout(&next).await, "/rf-exec-7q2k\n");
}

#[tokio::test]
async fn the_input_root_is_at_the_requested_path() {
    if is_root() {
        check_paths(&*own_node(&[]).await).await;
    }
}

#[tokio::test]
async fn the_input_root_is_at_the_requested_path_without_root() {
    if is_root() {
        let (home, program) = rootless::create_home();
        let node = rootless::start(home.path(), &program, &[]);
        check_paths(&node.client().await).await;
    }
}
