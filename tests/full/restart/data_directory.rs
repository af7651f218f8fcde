//! Data directories of other users: volumes of Kubernetes, and stores that change hands between
//! root and an ordinary user. They work and stay private, or the error has a command that works.

use crate::restart::blob;
use proto::reapi::Digest;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary, free_port, require_root,
};
use std::{
    ffi::OsStr,
    fs,
    net::SocketAddr,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// The user and the `fsGroup` of the chart's cache.
const POD_USER: u32 = 65532;
const OTHER_USER: u32 = 65534;
/// One size for a segment, and one for a blob file.
const BLOB_SIZES: [usize; 2] = [100, 200_000];

/// A directory that every user may enter, with a copy of the binary that every user may run.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        set_mode(machine.0.path(), 0o755);
        // This process must not open the copy: a concurrent fork would keep it busy.
        assert!(Command::new("cp").arg(binary()).arg(machine.0.path()).status().unwrap().success());
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn directory(&self, name: &str, (user, group): (u32, u32), mode: u32) -> PathBuf {
        let path = self.path(name);
        fs::create_dir(&path).unwrap();
        chown(&path, Some(user), Some(group)).unwrap();
        set_mode(&path, mode);
        path
    }

    fn start(&self, user: u32, data: &Path) -> Node {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let settings = [("EXECUTION__ENABLED", "true")];
        Node::start_with_command(as_user(user, self.path("ringforge")), data, address, &settings)
    }

    /// Asserts that the node refuses to start, and runs the command in its error as root.
    fn follow_advice(&self, user: u32, data: &Path) {
        let run = |command: &str| {
            let mut ringforge = as_user(user, self.path("ringforge"));
            ringforge.args([command, "--listen", "127.0.0.1:0", "--data"]).arg(data);
            ringforge.output().unwrap()
        };
        let error = String::from_utf8(run("serve").stderr).unwrap();
        let advice = error.split('`').nth(1).unwrap_or_else(|| panic!("no command in: {error}"));
        let report = String::from_utf8(run("doctor").stdout).unwrap();
        assert!(report.contains(advice), "{advice}: {report}");
        shell(advice, data);
    }
}

fn as_user(user: u32, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    let user = user.to_string();
    command.args(["--reuid", &user, "--regid", &user, "--clear-groups"]).arg(program);
    command.current_dir("/");
    command
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn shell(script: &str, argument: &Path) {
    let status = Command::new("sh").args(["-ec", script, "sh"]).arg(argument).status();
    assert!(status.unwrap().success(), "{script}");
}

/// Changes a volume as the kubelet does for a pod with an `fsGroup`.
fn apply_fs_group(volume: &Path) {
    let script = format!(
        "chgrp -R {POD_USER} \"$1\"; chmod -R ug+rw \"$1\"; \
         find \"$1\" -type d -exec chmod ug+x,g+s {{}} +"
    );
    shell(&script, volume);
}

/// Stores new blobs, reads all that were stored so far, and runs an action that changes its inputs.
async fn use_node(node: &Node, stored: &mut Vec<Digest>) {
    let client = node.client().await;
    assert_eq!(client.find_missing(stored.clone()).await.unwrap(), []);
    let name = format!("secret {}", stored.len());
    stored.extend(client.put(BLOB_SIZES.map(|size| blob(&name, size))).await);
    for digest in stored.iter() {
        assert!(client.read(digest).await.unwrap().starts_with(b"secret"));
    }
    let inputs = InputTree::new().file("large", blob("secret 0", BLOB_SIZES[1]));
    let job = Job::shell("stat -c %a in/large; echo more >>in/large; echo new >in/new");
    let job = job.inputs(InputTree::new().directory("in", inputs)).do_not_cache();
    assert_eq!(client.stdout(&job).await, "644\n");
}

fn assert_private(data: &Path) {
    for entry in fs::read_dir(data).unwrap().map(Result::unwrap) {
        let may_enter = as_user(OTHER_USER, "test").arg("-x").arg(entry.path()).status().unwrap();
        assert!(!may_enter.success(), "another user may enter {}", entry.path().display());
    }
}

#[tokio::test]
async fn a_volume_of_another_owner_works_and_stays_private() {
    require_root!();
    let machine = Machine::new();
    for (name, owner, mode) in [
        ("claim", (0, POD_USER), 0o2775),
        ("empty-dir", (0, 0), 0o777),
        ("own-claim", (POD_USER, POD_USER), 0o2775),
    ] {
        let volume = machine.directory(name, owner, mode);
        machine.directory(&format!("{name}/lost+found"), (0, 0), 0o700);
        let mut stored = Vec::new();
        for _mount in 0..2 {
            let before = volume.metadata().unwrap().mode();
            let node = machine.start(POD_USER, &volume);
            use_node(&node, &mut stored).await;
            assert!(node.stop().success());
            assert_private(&volume);
            assert_eq!(volume.metadata().unwrap().mode(), before, "the kubelet compares this mode");
            apply_fs_group(&volume);
            set_mode(&volume.join("lost+found"), 0o2770);
        }
    }
}

/// A release of the chart changes from a cache to an executor and back.
#[tokio::test]
async fn a_volume_moves_between_a_pod_user_and_root() {
    require_root!();
    let machine = Machine::new();
    let volume = machine.directory("claim", (0, 0), 0o755);
    let mut stored = Vec::new();
    for user in [POD_USER, 0, POD_USER, 0] {
        if user == POD_USER {
            apply_fs_group(&volume);
        }
        let node = machine.start(user, &volume);
        use_node(&node, &mut stored).await;
        assert!(node.stop().success());
        assert_private(&volume);
    }
}

#[tokio::test]
async fn root_takes_over_a_store_and_the_user_is_told_how_to_get_it_back() {
    require_root!();
    let machine = Machine::new();
    let data = machine.path("the user's store");
    let mut stored = Vec::new();
    machine.follow_advice(POD_USER, &data);
    use_node(&machine.start(POD_USER, &data), &mut stored).await;

    // Commands of root that only look at the store leave it to its owner.
    let as_root = |arguments: &[&str]| {
        let output = Command::new(binary()).args(arguments).arg("--data").arg(&data).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let report = as_root(&["doctor", "--listen", "127.0.0.1:0"]);
    assert!(report.contains("all isolation layers are active"), "{report}");
    assert!(!as_root(&["store", "stat"]).is_empty());
    assert_eq!(data.metadata().unwrap().uid(), POD_USER);

    let node = machine.start(0, &data);
    assert!(node.log().contains("now belongs to root"), "{}", node.log());
    use_node(&node, &mut stored).await;
    assert!(node.stop().success());
    assert_private(&data);

    symlink(&data, machine.path("link")).unwrap();
    machine.follow_advice(POD_USER, &machine.path("link"));
    use_node(&machine.start(POD_USER, &data), &mut stored).await;
    // Each of these would otherwise fail much later, or leave the store open.
    for damage in [
        "chown 0:0 \"$1\"/segments/*",
        "chown 0:0 \"$1\"/cas/7f",
        "chown 0:0 \"$1\" \"$1\"/cas; chmod 777 \"$1\" \"$1\"/cas",
    ] {
        shell(damage, &data);
        let mut serve = as_user(POD_USER, machine.path("ringforge"));
        let output = serve.args(["serve", "--listen", "127.0.0.1:0", "--data"]).arg(&data).output();
        let error = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(error.contains("belongs to user 0"), "{damage}: {error}");
        shell(error.split('`').nth(1).unwrap(), &data);
    }
    use_node(&machine.start(POD_USER, &data), &mut stored).await;
    assert_private(&data);
}
