//! Runs a command in Bazel's sandbox and on a node.

use crate::bazel_sandbox::commands::OrdinaryCommand;
use prost::Message;
use proto::reapi::{ActionResult, Directory, Tree};
use ringforge_tests::{
    Node, TOOLCHAIN_LINKS,
    action::{InputTree, Job},
    binary,
    client::{Client, digest},
    free_port,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::{PermissionsExt, chown, lchown, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use tempfile::TempDir;

/// The user and the group of actions, inside of both sandboxes.
const USER: u32 = 1000;
/// As Bazel sets it with `--incompatible_strict_action_env`, and the place of Rust in `machine`.
const PATH: &str = "/bin:/usr/bin:/usr/local/bin:/usr/local/src/bin";
/// Bazel's sandbox, as `bazel.sh` calls it.
const SANDBOX: &str = "/usr/share/bazel/linux-sandbox";
/// Where the inputs lie, and what the node gets for an action with all of them.
const SOURCES: &str = "tests/full/bazel_sandbox/inputs";
/// The directory that the action declares as its output. It is there from the beginning.
const OUTPUT: &str = "out";
/// Separates the action's own output from the list of files.
const LIST_BEGIN: &[u8] = b"\0files\0";
/// How much of an output is shown when it differs.
const SHOWN_BYTES_MAX: usize = 1500;

/// What a command did.
pub(crate) struct Run {
    pub(crate) exit_code: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
    /// The files in the exec root, as the action saw them at its end.
    pub(crate) files: BTreeSet<String>,
    /// The files that came back as outputs.
    pub(crate) outputs: BTreeSet<String>,
}

/// A node on a machine that also has Bazel's sandbox.
pub(crate) struct Machine {
    node: Node,
    client: Client,
    directory: TempDir,
}

impl Machine {
    pub(crate) async fn start() -> Self {
        assert!(Path::new(SANDBOX).exists(), "{SANDBOX} is missing: run scripts/install bazel");
        let directory = tempfile::tempdir().unwrap();
        let workspace = directory.path().join("workspace");
        copy_files(&root().join(SOURCES), &workspace);
        create_directory(&workspace.join(OUTPUT));
        let mut command = Command::new(root().join("tests/full/bazel_sandbox/machine"));
        command.arg(&workspace).arg(binary());
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let store = directory.path().join("store");
        let node = Node::start_with_command(command, &store, address, &[TOOLCHAIN_LINKS]);
        let client = node.client().await;
        Self { node, client, directory }
    }

    /// Whether it has a program, given by its name or path.
    pub(crate) fn has(&self, program: &str) -> bool {
        let root = format!("/proc/{}/root", self.node.pid());
        let in_directory =
            |directory: &str| fs::symlink_metadata(format!("{root}{directory}/{program}")).is_ok();
        PATH.split(':').chain([""]).any(in_directory)
    }

    /// Runs a command in Bazel's sandbox. The inputs are symlinks into the workspace, as Bazel
    /// makes them, or else copies.
    pub(crate) async fn run_in_bazels_sandbox(
        &self,
        command: &OrdinaryCommand,
        links: bool,
    ) -> Run {
        let directory = tempfile::tempdir_in(self.directory.path()).unwrap();
        let exec_root = directory.path().join("exec");
        let workspace = self.directory.path().join("workspace");
        if links {
            link_files(&workspace, &exec_root)
        } else {
            copy_files(&workspace, &exec_root)
        }
        let streams = ["stdout", "stderr"].map(|name| directory.path().join(name));
        let [stdout, stderr] = streams.clone().map(|path| {
            let file = File::create(&path).unwrap();
            chown(&path, Some(USER), Some(USER)).unwrap();
            file
        });
        let mut process = Command::new("nsenter");
        process
            .args(["--mount", "--target", &self.node.pid().to_string()])
            .args(["unshare", "--mount", "sh", "-euc", include_str!("bazel.sh")])
            .arg(&exec_root)
            .args(arguments(command))
            .env("PATH", PATH)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr);
        let status = tokio::task::spawn_blocking(move || process.status()).await.unwrap().unwrap();
        let [stdout, stderr] = streams.map(|path| fs::read(path).unwrap());
        let (stdout, files) = split_list(&stdout);
        let outputs = files.iter().filter(|file| file.contains("./out/")).cloned().collect();
        Run { exit_code: status.code().unwrap_or(-1), stdout, stderr, files, outputs }
    }

    /// Runs a command as an action of the node.
    pub(crate) async fn run_on_node(&self, command: &OrdinaryCommand) -> Run {
        let arguments = arguments(command);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let inputs = read_inputs(&self.directory.path().join("workspace"));
        let job = Job::new(&arguments).inputs(inputs).variable("PATH", PATH).outputs(&[OUTPUT]);
        let response = self.client.run(&job).await;
        let status = response.status.unwrap_or_default();
        assert_eq!(status.code, 0, "{}: {}", command.name, status.message);
        let result = response.result.unwrap();
        let mut streams = Vec::new();
        for digest in [&result.stdout_digest, &result.stderr_digest] {
            let digest = digest.clone().unwrap_or_default();
            let empty = digest.size_bytes == 0;
            let text: Vec<u8> =
                if empty { Vec::new() } else { self.client.read(&digest).await.unwrap().into() };
            streams.push(text);
        }
        let (stdout, files) = split_list(&streams[0]);
        let outputs = self.list_outputs(&result).await;
        Run { exit_code: result.exit_code, stdout, stderr: streams.remove(1), files, outputs }
    }

    /// Lists the declared outputs of a result as `action.sh` does.
    async fn list_outputs(&self, result: &ActionResult) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for output in &result.output_directories {
            let tree = self.client.read(output.tree_digest.as_ref().unwrap()).await.unwrap();
            let Tree { root, children } = Tree::decode(tree).unwrap();
            let children = children.into_iter();
            let children =
                children.map(|child| (digest(&child.encode_to_vec()).hash, child)).collect();
            list_directory(&format!("./{}", output.path), &root.unwrap(), &children, &mut lines);
        }
        lines
    }
}

impl Run {
    /// How another run differs, as text; empty if it does not.
    pub(crate) fn differences(&self, other: &Self) -> String {
        let mut text = String::new();
        if self.exit_code != other.exit_code {
            let _ =
                writeln!(text, "exit code: {}, on the node {}", self.exit_code, other.exit_code);
        }
        let streams =
            [("stdout", &self.stdout, &other.stdout), ("stderr", &self.stderr, &other.stderr)];
        for (name, ours, theirs) in streams {
            if ours != theirs {
                let _ = writeln!(text, "{name}:\n{}\non the node:\n{}", shown(ours), shown(theirs));
            }
        }
        let lists =
            [("files", &self.files, &other.files), ("outputs", &self.outputs, &other.outputs)];
        for (name, ours, theirs) in lists {
            let only_here = ours.difference(theirs).map(|file| format!("- {file}"));
            let only_there = theirs.difference(ours).map(|file| format!("+ {file}"));
            let lines: Vec<String> = only_here.chain(only_there).collect();
            if !lines.is_empty() {
                let _ = writeln!(
                    text,
                    "{name} (+ on the node):\n{}",
                    shown(lines.join("\n").as_bytes())
                );
            }
        }
        text
    }
}

/// The command line, the same for both runs.
fn arguments(command: &OrdinaryCommand) -> [String; 5] {
    ["/bin/bash", "-c", include_str!("action.sh"), "action", &command.script].map(str::to_owned)
}

fn shown(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES_MAX)]);
    text.trim_end().to_owned()
}

/// Splits standard output into the command's own and the list of files.
fn split_list(stdout: &[u8]) -> (Vec<u8>, BTreeSet<String>) {
    let begin = stdout.windows(LIST_BEGIN.len()).rposition(|window| window == LIST_BEGIN);
    let Some(begin) = begin else { return (stdout.to_owned(), BTreeSet::new()) };
    let list = stdout[begin + LIST_BEGIN.len()..].split(|&byte| byte == 0);
    let files = list.filter(|file| !file.is_empty());
    let files = files.map(|file| String::from_utf8_lossy(file).into_owned()).collect();
    (stdout[..begin].to_owned(), files)
}

fn list_directory(
    path: &str,
    directory: &Directory,
    children: &BTreeMap<String, Directory>,
    lines: &mut BTreeSet<String>,
) {
    for file in &directory.files {
        let hash = &file.digest.as_ref().unwrap().hash;
        lines.insert(format!("{hash}  {path}/{}", file.name));
        if file.is_executable {
            lines.insert(format!("x {path}/{}", file.name));
        }
    }
    for link in &directory.symlinks {
        lines.insert(format!("l {path}/{} -> {}", link.name, link.target));
    }
    for child in &directory.directories {
        let child_path = format!("{path}/{}", child.name);
        lines.insert(format!("d {child_path}"));
        list_directory(
            &child_path,
            &children[&child.digest.as_ref().unwrap().hash],
            children,
            lines,
        );
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The names in a directory, and whether each is a directory.
fn entries(directory: &Path) -> Vec<(String, PathBuf, bool)> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| {
        let path = entry.unwrap().path();
        (path.file_name().unwrap().to_str().unwrap().to_owned(), path.clone(), path.is_dir())
    });
    entries.collect()
}

fn create_directory(path: &Path) {
    fs::create_dir(path).unwrap();
    chown(path, Some(USER), Some(USER)).unwrap();
}

/// Copies a directory for the action's user.
fn copy_files(from: &Path, to: &Path) {
    create_directory(to);
    for (name, path, is_directory) in entries(from) {
        let target = to.join(name);
        if is_directory {
            copy_files(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
            chown(&target, Some(USER), Some(USER)).unwrap();
        }
    }
}

/// Makes a directory of symlinks to the files that `machine` shows at /workspace.
fn link_files(workspace: &Path, exec_root: &Path) {
    fn link(from: &Path, to: &Path, shown_at: &Path) {
        create_directory(to);
        for (name, path, is_directory) in entries(from) {
            let (target, shown_at) = (to.join(&name), shown_at.join(&name));
            if is_directory {
                link(&path, &target, &shown_at);
            } else {
                symlink(&shown_at, &target).unwrap();
                lchown(&target, Some(USER), Some(USER)).unwrap();
            }
        }
    }
    link(workspace, exec_root, Path::new("/workspace"));
}

/// Reads a directory as the input of an action.
fn read_inputs(directory: &Path) -> InputTree {
    let mut entries = entries(directory);
    entries.sort();
    entries.into_iter().fold(InputTree::new(), |tree, (name, path, is_directory)| {
        if is_directory {
            return tree.directory(&name, read_inputs(&path));
        }
        let contents = fs::read(&path).unwrap();
        let executable = fs::metadata(&path).unwrap().permissions().mode() & 0o100 != 0;
        if executable { tree.executable(&name, contents) } else { tree.file(&name, contents) }
    })
}
