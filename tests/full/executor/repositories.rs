//! Remote Asset API: directories of a git repository, which git itself serves.

use crate::executor::assets::{fetch_directory, node_with};
use futures_util::future::{BoxFuture, FutureExt};
use prost::Message;
use proto::reapi::{Digest, Directory};
use ringforge_tests::{
    client::{Client, digest},
    origin::{Origin, OriginRequest, OriginResponse},
    random_bytes,
};
use std::{
    fs::{self, Permissions},
    io::Write,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    process::{Command, Stdio},
};
use tonic::Code;

/// Git without the settings of whoever runs the test.
fn git(repository: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(repository).args(["-c", "user.name=a", "-c", "user.email=a"]);
    git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    git
}

fn run_git(repository: &Path, arguments: &[&str]) -> String {
    let output = git(repository).args(arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Makes a commit tagged `v1`, and one after it on `main`. Returns the id of the first.
fn make_repository(repository: &Path) -> String {
    fs::create_dir_all(repository.join("dir/inner")).unwrap();
    run_git(repository, &["init", "--quiet", "--initial-branch=main"]);
    // Git packs the second as its difference from the first.
    let large = random_bytes("a file in a repository", 100_000);
    fs::write(repository.join("dir/large1"), &large).unwrap();
    fs::write(repository.join("dir/large2"), [&large[..], b"more"].concat()).unwrap();
    fs::write(repository.join("dir/inner/file"), "content").unwrap();
    fs::write(repository.join("run"), "#!/bin/sh").unwrap();
    fs::set_permissions(repository.join("run"), Permissions::from_mode(0o755)).unwrap();
    symlink("dir/large1", repository.join("link")).unwrap();
    run_git(repository, &["add", "--all"]);
    run_git(repository, &["commit", "--quiet", "--message=1"]);
    run_git(repository, &["tag", "--annotate", "--message=1", "v1"]);
    fs::write(repository.join("new"), "").unwrap();
    run_git(repository, &["add", "--all"]);
    run_git(repository, &["commit", "--quiet", "--message=2"]);
    run_git(repository, &["rev-parse", "v1^{commit}"])
}

/// Answers as git's HTTP server does.
fn serve(repository: &Path, request: &OriginRequest) -> OriginResponse {
    serve_as(git(repository), request.headers.get("git-protocol").map_or("", |one| one), request)
}

/// `command` is git with its configuration, and `protocol` the version that it speaks.
fn serve_as(mut command: Command, protocol: &str, request: &OriginRequest) -> OriginResponse {
    command.args(["upload-pack", "--stateless-rpc"]);
    match (request.path.as_str(), request.query.as_str()) {
        ("/a.git/info/refs", "service=git-upload-pack") => {
            command.arg("--advertise-refs");
        }
        ("/a.git/git-upload-pack", "") => {}
        ("/moved/info/refs", query) => {
            return OriginResponse::redirect(format!("/a.git/info/refs?{query}"));
        }
        _ => return OriginResponse::new(404, ""),
    }
    command.env("GIT_PROTOCOL", protocol).arg(".");
    let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = pipes.spawn().unwrap();
    // Git reads all of a request before it answers.
    child.stdin.take().unwrap().write_all(&request.body).unwrap();
    OriginResponse::new(200, child.wait_with_output().unwrap().stdout)
}

/// All files below a directory, with `*` for executable ones and the targets of links.
fn list<'a>(client: &'a Client, root: Digest, path: &'a str) -> BoxFuture<'a, Vec<String>> {
    let list = async move {
        let directory = Directory::decode(client.read(&root).await.unwrap()).unwrap();
        let mut names = Vec::new();
        for file in directory.files {
            let content = client.read(&file.digest.unwrap()).await.unwrap();
            let mark = if file.is_executable { "*" } else { "" };
            names.push(format!("{path}{}{mark} {}", file.name, content.len()));
        }
        for link in directory.symlinks {
            names.push(format!("{path}{} -> {}", link.name, link.target));
        }
        for inner in directory.directories {
            let path = format!("{path}{}/", inner.name);
            names.extend(list(client, inner.digest.unwrap(), &path).await);
        }
        names
    };
    list.boxed()
}

#[tokio::test]
async fn directories_come_from_git_repositories() {
    let repository = tempfile::tempdir().unwrap();
    let first = make_repository(repository.path());
    let served = repository.path().to_owned();
    let origin = Origin::start(move |request| serve(&served, request));
    let node = node_with(&origin, &[]).await;
    let url = |path: &str| format!("http://{}{path}", origin.address());
    let in_dir = ["large1 100000", "large2 100004", "inner/file 7"];
    let in_first = ["run* 9", "link -> dir/large1"].map(str::to_owned).into_iter();
    let in_first: Vec<_> = in_first.chain(in_dir.map(|name| format!("dir/{name}"))).collect();
    let in_main = [&["new 0".to_owned()][..], &in_first[..]].concat();
    let in_dir = in_dir.map(str::to_owned).to_vec();
    let absent = "1".repeat(40);
    for (path, with, expected) in [
        ("/a.git", vec![], Ok(&in_main)),
        (
            "/a.git/",
            vec![("vcs.branch", "main"), ("resource_type", "application/x-git")],
            Ok(&in_main),
        ),
        ("/a.git", vec![("vcs.commit", "v1")], Ok(&in_first)),
        ("/moved", vec![("vcs.commit", &*first)], Ok(&in_first)),
        ("/a.git", vec![("vcs.commit", &*first), ("directory", "dir")], Ok(&in_dir)),
        ("/a.git", vec![("directory", "run")], Err(Code::NotFound)),
        ("/a.git", vec![("vcs.branch", "absent")], Err(Code::NotFound)),
        ("/a.git", vec![("vcs.commit", &*absent)], Err(Code::NotFound)),
        ("/absent", vec![], Err(Code::NotFound)),
    ] {
        let response = fetch_directory(&node, &url(path), &with).await.unwrap();
        let status = response.status.unwrap_or_default();
        let code = Code::from(status.code);
        assert_eq!(code, expected.err().unwrap_or(Code::Ok), "{path} {with:?}: {status:?}");
        if let Ok(expected) = expected {
            let found = list(&node, response.root_directory_digest.unwrap(), "").await;
            assert_eq!(&found, expected, "{path} {with:?}");
        }
    }
    // The id of a commit is a hash, so that the node need not ask again.
    let asked = origin.requests().len();
    let other_url = url("/elsewhere");
    let found = fetch_directory(&node, &other_url, &[("vcs.commit", &*first)]).await.unwrap();
    assert_eq!((found.root_directory_digest.is_some(), origin.requests().len()), (true, asked));
}

/// Adds a side branch, its merge, a tag of a tag, a ref outside of branches and tags, and a branch
/// with the name of a tag. The file `name` tells the commits apart.
fn add_history(repository: &Path) {
    let commit = |name: &str| {
        fs::write(repository.join("name"), name).unwrap();
        run_git(repository, &["add", "--all"]);
        run_git(repository, &["commit", "--quiet", "--message", name]);
    };
    let run = |line: &str| run_git(repository, &line.split(' ').collect::<Vec<_>>());
    commit("1");
    run("tag --annotate --message=2 v2");
    run("-c advice.nestedTag=false tag --annotate --message=2 nested v2");
    run("checkout --quiet -b review");
    commit("22");
    run("update-ref refs/changes/1 HEAD");
    run("checkout --quiet -b side main");
    run("branch --quiet -D review");
    commit("333");
    commit("4444");
    run("checkout --quiet main");
    commit("55555");
    run("merge --quiet --strategy=ours --message=merge side");
    commit("666666");
    run("branch v2 side");
}

/// Serves as one kind of server. `tips-only` refuses commits that it has not advertised, and `bare`
/// has no optional capabilities.
fn serve_kind(repository: &Path, kind: &str, request: &OriginRequest) -> OriginResponse {
    let mut command = git(repository);
    if kind.ends_with("filter") {
        command.args(["-c", "uploadpack.allowFilter=true"]);
        command.args(["-c", "uploadpack.allowReachableSHA1InWant=true"]);
    }
    let body = String::from_utf8_lossy(&request.body);
    let is_advertised = |id: &str| run_git(repository, &["show-ref"]).contains(&id[..40]);
    if kind == "tips-only" && !body.split("want ").skip(1).all(is_advertised) {
        return OriginResponse::new(500, "");
    }
    let version = kind.strip_prefix('v').map(|rest| format!("version={}", &rest[..1]));
    let mut response = serve_as(command, &version.unwrap_or_default(), request);
    if request.body.is_empty() && !kind.starts_with("v2") {
        let mut refs = String::from_utf8(response.body.to_vec()).unwrap();
        for capability in ["shallow", "side-band-64k"].iter().filter(|_| kind == "bare") {
            refs = refs.replace(capability, &capability.to_uppercase());
        }
        response.body = format!("001e# service=git-upload-pack\n0000{refs}").into();
    }
    response
}

#[tokio::test]
async fn any_commit_ish_is_found_on_any_kind_of_server() {
    let directory = tempfile::tempdir().unwrap();
    let repository = directory.path();
    make_repository(repository);
    add_history(repository);
    let [inner, tag] =
        ["side~", "refs/tags/v2"].map(|one| run_git(repository, &["rev-parse", one]));
    let (upper, described) = (inner.to_uppercase(), run_git(repository, &["describe", &inner]));
    let after_short = format!("{}^", &inner[..8]);
    let mut names = vec!["HEAD", "side", "v2", "heads/v2", "refs/tags/v2", "refs/changes/1"];
    names.extend(["nested", "v2^{}", "main~2", "HEAD^^2~1", &inner, &upper, &tag, &described]);
    names.extend([&inner[..8], &tag[..8], &after_short]);
    for kind in ["v2", "v2-filter", "v1", "v0", "v0-filter", "tips-only", "bare"] {
        let served = repository.to_owned();
        let origin = Origin::start(move |request| serve_kind(&served, kind, request));
        let node = node_with(&origin, &[]).await;
        let url = format!("http://{}/a.git", origin.address());
        for name in &names {
            let response = fetch_directory(&node, &url, &[("vcs.commit", name)]).await.unwrap();
            let root = response.root_directory_digest.as_ref();
            let root = root.unwrap_or_else(|| panic!("{kind} {name}: {response:?}"));
            let files = Directory::decode(node.read(root).await.unwrap()).unwrap().files;
            let found = files.into_iter().find(|file| file.name == "name").unwrap().digest;
            let expected = run_git(repository, &["show", &format!("{name}:name")]);
            assert_eq!(found, Some(digest(expected.as_bytes())), "{kind} {name}");
        }
        for name in ["absent", "0123abcd", &"1".repeat(40), "main~99", "main^3", "v2^{tree}"] {
            let response = fetch_directory(&node, &url, &[("vcs.commit", name)]).await.unwrap();
            let status = response.status.unwrap_or_default();
            assert_eq!(Code::from(status.code), Code::NotFound, "{kind} {name}: {status:?}");
        }
        let filters = |one: &OriginRequest| String::from_utf8_lossy(&one.body).contains("tree:0");
        assert_eq!(origin.requests().iter().any(filters), kind.ends_with("filter"), "{kind}");
    }
}
