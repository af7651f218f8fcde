//! gRPC's own Python client (grpcio, with BoringSSL) against each mode of `tls.client_auth`.

use crate::tls::Fixture;
use ringforge_tests::repository_path;
use std::{
    path::{Path, PathBuf},
    process::Command,
};

const MODES: [&str; 4] = ["none", "request", "require", "verify"];

fn python() -> PathBuf {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let python = Path::new(&home).join(".local/share/ringforge/grpcio/bin/python");
    assert!(python.exists(), "{} is missing: run scripts/install grpcio", python.display());
    python
}

#[test]
fn grpcio_is_accepted_by_the_right_modes_and_reads_back_its_blob() {
    let script = repository_path("tests/full/tls/grpcio.py");
    for mode in MODES {
        let fixture = Fixture::new();
        let node = fixture.start_with_tls("server", mode, &[]);
        for (identity, accepting_modes) in [
            (None, &["none", "request"][..]),
            (Some("client"), &MODES),
            // `other-client` is not tried: grpcio may not send a certificate whose authority the
            // node does not name.
            (Some("expired-client"), &MODES[..3]),
        ] {
            let mut files = vec!["ca.pem".to_owned()];
            files.extend(identity.iter().flat_map(|of| [format!("{of}.pem"), format!("{of}.key")]));
            let files = files.iter().map(|file| fixture.certificate_path(file));
            let mut command = Command::new(python());
            command.arg(&script).arg(node.address()).args(files);
            let output = command.output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            let expected = if accepting_modes.contains(&mode) { "same" } else { "UNAVAILABLE" };
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(stdout.trim(), expected, "{mode} {identity:?}: {stderr}");
        }
    }
}
