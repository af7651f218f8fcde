//! The bill of materials (SBOM) that `scripts/sbom` writes: it fits CycloneDX' schema, has the
//! crates that `cargo tree` lists, and is reproducible.

use ringforge_tests::binary;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

fn in_repository(program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command
}

/// Stdout of a command that has to succeed.
fn stdout(output: Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

fn write_sbom() -> String {
    // As in an archive of the sources, which has no commit to take the time from.
    let mut command = in_repository("scripts/sbom");
    stdout(command.arg(binary()).env("SOURCE_DATE_EPOCH", "1767225600").output().unwrap())
}

fn python() -> PathBuf {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let python = Path::new(&home).join(".local/share/ringforge/cyclonedx/bin/python");
    assert!(python.exists(), "{} is missing: run scripts/install cyclonedx", python.display());
    python
}

/// `NAME VERSION` of each crate that cargo builds for the program, without the program's own.
fn crates_by_cargo() -> BTreeSet<String> {
    let mut command = in_repository("cargo");
    command.args(["tree", "--locked", "--package", "ringforge", "--edges", "normal,build"]);
    let listed = stdout(command.args(["--prefix", "none", "--format", "{p}"]).output().unwrap());
    let named = listed.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" v")?;
        Some(format!("{name} {}", rest.split_whitespace().next()?))
    });
    named.filter(|name| !name.starts_with("ringforge ")).collect()
}

#[test]
fn the_sbom_is_valid_complete_and_reproducible() {
    let text = write_sbom();
    assert_eq!(text, write_sbom());
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), &text).unwrap();
    let mut check = Command::new(python());
    check.args(["-c", include_str!("validate.py")]).arg(file.path());
    assert_eq!(stdout(check.output().unwrap()), "valid\n");

    let sbom: Value = serde_json::from_str(&text).unwrap();
    let components = sbom["components"].as_array().unwrap();
    let name_and_version = |part: &Value| {
        let text = |key: &str| part[key].as_str().unwrap().to_owned();
        format!("{} {}", text("name"), text("version"))
    };
    let crates: BTreeSet<String> =
        components.iter().filter(|part| part["name"] != "rust-std").map(name_and_version).collect();
    assert_eq!(crates, crates_by_cargo());

    let program = &sbom["metadata"]["component"];
    let bytes = fs::read(binary()).unwrap();
    let hash: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(program["hashes"][0]["content"], hash.as_str());
    assert_eq!(sbom["metadata"]["timestamp"], "2026-01-01T00:00:00Z");
    // Crates that are linked are `required`, those that only the build needs are `excluded`. Crates
    // of a registry have a checksum.
    let find = |name: &str| components.iter().find(|part| part["name"] == name).unwrap();
    assert_eq!(find("rustls")["scope"], "required");
    assert_eq!(find("protox")["scope"], "excluded");
    assert_eq!(find("rustls")["hashes"][0]["alg"], "SHA-256");
    assert!(find("cache").get("hashes").is_none());
    let dependencies_of = |name: &str| {
        let mut all = sbom["dependencies"].as_array().unwrap().iter();
        all.find(|one| one["ref"] == find(name)["bom-ref"]).unwrap()["dependsOn"].to_string()
    };
    assert!(dependencies_of("rustls").contains("pkg:cargo/ring@"), "{}", dependencies_of("rustls"));
    let of_program = sbom["dependencies"].as_array().unwrap().iter();
    let mut of_program = of_program.filter(|one| one["ref"] == program["bom-ref"]);
    assert!(of_program.next().unwrap()["dependsOn"].to_string().contains("pkg:generic/rust-std@"));
}
