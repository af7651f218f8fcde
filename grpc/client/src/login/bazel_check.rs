//! Finds what keeps Bazel from using a login that works for this binary.

use crate::{
    login::{connection_flags::split_helper, project_flags::ProjectFlags},
    node_client::{
        CONNECT_TIMEOUT, NodeClient, credentials::variable, saved_login::SavedLogin, status_text,
        workspace::find_workspace,
    },
    probe::run_probe,
    system::System,
    system_calls::mode_of,
};
use base::text_file::read_text_file;
use protocol::pem_files::certificate_expiry;
use std::{
    collections::BTreeMap,
    fs, io,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, SystemTime},
};
use tonic::Code;

/// The first version with `--credential_helper` and all other flags of a login.
const VERSION_MIN: u32 = 7;
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Each problem with its remedy.
pub(crate) async fn find_bazel_problems(
    login: &SavedLogin,
    node: &NodeClient,
) -> Vec<(String, String)> {
    let again = "run `ringforge login` again";
    let mut problems = Vec::new();
    if let Some(version) = bazel_version().filter(|version| *version < VERSION_MIN) {
        problems.push((format!("Bazel {version} can't use a login"), "use Bazel 7 or later"));
    }
    match helper_path(login) {
        Some(path) if is_program(&path) => {}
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
    let mut problems =
        Vec::from_iter(problems.into_iter().map(|(text, remedy)| (text, remedy.to_owned())));
    if let Some(root) = find_workspace()
        && let Ok(flags) = ProjectFlags::read(login, &root)
    {
        problems.extend(flags.conflicts());
        let remedy =
            "change those lines, or add --remote_executor= to use only the cache".to_owned();
        problems.extend(find_refused_properties(&flags, node).await.map(|text| (text, remedy)));
    }
    problems
}

/// A node refuses at once what no executor fits, so an action that takes longer was accepted.
async fn find_refused_properties(flags: &ProjectFlags<'_>, node: &NodeClient) -> Option<String> {
    let options = Some(flags.default_properties()).filter(|options| !options.is_empty())?;
    let sorted = BTreeMap::from_iter(options.iter().filter_map(|it| it.value.split_once('=')));
    let properties = Vec::from_iter(sorted);
    let probe = tokio::time::timeout(CONNECT_TIMEOUT, run_probe(node, &properties));
    let status = probe.await.ok()?.err()?;
    matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument).then(|| {
        format!("the node refuses actions with {}: {}", flags.list(&options), status_text(&status))
    })
}

fn helper_path(login: &SavedLogin) -> Option<String> {
    let words = shlex::split(&fs::read_to_string(login.bazel_file().ok()?).ok()?)?;
    let helper = words.iter().find_map(|word| word.strip_prefix("--credential_helper="))?;
    Some(split_helper(helper).1.replace(r"\\", r"\"))
}

fn is_program(path: &str) -> bool {
    fs::metadata(path).is_ok_and(|it| it.is_file() && System::CURRENT.is_executable(mode_of(&it)))
}

/// The major version, from Bazelisk's sources or else from the `bazel` in `PATH`.
fn bazel_version() -> Option<u32> {
    let of_workspace = || read_text_file(&find_workspace()?.join(".bazelversion")).ok();
    let text = variable("USE_BAZEL_VERSION").or_else(of_workspace).or_else(version_of_binary)?;
    text.trim().split('.').next()?.parse().ok()
}

fn version_of_binary() -> Option<String> {
    // Bazelisk may start a download, and in a workspace runs that one's wrapper.
    let mut command = Command::new("bazel");
    command.arg("--version").current_dir("/").stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).spawn().ok()?;
    let (stdout, (sender, receiver)) = (child.stdout.take()?, mpsc::channel());
    thread::spawn(move || sender.send(io::read_to_string(stdout)));
    let text = receiver.recv_timeout(VERSION_TIMEOUT);
    // An error means that it has exited.
    let _ = child.kill().and_then(|()| child.wait());
    Some(text.ok()?.ok()?.strip_prefix("bazel ")?.to_owned())
}
