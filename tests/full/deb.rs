//! The Debian package, which `scripts/test-deb` builds and installs with dpkg in a root directory
//! of its own, so that the machine's packages stay as they are.

use ringforge_tests::{free_port, require_root, stripped_binary};
use std::process::Command;

#[test]
fn the_package_is_installed_started_upgraded_and_purged() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("scripts/test-deb")
        .arg(stripped_binary(directory.path()))
        .arg(free_port().to_string())
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let output_text = [output.stdout, output.stderr]
        .map(|output_text| String::from_utf8_lossy(&output_text).into_owned());
    assert!(output.status.success(), "{}\n{}", output_text[0], output_text[1]);
}

/// Ubuntu 22.04 has glibc 2.35, and RHEL 9 has 2.34.
#[test]
fn the_package_requires_the_glibc_that_the_binary_needs() {
    let stdout = |command: &mut Command| {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let directory = tempfile::tempdir().unwrap();
    let binary = stripped_binary(directory.path());
    let symbols = stdout(Command::new("objdump").arg("-T").arg(&binary));
    let minor_version = |rest: &str| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
    let needed: u32 = symbols.split("GLIBC_2.").skip(1).filter_map(minor_version).max().unwrap();
    assert!(needed <= 34, "the binary needs glibc 2.{needed}");

    let mut build = Command::new("scripts/build-deb");
    build.arg(&binary).arg(directory.path()).env("DEB_COMPRESSION", "none");
    let package = stdout(build.current_dir(env!("CARGO_MANIFEST_DIR")));
    let depends = stdout(Command::new("dpkg-deb").args(["--field", package.trim(), "Depends"]));
    assert_eq!(depends.trim(), format!("libc6 (>= 2.{needed}), libgcc-s1"));
}
