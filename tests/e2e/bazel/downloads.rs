//! Has the node download an archive, and builds again after the archive's server is gone.

use crate::bazel::{runs::Bazel, url};
use ringforge_tests::{
    Node,
    build_tools::has_bazel,
    client::digest,
    origin::{Origin, OriginResponse},
};
use std::{fs, process::Command};
use tempfile::TempDir;

#[test]
#[ignore = "full tier: slow"]
fn an_archive_is_there_after_its_server_is_gone() {
    if !has_bazel() {
        return;
    }
    let files = TempDir::new().unwrap();
    fs::write(files.path().join("page.txt"), "a page\n").unwrap();
    let archive = files.path().join("pages.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(&archive).args(["-C", files.path().to_str().unwrap(), "page.txt"]);
    assert!(tar.status().unwrap().success());
    let archive = bytes::Bytes::from(fs::read(archive).unwrap());
    let sha256 = digest(&archive).hash;
    let origin = Origin::start(move |_| OriginResponse::new(200, archive.clone()));

    let bazel = Bazel::new();
    let workspace = bazel.workspace().join("WORKSPACE");
    let rules = fs::read_to_string(&workspace).unwrap();
    let url_of_archive = format!("http://{}/pages.tar.gz", origin.address());
    let store = TempDir::new().unwrap();
    let host = origin.address();
    let node = Node::start_with(store.path(), &[("ASSETS__HOSTS", host.as_str())]);
    // Bazel fetches a repository with another name again.
    let build = |name: &str| {
        let rule = format!(
            "load(\"@bazel_tools//tools/build_defs/repo:http.bzl\", \"http_archive\")\n\
             http_archive(name = \"{name}\", url = \"{url_of_archive}\", sha256 = \"{sha256}\",\n\
             build_file_content = \"exports_files(['page.txt'])\")\n",
        );
        fs::write(&workspace, format!("{rules}{rule}")).unwrap();
        let cache = format!("--remote_cache={}", url(&node));
        let downloader = format!("--experimental_remote_downloader={}", url(&node));
        // Without Bazel's own cache of downloads.
        let own = ["--noexperimental_repository_disable_download", "--repository_cache="];
        let target = format!("@{name}//:page.txt");
        bazel.succeed(&["build", &target, &cache, &downloader, own[0], own[1]]);
        fs::write(&workspace, &rules).unwrap();
    };
    build("pages");
    let requests = origin.requests();
    let [request] = &requests[..] else { panic!("not one: {requests:?}") };
    assert!(request.headers["user-agent"].starts_with("ringforge/"), "{request:?}");
    drop(origin);
    build("pages_again");
    node.stop();
}
