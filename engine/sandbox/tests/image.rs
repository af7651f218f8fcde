//! Actions whose root is an image. They see the image and nothing of the host.

#[expect(unreachable_pub, reason = "it belongs to the tests from outside")]
#[path = "../../../tests/support/image.rs"]
mod root;

use super::support::{SandboxFixture, wait_for_ready_sandbox};
use sandbox::{SandboxStep, WaitOutcome};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

/// A fixture with an image. An action can read the image's name in `/etc/image`.
fn fixture_with_image(name: &str) -> (SandboxFixture, PathBuf) {
    let mut fixture = SandboxFixture::new();
    let image = fixture.directory().join(name);
    root::create(&image);
    fs::write(image.join("etc/image"), name).expect("a file of the image");
    (fixture.spec.image, fixture.spec.mounts) = (Some(image.clone()), Vec::new());
    (fixture, image)
}

fn run_shell(fixture: &SandboxFixture, script: &str) -> String {
    let output = fixture.run(&["sh", "-c", script]);
    assert_eq!(output.exit_code(), 0, "{output:?}");
    output.stdout
}

#[test]
fn an_action_sees_its_image_and_nothing_of_the_host() {
    let (fixture, image) = fixture_with_image("one");
    for directory in ["opt/tool", "var/lib/of-image", "var/tmp/not-seen", "run/of-image"] {
        fs::create_dir_all(image.join(directory)).unwrap();
    }
    for file in ["etc/passwd", "tmp/not-seen", "file"] {
        fs::write(image.join(file), "of the image").unwrap();
    }
    assert_eq!(run_shell(&fixture, "cat /etc/image /file"), "oneof the image");
    assert_eq!(
        run_shell(&fixture, "ls /"),
        "bin\ndev\netc\nexec\nfile\nlib\nlib64\nopt\nproc\nrf-exec-7q2k\nrf-home-7q2k\n\
         run\nsys\ntmp\nusr\nvar\n"
    );
    assert_eq!(run_shell(&fixture, "ls /opt /var/lib /tmp /var/tmp | cat"), ONLY_IMAGE_ENTRIES);
    assert_eq!(
        run_shell(&fixture, "id -un; ls /usr/bin | cat"),
        "rf-user-7q2k\ncat\nenv\nid\nls\nsh\ntouch\n"
    );
    assert_eq!(
        run_shell(&fixture, "cat input; touch made /run/of-image/made /tmp/made /var/tmp/made"),
        "never to be changed\n"
    );
}

const ONLY_IMAGE_ENTRIES: &str = "/opt:\ntool\n\n/tmp:\n\n/var/lib:\nof-image\n\n/var/tmp:\n";

#[test]
fn files_of_an_image_do_not_use_scratch_space() {
    let (mut fixture, image) = fixture_with_image("one");
    for number in 0..500 {
        fs::write(image.join(format!("etc/{number}")), "").unwrap();
        fs::create_dir_all(image.join(format!("run/{number}"))).unwrap();
    }
    fixture.spec.limits.tmp_inodes_max = 20;
    let script = "for n in 1 2 3 4 5 6 7 8 9; do touch /tmp/$n; done; ls /tmp | cat";
    assert_eq!(run_shell(&fixture, script), "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
}

#[test]
fn an_image_cannot_be_changed() {
    let (fixture, image) = fixture_with_image("one");
    // As if the action's user owned it.
    fs::create_dir(image.join("open")).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    fs::set_permissions(image.join("open"), mode).unwrap();
    for place in ["/made", "/usr/made", "/etc/made", "/var/made", "/var/lib/made", "/open/made"] {
        let output = fixture.run(&["touch", place]);
        assert!(output.stderr.contains("Read-only file system"), "{place}: {output:?}");
    }
}

#[test]
fn a_symlink_in_an_image_does_not_lead_to_the_host() {
    let (fixture, image) = fixture_with_image("one");
    let secret = fixture.directory().join("secret");
    fs::create_dir(&secret).unwrap();
    for link in ["out", "etc/out", "var/out", "usr/out"] {
        symlink(&secret, image.join(link)).unwrap();
        let output = fixture.run(&["ls", &format!("/{link}/")]);
        assert!(output.stderr.contains("No such file"), "{link}: {output:?}");
    }
}

#[test]
fn a_home_directory_that_leads_into_the_sandbox_is_not_copied() {
    let (mut fixture, image) = fixture_with_image("one");
    for (name, target) in [("a", "/exec"), ("b", "/proc/1"), ("c", "/"), ("d", "/absent")] {
        symlink(target, image.join(name)).unwrap();
        fixture.spec.user.home = Some(format!("/{name}").into());
        let mounts = run_shell(&fixture, "cat /proc/self/mountinfo");
        assert_eq!(mounts.matches(" /image-").count(), 1, "only /run is a copy: {mounts}");
    }
}

#[test]
fn a_ready_sandbox_is_not_used_for_another_image() {
    let (mut fixture, one) = fixture_with_image("one");
    let other = fixture.directory().join("other");
    root::create(&other);
    fs::write(other.join("etc/image"), "other").unwrap();
    for (image, name) in [(&one, "one"), (&other, "other"), (&one, "one")] {
        fixture.spec.image = Some(image.clone());
        assert_eq!(run_shell(&fixture, "cat /etc/image"), name);
        wait_for_ready_sandbox(&fixture);
    }
}

#[test]
fn a_missing_image_is_a_named_failure() {
    let (mut fixture, image) = fixture_with_image("one");
    fixture.spec.image = Some(image.join("gone"));
    match fixture.run(&["sh"]).ended {
        WaitOutcome::Failed(failure) => {
            assert_eq!((failure.step, failure.errno), (SandboxStep::OpenSources, 2));
            assert!(failure.subject.ends_with("one/gone"), "{failure}");
        }
        other => panic!("{other:?}"),
    }
}
