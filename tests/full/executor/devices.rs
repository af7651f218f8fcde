//! Tests of devices that actions ask for by a platform property. Their devices are like /dev/full.

use ringforge_tests::{action::Job, command, connected_node::own_node, free_port, require_root};
use std::{fs, path::PathBuf, process::Command, time::SystemTime};
use tonic::Code;

/// Devices of this machine that a test has made. They are removed when this is dropped.
pub(crate) struct TestDevices(Vec<PathBuf>);

impl TestDevices {
    /// Makes `/dev/TEST-NAME` for each of `names`. Every user may open them.
    pub(crate) fn create(test: &str, names: &[&str]) -> Self {
        let path =
            |name: &&str| PathBuf::from(format!("/dev/{test}-{}-{name}", std::process::id()));
        let devices = Self(names.iter().map(path).collect());
        for device in &devices.0 {
            let mut mknod = Command::new("mknod");
            mknod.args(["-m", "666"]).arg(device).args(["c", "1", "7"]);
            assert!(mknod.status().unwrap().success(), "{device:?}");
        }
        devices
    }

    /// The path that all have in common.
    pub(crate) fn prefix(&self) -> &str {
        self.0[0].to_str().unwrap().rsplit_once('-').unwrap().0
    }
}

impl Drop for TestDevices {
    fn drop(&mut self) {
        for device in &self.0 {
            // One that could not be made is not there.
            let _ = fs::remove_file(device);
        }
    }
}

#[tokio::test]
async fn an_action_sees_the_devices_that_it_asks_for_and_no_others() {
    require_root!();
    let devices = TestDevices::create("seen", &["0", "1", "all"]);
    let prefix = devices.prefix();
    let setting = format!("disk={prefix}-[0-9], disk+={prefix}-all, any+={prefix}-all");
    let node = own_node(&[("SANDBOX__DEVICES", &setting)]).await;
    let list = |properties: &[(&str, &str)]| {
        let script = format!("for d in {prefix}-*; do test ! -c $d || echo ${{d##*-}}; done");
        Job::shell(&script).platform(properties)
    };
    for (properties, seen) in [
        (&[][..], ""),
        (&[("disk", "1")], "0\nall\n"),
        (&[], ""),
        (&[("disk", "2")], "0\n1\nall\n"),
        (&[("disk", "0")], ""),
        (&[("any", "1")], "all\n"),
        (&[], ""),
    ] {
        assert_eq!(node.stdout(&list(properties)).await, seen, "{properties:?}");
    }
    let full = Job::shell(&format!("dd if=/dev/zero of={prefix}-0 count=1 2>&1 || true"));
    let said = node.stdout(&full.platform(&[("disk", "1")])).await;
    assert!(said.contains("No space left on device"), "{said}");
    for value in ["3", "many", ""] {
        let status = node.expect_failure(&list(&[("disk", value)])).await;
        assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
        assert!(status.message.ends_with("disk<=2"), "{status:?}");
    }
}

#[tokio::test]
async fn actions_use_a_device_one_after_the_other() {
    require_root!();
    let devices = TestDevices::create("owned", &["0"]);
    let setting = format!("disk={}-0", devices.prefix());
    let node = own_node(&[("SANDBOX__DEVICES", &setting), ("EXECUTION__SLOTS", "4")]).await;
    let job = || Job::shell("sleep 0.1").platform(&[("disk", "1")]);
    let jobs = [job(), job(), job()];
    let [first, second, third] = &jobs;
    let ended = tokio::join!(
        node.expect_success(first),
        node.expect_success(second),
        node.expect_success(third)
    );
    let mut runs = [ended.0, ended.1, ended.2].map(|result| {
        let metadata = result.execution_metadata.unwrap();
        let time = |time: Option<prost_types::Timestamp>| SystemTime::try_from(time.unwrap());
        let started = time(metadata.execution_start_timestamp).unwrap();
        (started, time(metadata.execution_completed_timestamp).unwrap())
    });
    runs.sort_unstable();
    for pair in runs.windows(2) {
        assert!(pair[0].1 <= pair[1].0, "two actions had the device: {runs:?}");
    }
}

#[test]
fn a_node_does_not_start_without_a_device_that_its_settings_name() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let settings = [("SANDBOX__DEVICES", "a=/dev/no-such-[0-9],b=/dev/no-such-device")];
    let directory = parent.path().join("store");
    let output = command(&directory, free_port(), &settings).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success(), "{stderr}");
    for error in
        ["device /dev/no-such-[0-9] does not exist", "can't access device /dev/no-such-device"]
    {
        let expected = format!("sandbox.devices: {error}");
        assert!(stderr.contains(&expected), "{stderr}");
    }
}
