//! Which crate may use which: those of the workspace, and those of others.

use toml::Table;

use crate::tidy::files::File;
use crate::tidy::source::{code, has_word};

/// Dependencies that only some crates of the workspace may have. Cargo itself rules out cycles.
const RESTRICTED: &[(&str, &[&str])] = &[
    // All other code reaches stored data through `Cas` and `ActionCache`.
    ("store", &["cache"]),
    // A change to replication rebuilds only the node and its commands.
    ("replication", &["node"]),
    // So does a change to staging.
    ("executor", &["commands", "node"]),
    // Only the executor submits operations. The sandbox sets its time slices.
    ("uring", &["runtime", "sandbox"]),
    // The product does not compile the benchmarks.
    ("bench", &["ringforge-tests"]),
    ("glommio", &["runtime", "uring"]),
    ("landlock", &["sandbox"]),
    ("memberlist", &["cluster"]),
    ("object_store", &["backends"]),
    ("seccompiler", &["ringforge-tests", "sandbox"]),
];

/// Crates that stand below the engine, and all that each may use of the workspace.
const BELOW_THE_ENGINE: &[(&str, &[&str])] = &[
    ("base", &["proto", "sha256"]),
    ("client", &["base", "proto", "protocol", "reports"]),
    ("config", &["base"]),
    ("net", &["base", "config", "http2", "proto", "protocol", "runtime"]),
    ("protocol", &["base", "proto"]),
    ("reports", &["base", "proto", "protocol"]),
];

/// Dependencies that no source file names, and why.
const UNNAMED: &[(&str, &str, &str)] = &[];

/// A manifest of the workspace.
struct Manifest {
    path: String,
    /// The directory with its slash; empty for the root.
    directory: String,
    package: String,
    /// Of all three kinds.
    dependencies: Vec<String>,
}

fn manifests(files: &[File]) -> Vec<Manifest> {
    let manifests = files.iter().filter_map(|file| {
        let directory = file.path.strip_suffix("Cargo.toml")?;
        let table: Table = toml::from_str(&file.text).expect("a manifest is TOML");
        let kinds = ["dependencies", "dev-dependencies", "build-dependencies"];
        let targets = table.get("target").and_then(toml::Value::as_table).map(Table::values);
        let tables =
            targets.into_iter().flatten().filter_map(toml::Value::as_table).chain([&table]);
        let lists =
            tables.flat_map(|table| kinds.iter().filter_map(|kind| table.get(*kind)?.as_table()));
        let mut dependencies: Vec<_> = lists.flat_map(Table::keys).cloned().collect();
        dependencies.sort();
        dependencies.dedup();
        let package = table.get("package")?.get("name")?.as_str()?.to_owned();
        Some(Manifest {
            path: file.path.clone(),
            directory: directory.to_owned(),
            package,
            dependencies,
        })
    });
    manifests.collect()
}

/// Manifests that name a crate which is not theirs to use.
pub(crate) fn crates(files: &[File]) -> Vec<String> {
    let mut broken = Vec::new();
    let manifests = manifests(files);
    let is_ours = |name: &str| manifests.iter().any(|manifest| manifest.package == name);
    for Manifest { path, package, dependencies, .. } in &manifests {
        let below = BELOW_THE_ENGINE.iter().find(|(known, _)| known == package);
        let refused = dependencies.iter().filter(|name| {
            let rule = RESTRICTED.iter().find(|(known, _)| known == name);
            rule.is_some_and(|(_, users)| !users.contains(&package.as_str()))
                || below
                    .is_some_and(|(_, allowed)| is_ours(name) && !allowed.contains(&name.as_str()))
        });
        broken.extend(refused.map(|name| format!("{path}: {package} may not use {name}")));
    }
    broken
}

/// The lines of the workspace's dependencies, each with the line before it.
fn shared(files: &[File]) -> Vec<(String, String)> {
    let Some(root) = files.iter().find(|file| file.path == "Cargo.toml") else { return Vec::new() };
    let lines = root.text.lines().skip_while(|line| *line != "[workspace.dependencies]");
    let lines: Vec<_> = lines.skip(1).take_while(|line| !line.starts_with('[')).collect();
    let with_previous = lines.iter().enumerate().map(|(at, line)| {
        let previous = at.checked_sub(1).map_or("", |before| lines[before]);
        (previous.to_owned(), (*line).to_owned())
    });
    with_previous.filter(|(_, line)| line.contains('=') && !line.starts_with('#')).collect()
}

/// Dependencies of the workspace without a reason. Our own need none.
pub(crate) fn reasons(files: &[File]) -> Vec<String> {
    shared(files)
        .iter()
        .filter(|(previous, line)| {
            !line.contains(" # ") && !previous.starts_with("# ") && !line.contains("path = ")
        })
        .map(|(_, line)| format!("Cargo.toml: has no reason: {line}"))
        .collect()
}

/// Dependencies that no crate uses, or that no source file of the crate names.
pub(crate) fn users(files: &[File]) -> Vec<String> {
    let manifests = manifests(files);
    let used = |name: &str| manifests.iter().any(|m| m.dependencies.iter().any(|d| d == name));
    let mut broken: Vec<_> = shared(files)
        .iter()
        .filter_map(|(_, line)| line.split(['=', '.', ' ']).next())
        .filter(|name| !used(name))
        .map(|name| format!("Cargo.toml: no crate uses {name}"))
        .collect();
    for manifest in &manifests {
        let sources: Vec<_> = files
            .iter()
            .filter(|file| file.is_rust() && is_owner(manifest, &manifests, &file.path))
            .map(|file| code(&file.text))
            .collect();
        for name in &manifest.dependencies {
            let named = sources.iter().any(|source| has_word(source, &name.replace('-', "_")));
            let excepted = UNNAMED.iter().any(|(p, d, _)| p == &manifest.package && d == name);
            if !named && !excepted {
                broken.push(format!("{}: no source file names {name}", manifest.path));
            }
            if named && excepted {
                broken.push(format!("{}: {name} needs no exception any more", manifest.path));
            }
        }
    }
    broken
}

/// Whether the file at `path` is part of the crate of `manifest`, and not of one inside it.
fn is_owner(manifest: &Manifest, manifests: &[Manifest], path: &str) -> bool {
    let around = manifests.iter().filter(|other| path.starts_with(&other.directory));
    around.max_by_key(|other| other.directory.len()).is_some_and(|own| own.path == manifest.path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::files::made_up;

    #[test]
    fn a_crate_that_looks_up_is_found() {
        let check = |text: &str, expect: &[&str]| {
            assert_eq!(crates(&[made_up("x/Cargo.toml", text)]), expect, "{text}");
        };
        let package = |name: &str, dependency: &str| {
            format!("[package]\nname = \"{name}\"\n[dependencies]\n{dependency}.workspace = true\n")
        };
        check(&package("server", "cache"), &[]);
        check(&package("cache", "store"), &[]);
        check(&package("server", "store"), &["x/Cargo.toml: server may not use store"]);
    }

    #[test]
    fn a_dependency_without_reason_or_user_is_found() {
        let text = "[workspace.dependencies]\nbytes = \"1\" # payload\n# why\nhttp = \"1\"\n\
            uuid = \"1\"\nproto = { path = \"proto\" }\n";
        let user = "[package]\nname = \"grpc\"\n[dependencies]\nbytes.workspace = true\n\
            [dev-dependencies]\nproto.workspace = true\nuuid.workspace = true\n";
        let source = "use bytes::Bytes;\nuse proto::reapi;\n// uuid\n";
        let files = [
            made_up("Cargo.toml", text),
            made_up("grpc/Cargo.toml", user),
            made_up("grpc/src/main.rs", source),
        ];
        assert_eq!(reasons(&files), ["Cargo.toml: has no reason: uuid = \"1\""]);
        let expect =
            ["Cargo.toml: no crate uses http", "grpc/Cargo.toml: no source file names uuid"];
        assert_eq!(users(&files), expect);
    }
}
