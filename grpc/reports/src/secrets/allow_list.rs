//! The variables whose values may be shown. All others are hidden.

use crate::secrets::patterns::is_secret_name;

/// What shells, toolchains and Bazel's test runner set.
const DEFAULT_NAMES: [&str; 24] = [
    "CC",
    "CXX",
    "HOME",
    "JAVA_HOME",
    "LANG",
    "LC_ALL",
    "LC_CTYPE",
    "LD_LIBRARY_PATH",
    "PATH",
    "PWD",
    "RUNFILES_DIR",
    "TESTBRIDGE_TEST_ONLY",
    "TEST_BINARY",
    "TEST_RANDOM_SEED",
    "TEST_RUN_NUMBER",
    "TEST_SHARD_INDEX",
    "TEST_SIZE",
    "TEST_TARGET",
    "TEST_TIMEOUT",
    "TEST_TOTAL_SHARDS",
    "TEST_WORKSPACE",
    "TMPDIR",
    "TZ",
    "USER",
];
/// Of a build's list, only so many bytes count.
const LIST_BYTES_MAX: usize = 4096;

#[derive(Clone, Default)]
pub struct AllowList {
    /// `builds.shown_variables`.
    pub(super) of_operator: Vec<String>,
    /// One list for each build whose values are in question. No build may reveal those of another.
    pub(super) of_builds: Vec<Vec<String>>,
}

impl AllowList {
    pub(super) fn contains(&self, name: &str) -> bool {
        let has_name = |list: &Vec<String>| {
            list.iter().any(|entry| match entry.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix) && !is_secret_name(name),
                None => entry == name,
            })
        };
        DEFAULT_NAMES.contains(&name)
            || has_name(&self.of_operator)
            || !self.of_builds.is_empty() && self.of_builds.iter().all(has_name)
    }
}

/// The names that a build allows in its options, if it has a list.
pub(super) fn names_in(options: &[String]) -> Option<Vec<String>> {
    let list =
        options.iter().rev().find_map(|it| it.strip_prefix("--build_metadata=ALLOW_ENV="))?;
    let mut bytes = 0;
    let names = list.split(',').take_while(|name| {
        bytes += name.len() + 1;
        bytes <= LIST_BYTES_MAX
    });
    Some(names.map(|name| name.trim().to_owned()).collect())
}
