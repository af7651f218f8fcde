//! The paths and names that an action sees, for which build rules search their outputs.

use ringforge_tests::{
    action::{InputTree, Job},
    connected_node::own_node,
    require_root,
};

/// Text that real outputs have, with the paths and names of this and other executors.
const ORDINARY: &str = "include(asio/executor.hpp) /exec os/exec /workspace/build /tmp/action \
    /home/user/sandbox localhost root 0123456789abcdef0123456789abcdef\n";

#[tokio::test]
async fn a_rule_that_replaces_them_changes_no_ordinary_text() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "for name in $PWD $(pwd -P) ${PWD##*/} $HOME $(realpath ~) $(uname -n) $(id -un) \
        $(id -gn) $(cat /etc/machine-id); do sed -i s@$name@X@g text; done; cat text";
    let job = Job::shell(script).inputs(InputTree::new().file("text", ORDINARY));
    assert_eq!(node.stdout(&job).await, ORDINARY);
}

/// Cached outputs contain them, so they must not change between versions by accident.
#[tokio::test]
async fn they_are_fixed_and_the_home_directory_is_private_and_empty() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "1")]).await;
    let script = "echo $PWD $HOME $(uname -n) $(id -un) $(stat -c '%a %u' ~) $(ls -A ~ /tmp); \
        touch ~/left; getent hosts $(uname -n) >/dev/null";
    let expected = "/rf-exec-7q2k /rf-home-7q2k rf-host-7q2k rf-user-7q2k 755 1000 \
        /rf-home-7q2k: /tmp:\n";
    for _ in 0..2 {
        assert_eq!(node.stdout(&Job::shell(script)).await, expected);
    }
}

#[tokio::test]
async fn the_earlier_path_leads_to_the_inputs_and_can_be_requested() {
    require_root!();
    let node = own_node(&[]).await;
    let few = InputTree::new().file("input", "1");
    for inputs in [few.clone(), few.file("large", vec![1; 300_000])] {
        let job = Job::shell("cp /exec/input /exec/out; cat out; cd /exec; pwd -P").inputs(inputs);
        assert_eq!(node.stdout(&job).await, "1/rf-exec-7q2k\n");
        assert_eq!(node.stdout(&job.platform(&[("input-root", "/exec")])).await, "1/exec\n");
    }
}
