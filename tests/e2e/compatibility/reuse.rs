//! The records of reuse that 1.1.0 wrote.

use crate::compatibility::{run, unpack};
use ringforge_tests::{Node, require_root, status_and_output};
use std::fs;

const ORIGINAL: &str = "2a59294ca7b1b56a6ab2c00850ab39a6f552b5108fbefb5c3b6decf81d05669b/141";
const COPY: &str = "4c1737cc7a8fa9494a558ec70b688ceff980d1b82dae71efbe8c2122af929fd6/141";

#[test]
fn copies_and_exclusions_of_1_1_0_stay_in_force() {
    require_root!();
    let place = tempfile::tempdir().unwrap();
    let (store, inputs) = (place.path().join("store"), place.path().join("inputs"));
    unpack("ba114e3f/reuse.tar.gz", &store);
    let toolchain = "/bin,/lib,/lib64,/usr/bin,/usr/lib64,/usr/lib/x86_64-linux-gnu,\
        /usr/lib/aarch64-linux-gnu,/usr/lib/ld-linux-aarch64.so.1";
    let settings = [("EXECUTION__REUSE_RESULTS", "true"), ("SANDBOX__TOOLCHAIN", toolchain)];
    let node = Node::start_with(&store, &settings);
    let call = |command: &str, arguments: &[&str]| {
        status_and_output(&run(&[&[command, "--node", &node.address()], arguments].concat()))
    };
    fs::create_dir(&inputs).unwrap();
    fs::write(inputs.join("used"), "used\n").unwrap();
    let is_reused = |script: &str, version: &str| {
        fs::write(inputs.join("other"), version).unwrap();
        let script = format!("sleep 0.1; {script}");
        let (status, _, errors) =
            call("run", &["--input", inputs.to_str().unwrap(), "--", "sh", "-c", &script]);
        assert_eq!(status, Some(0), "{errors}");
        errors.contains("cached")
    };
    let is_stored = |action| call("run", &["--action", action]).2.contains("originally ran on n1,");
    assert!(is_stored(ORIGINAL) && is_stored(COPY));
    assert!(call("nonreproducible", &[]).1.contains("739f7c14"));
    // The run of 1.1.0 had another working directory, so only a new one is reused.
    assert!(!is_reused("cat used", "2") && is_reused("cat used", "3"));
    assert!(!is_reused("stat -fc %T .", "2") && !is_reused("stat -fc %T .", "3"));
    assert_eq!(call("delete", &[ORIGINAL]).0, Some(0));
    assert!(!is_stored(COPY));
}
