//! Tests of output files, directories and symlinks in an ActionResult.

use prost::Message;
use proto::reapi::{
    ActionResult, Digest, Directory, RequestMetadata, ToolDetails, Tree,
    command::OutputDirectoryFormat,
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, ExecutionStream, digest},
    connected_node::own_node,
    random_bytes, require_root,
};
use tonic::metadata::MetadataValue;

async fn read_tree(client: &Client, digest: Option<&Digest>) -> Tree {
    Tree::decode(client.read(digest.unwrap()).await.unwrap()).unwrap()
}

#[tokio::test]
async fn output_files_have_digests_and_executable_bits() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "printf plain > plain; printf x > d/x; chmod 755 d/x; : > empty; \
                  head -c 300000 /dev/zero > large; chmod 0 plain; chmod 0777 empty";
    let job = Job::shell(script).outputs(&["d/x", "empty", "large", "not-made", "plain"]);
    let result = node.expect_success(&job).await;
    let returned: Vec<(&str, Digest, bool)> = result
        .output_files
        .iter()
        .map(|file| (&*file.path, file.digest.clone().unwrap(), file.is_executable))
        .collect();
    let zeros = digest(&vec![0; 300_000]);
    for expected in [
        ("d/x", digest(b"x"), true),
        ("empty", digest(b""), true),
        ("large", zeros.clone(), false),
        ("plain", digest(b"plain"), false),
    ] {
        assert!(returned.contains(&expected), "{expected:?} is not in {returned:?}");
    }
    assert_eq!(returned.len(), 4);
    assert_eq!(node.read(&digest(b"plain")).await.unwrap(), "plain");
    assert_eq!(node.read(&zeros).await.unwrap().len(), 300_000);
    assert!(result.output_files.iter().all(|file| file.contents.is_empty()));
}

#[tokio::test]
async fn missing_outputs_are_no_error() {
    require_root!();
    let node = own_node(&[]).await;
    for job in [
        Job::new(&["true"]).outputs(&["a", "b/c"]),
        Job::new(&["true"]).old_outputs(&["a", "b/c"], &[]),
        Job::new(&["rmdir", "d", "e/f"]).old_outputs(&[], &["d", "e/f"]),
        Job::shell("rmdir f; echo > f").outputs(&["f/below"]),
    ] {
        let result = node.expect_success(&job).await;
        assert!(result.output_files.is_empty() && result.output_directories.is_empty());
        assert!(result.output_symlinks.is_empty());
    }
}

#[tokio::test]
async fn parent_directories_of_outputs_are_created() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "test -d a/b; test ! -e a/b/c; test -d d; test ! -e d/e; find . | sort";
    let inputs = InputTree::new().directory("a", InputTree::new().file("kept", "kept"));
    let job = Job::shell(script).inputs(inputs).outputs(&["a/b/c", "d/e"]);
    assert_eq!(node.stdout(&job).await, ".\n./a\n./a/b\n./a/kept\n./d\n");
}

/// Bazel before version 5 leaves it to the executor to make the directory of a tree artifact, as
/// its own sandbox does. Pants expects to make its directories itself.
#[tokio::test]
async fn declared_output_directories_are_created_but_not_for_pants() {
    require_root!();
    let node = own_node(&[]).await;
    let job = || Job::shell("find . | sort").old_outputs(&["f/g"], &["h/i", "k"]);
    assert_eq!(node.stdout(&job()).await, ".\n./f\n./h\n./h/i\n./k\n");
    let result = node.expect_success(&Job::new(&["true"]).old_outputs(&[], &["k"])).await;
    assert_eq!(result.output_directories[0].path, "k");
    let tool_details = Some(ToolDetails { tool_name: "pants".to_owned(), ..Default::default() });
    let metadata = RequestMetadata { tool_details, ..Default::default() }.encode_to_vec();
    let header = "google.devtools.remoteexecution.v1test.requestmetadata-bin";
    let job = job();
    node.put(job.blobs()).await;
    let mut request = tonic::Request::new(job.request());
    request.metadata_mut().insert_bin(header, MetadataValue::from_bytes(&metadata));
    let stream = node.execution.clone().execute(request).await.unwrap().into_inner();
    let response = ExecutionStream::new(stream).await.unwrap().finish().await.unwrap();
    let stdout = response.result.unwrap().stdout_digest.unwrap();
    assert_eq!(node.read(&stdout).await.unwrap(), ".\n./f\n./h\n");
}

/// As Bazel's sibling repository layout and Chromium have it.
#[tokio::test]
async fn a_working_directory_that_only_outputs_lie_in_is_created() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = || InputTree::new().directory("src", InputTree::new().file("a", "text"));
    for (directory, output, script) in [
        ("out/Default", "obj/o", "cp ../../src/a obj/o"),
        ("out", "o", "cp ../src/a o"),
        // recc names outputs beside its working directory so.
        ("src", "../build/o", "cp a ../build/o"),
        ("new", "../o", "cp ../src/a ../o"),
    ] {
        let job = Job::shell(script).inputs(inputs()).working_directory(directory);
        let result = node.expect_success(&job.outputs(&[output])).await;
        assert_eq!(result.output_files[0].path, output, "{directory}");
        assert_eq!(result.output_files[0].digest, Some(digest(b"text")), "{directory}");
    }
}

#[tokio::test]
async fn output_paths_need_not_be_in_their_shortest_form() {
    require_root!();
    let node = own_node(&[]).await;
    for path in ["./d/a", "d/./a", "d//a", "d/a/"] {
        let result = node.expect_success(&Job::shell("echo > d/a").outputs(&[path])).await;
        assert_eq!(result.output_files[0].path, path);
        let result = node.expect_success(&Job::shell("mkdir -p d/a").outputs(&[path])).await;
        assert_eq!(result.output_directories[0].path, path);
    }
}

#[tokio::test]
async fn an_output_directory_is_a_canonical_tree() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "mkdir -p o/z o/a/same o/b/same o/empty; echo 1 > o/z/f; ln -s ../z/f o/a/l; \
                  echo s > o/a/same/s; echo s > o/b/same/s; echo 2 > o/top; chmod +x o/top; \
                  echo 3 > o/B";
    let job = Job::shell(script).outputs(&["o"]);
    let result = node.expect_success(&job).await;
    assert!(result.output_files.is_empty());
    let [output] = &result.output_directories[..] else { panic!("{result:?}") };
    assert_eq!(output.path, "o");
    let tree = read_tree(&node, output.tree_digest.as_ref()).await;
    let root = tree.root.clone().unwrap();
    let names: Vec<&str> = root.directories.iter().map(|node| &*node.name).collect();
    assert_eq!(names, ["a", "b", "empty", "z"]);
    let files: Vec<_> = root.files.iter().map(|node| (&*node.name, node.is_executable)).collect();
    assert_eq!(files, [("B", false), ("top", true)]);
    let mut digests: Vec<Digest> =
        tree.children.iter().map(|child| digest(&child.encode_to_vec())).collect();
    for named in [&root].into_iter().chain(&tree.children).flat_map(|one| &one.directories) {
        assert!(digests.contains(named.digest.as_ref().unwrap()), "{named:?}");
    }
    let before = digests.len();
    digests.sort_by(|one, other| one.hash.cmp(&other.hash));
    digests.dedup();
    assert_eq!(digests.len(), before, "each child is in the tree once");
    assert_eq!(before, 5, "a, b, same, empty, z");
    let link = tree.children.iter().flat_map(|child| &child.symlinks).next().unwrap();
    assert_eq!((&*link.name, &*link.target), ("l", "../z/f"));
    // An equal directory gives the same tree.
    let again = node.expect_success(&Job::shell(script).outputs(&["o"])).await;
    assert_eq!(again.output_directories[0].tree_digest, output.tree_digest);
}

#[tokio::test]
async fn an_output_directory_may_be_empty() {
    require_root!();
    let node = own_node(&[]).await;
    for job in [Job::shell("mkdir o").outputs(&["o"]), Job::new(&["true"]).old_outputs(&[], &["o"])]
    {
        let result = node.expect_success(&job).await;
        let tree = read_tree(&node, result.output_directories[0].tree_digest.as_ref()).await;
        assert_eq!(tree.root.unwrap_or_default(), Directory::default());
        assert!(tree.children.is_empty());
    }
}

#[tokio::test]
async fn the_working_directory_may_be_an_output() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs =
        InputTree::new().directory("w", InputTree::new().file("in", "in")).file("out-of-it", "x");
    // Some clients name it ".".
    for (path, job) in [
        ("", Job::shell("echo > made").outputs(&[""])),
        ("", Job::shell("echo > made").old_outputs(&[], &[""])),
        (".", Job::shell("echo > made").outputs(&["."])),
        (".", Job::shell("echo > made").old_outputs(&[], &["."])),
    ] {
        let result = node.expect_success(&job.inputs(inputs.clone()).working_directory("w")).await;
        let [output] = &result.output_directories[..] else { panic!("{result:?}") };
        assert_eq!(output.path, path);
        let root = read_tree(&node, output.tree_digest.as_ref()).await.root.unwrap();
        let names: Vec<&str> = root.files.iter().map(|node| &*node.name).collect();
        assert_eq!(names, ["in", "made"]);
    }
}

#[tokio::test]
async fn output_directory_format_is_respected() {
    require_root!();
    let node = own_node(&[]).await;
    for format in [
        OutputDirectoryFormat::TreeOnly as i32,
        OutputDirectoryFormat::DirectoryOnly as i32,
        OutputDirectoryFormat::TreeAndDirectory as i32,
        77,
    ] {
        let mut job = Job::shell("mkdir -p o/d; echo 1 > o/d/f").outputs(&["o"]);
        job.command.output_directory_format = format;
        let result = node.expect_success(&job).await;
        let output = &result.output_directories[0];
        let wants_tree = format != OutputDirectoryFormat::DirectoryOnly as i32;
        assert!(output.tree_digest.is_some() || !wants_tree, "{format}");
        let wants_directory = format == OutputDirectoryFormat::DirectoryOnly as i32
            || format == OutputDirectoryFormat::TreeAndDirectory as i32;
        assert!(output.root_directory_digest.is_some() || !wants_directory, "{format}");
        if let Some(root) = &output.root_directory_digest {
            let root = node.read(root).await.unwrap();
            if output.tree_digest.is_some() {
                let tree = read_tree(&node, output.tree_digest.as_ref()).await;
                assert_eq!(tree.root.unwrap().encode_to_vec(), root);
            }
            for child in Directory::decode(root).unwrap().directories {
                node.read(&child.digest.unwrap()).await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn symlinks_are_returned_as_symlinks() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "echo > f; mkdir d; ln -s f to-file; ln -s d to-dir; ln -s no/such dangling; \
                  ln -s /usr/bin absolute; ln -s loop loop";
    let paths = ["absolute", "dangling", "loop", "to-dir", "to-file"];
    let result = node.expect_success(&Job::shell(script).outputs(&paths)).await;
    let mut returned: Vec<(&str, &str)> =
        result.output_symlinks.iter().map(|link| (&*link.path, &*link.target)).collect();
    returned.sort_unstable();
    let expected = [
        ("absolute", "/usr/bin"),
        ("dangling", "no/such"),
        ("loop", "loop"),
        ("to-dir", "d"),
        ("to-file", "f"),
    ];
    assert_eq!(returned, expected);
    assert!(result.output_files.is_empty() && result.output_directories.is_empty());
    let files = vec!["absolute", "dangling", "loop", "to-file"];
    assert_eq!(old_symlinks(&result), [files, vec!["to-dir"]]);
}

/// The paths in `output_file_symlinks` and in `output_directory_symlinks`.
#[expect(deprecated, reason = "what clients of API 2.0 read")]
fn old_symlinks(result: &ActionResult) -> [Vec<&str>; 2] {
    [&result.output_file_symlinks, &result.output_directory_symlinks]
        .map(|links| links.iter().map(|link| &*link.path).collect())
}

#[tokio::test]
#[expect(deprecated, reason = "what clients of API 2.0 read")]
async fn a_result_cached_by_an_earlier_version_gets_the_old_symlink_fields() {
    require_root!();
    let (node, build) = (own_node(&[]).await, RequestMetadata::default());
    let script = "echo > a/f; mkdir a/d; ln -s f a/to-file; ln -s ../a/d a/to-dir";
    let job = Job::shell(script).outputs(&["a/d", "a/f", "a/to-dir", "a/to-file"]);
    let result = node.expect_success(&job).await;
    assert_eq!(old_symlinks(&result), [["a/to-file"], ["a/to-dir"]]);
    let mut earlier = result.clone();
    earlier.output_file_symlinks.clear();
    earlier.output_directory_symlinks.clear();
    let never_run = Job::shell("false");
    node.put(never_run.blobs()).await;
    node.put_result(&never_run.digest(), earlier, &build).await;
    // The second lookup takes the path that does not decode results.
    for _ in 0..2 {
        assert_eq!(node.get_result(&never_run.digest(), &build).await.as_ref(), Some(&result));
    }
    assert_eq!(node.run(&never_run).await.result, Some(result));
}

#[tokio::test]
async fn the_output_files_of_a_binary_rule_of_please_are_executable() {
    require_root!();
    let node = own_node(&[]).await;
    for (value, is_executable) in [("true", true), ("false", false)] {
        let job = Job::shell("echo true > script").outputs(&["script"]).variable("_BINARY", value);
        assert_eq!(node.expect_success(&job).await.output_files[0].is_executable, is_executable);
    }
}

#[tokio::test]
#[expect(deprecated, reason = "what clients of API 2.0 read")]
async fn old_outputs_return_symlinks_in_the_old_fields() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "echo > f; mkdir d; ln -s f to-file; rmdir to-dir; ln -s d to-dir; echo > o/g";
    let job = Job::shell(script).old_outputs(&["f", "to-file"], &["o", "to-dir"]);
    let result = node.expect_success(&job).await;
    assert_eq!(result.output_files[0].path, "f");
    assert_eq!(result.output_directories[0].path, "o");
    assert_eq!(result.output_file_symlinks[0].path, "to-file");
    assert_eq!(result.output_directory_symlinks[0].path, "to-dir");
    assert!(result.output_symlinks.is_empty());
}

#[tokio::test]
async fn output_paths_override_old_outputs_and_each_path_is_returned_once() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "echo > a; echo > b; mkdir -p d; echo > d/f";
    let job = Job::shell(script).old_outputs(&["b"], &["d"]).outputs(&["a"]);
    let result = node.expect_success(&job).await;
    assert_eq!((result.output_files.len(), result.output_directories.len()), (1, 0));
    assert_eq!(result.output_files[0].path, "a");
    for job in [
        Job::shell(script).outputs(&["a", "a", "d", "d", "d/f"]),
        Job::shell(script).old_outputs(&["a", "a", "d/f"], &["d", "d"]),
    ] {
        let result = node.expect_success(&job).await;
        let mut paths: Vec<&str> = result.output_files.iter().map(|file| &*file.path).collect();
        paths.extend(result.output_directories.iter().map(|directory| &*directory.path));
        paths.sort_unstable();
        assert_eq!(paths, ["a", "d", "d/f"]);
    }
}

#[tokio::test]
async fn an_input_may_be_an_output() {
    require_root!();
    let node = own_node(&[]).await;
    let large = random_bytes("passed through", 200_000);
    let inputs = InputTree::new()
        .file("small", "small")
        .file("large", large.clone())
        .directory("d", InputTree::new().file("f", large.clone()));
    let job = Job::shell("mv small moved; mv large d/g; ln d/g hard 2>/dev/null || cp d/g hard")
        .inputs(inputs)
        .outputs(&["moved", "d", "hard"]);
    let result = node.expect_success(&job).await;
    let digests: Vec<_> = result.output_files.iter().map(|file| file.digest.clone()).collect();
    assert!(digests.contains(&Some(digest(b"small"))) && digests.contains(&Some(digest(&large))));
    assert!(node.read(&digest(&large)).await.unwrap() == large);
    // The blob can still be an input.
    let job = Job::shell("sha256sum < f").inputs(InputTree::new().file("f", large.clone()));
    assert!(node.stdout(&job).await.starts_with(&digest(&large).hash));
}

#[tokio::test]
async fn hard_links_may_be_several_outputs() {
    require_root!();
    let node = own_node(&[]).await;
    for size in [10, 300_000] {
        let script =
            format!("head -c {size} /dev/zero > a; ln a b; mkdir -p d; ln a d/c; chmod 600 a");
        let result = node.expect_success(&Job::shell(&script).outputs(&["a", "b", "d"])).await;
        let zeros = digest(&vec![0; size]);
        assert_eq!(result.output_files.len(), 2);
        assert!(result.output_files.iter().all(|file| file.digest.as_ref() == Some(&zeros)));
        let tree = read_tree(&node, result.output_directories[0].tree_digest.as_ref()).await;
        assert_eq!(tree.root.unwrap().files[0].digest.as_ref(), Some(&zeros));
        assert_eq!(node.read(&zeros).await.unwrap().len(), size);
    }
}

/// The store changes the mode of a large file, and hashes several of them before they are listed.
#[tokio::test]
async fn large_outputs_stay_executable_however_often_they_are_listed() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "for name in a d/b d/plain; do head -c 2000000 /dev/urandom > $name; done; \
                  chmod +x a d/b";
    let many = (0..20).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n}"), "input"));
    for inputs in [InputTree::new(), many] {
        let job = Job::shell(script).inputs(inputs).outputs(&["a", "d", "d/b", "d/plain"]);
        let result = node.expect_success(&job).await;
        let files = result.output_files.iter().map(|file| (&*file.path, file.is_executable));
        assert_eq!(Vec::from_iter(files), [("a", true), ("d/b", true), ("d/plain", false)]);
        let tree = read_tree(&node, result.output_directories[0].tree_digest.as_ref()).await;
        let files = tree.root.unwrap().files.into_iter().map(|file| file.is_executable);
        assert_eq!(Vec::from_iter(files), [true, false]);
    }
}

#[tokio::test]
async fn outputs_can_be_inputs_of_the_next_action() {
    require_root!();
    let node = own_node(&[]).await;
    for (size, mode) in [(10, "644"), (10, "755"), (300_000, "644"), (300_000, "755")] {
        let script = format!("head -c {size} /dev/urandom > o; chmod {mode} o; sha256sum < o");
        let result = node.expect_success(&Job::shell(&script).outputs(&["o"])).await;
        let output = result.output_files[0].digest.clone().unwrap();
        let hash = node.read(&result.stdout_digest.unwrap()).await.unwrap();
        assert!(hash.starts_with(output.hash.as_bytes()));
        let blob = node.read(&output).await.unwrap();
        let inputs = InputTree::new().file("plain", blob.clone()).executable("exec", blob.clone());
        let job = Job::shell("stat -c %a plain exec; sha256sum < plain; sha256sum < exec");
        let printed = node.stdout(&job.inputs(inputs)).await;
        let line = format!("{}  -", output.hash);
        assert_eq!(printed, format!("644\n755\n{line}\n{line}\n"), "{size} {mode}");
        assert!(node.read(&output).await.unwrap() == blob);
    }
}
