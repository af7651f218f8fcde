//! Finds what keeps Bazel from using a login that works for this binary.

use crate::node_client::{
    credentials::variable, saved_login::SavedLogin, workspace::find_workspace,
};
use base::text_file::read_text_file;
use net::tls::certificate_expiry;
use rustix::fs::{Access, access};
use std::{
    fs,
    process::{Command, Stdio},
    time::SystemTime,
};

/// The first version with `--credential_helper` and all other flags of a login.
const VERSION_MIN: u32 = 7;

/// Each problem with its remedy.
pub(crate) fn find_bazel_problems(login: &SavedLogin) -> Vec<(String, &'static str)> {
    let again = "run `ringforge login` again";
    let mut problems = Vec::new();
    if let Some(version) = bazel_version().filter(|version| *version < VERSION_MIN) {
        problems.push((format!("Bazel {version} can't use a login"), "use Bazel 7 or later"));
    }
    match helper_path(login) {
        Some(path) if access(&path, Access::EXEC_OK).is_ok() => {}
        Some(path) => problems.push((format!("Bazel can't run its helper {path}"), again)),
        None => problems.push(("the login's Bazel settings are missing".to_owned(), again)),
    }
    let expiries = login.cert.iter().map(|file| certificate_expiry(file, SystemTime::now()));
    problems.extend(expiries.filter_map(|it| Some((it.err()?.to_string(), "renew it"))));
    if let Some(key) = &login.key
        && !read_text_file(key).is_ok_and(|text| text.contains("BEGIN PRIVATE KEY"))
    {
        let text = format!("Bazel reads only keys in PKCS#8, and {} is none", key.display());
        problems.push((text, "convert it with `openssl pkcs8 -topk8 -nocrypt`"));
    }
    let mut files = [&login.ca, &login.cert, &login.key].into_iter().flatten();
    if let Some(file) = files.find(|file| !file.as_os_str().is_ascii()) {
        let text = format!("Bazel may fail to open {}, whose path is not ASCII", file.display());
        problems.push((text, "if so, copy it elsewhere, and log in with --ca, --cert or --key"));
    }
    problems
}

fn helper_path(login: &SavedLogin) -> Option<String> {
    let words = shlex::split(&fs::read_to_string(login.bazel_file().ok()?).ok()?)?;
    let helper = words.iter().find_map(|word| word.strip_prefix("--credential_helper="))?;
    Some(helper[helper.find('/')?..].replace(r"\\", r"\"))
}

/// The major version, from Bazelisk's sources or else from the `bazel` in `PATH`.
fn bazel_version() -> Option<u32> {
    let of_workspace = || read_text_file(&find_workspace()?.join(".bazelversion")).ok();
    let of_binary = || {
        // Bazelisk may start a download, and in a workspace runs that one's wrapper.
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", "3", "bazel", "--version"]).current_dir("/");
        let text = String::from_utf8(command.stdin(Stdio::null()).output().ok()?.stdout).ok()?;
        Some(text.strip_prefix("bazel ")?.to_owned())
    };
    let text = variable("USE_BAZEL_VERSION").or_else(of_workspace).or_else(of_binary)?;
    text.trim().split('.').next()?.parse().ok()
}
