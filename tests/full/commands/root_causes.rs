//! `ringforge explain --build`, and the counts of hits and misses, with a client that makes the
//! calls that Bazel makes.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use proto::reapi::{
    ActionResult, GetActionResultRequest, OutputFile, RequestMetadata, UpdateActionResultRequest,
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, ExecutionStream, add_request_metadata, digest},
    free_address, require_root,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, process::Command, time::Instant};
use tonic::Request;

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// A path and its content.
type File = (String, String);

fn file(path: &str, content: &str) -> File {
    (path.to_owned(), content.to_owned())
}

fn tree(files: &[File]) -> InputTree {
    let (mut tree, mut below) = (InputTree::new(), BTreeMap::<&str, Vec<File>>::new());
    for (path, content) in files {
        match path.split_once('/') {
            Some((name, rest)) => below.entry(name).or_default().push(file(rest, content)),
            None => tree = tree.file(path, content.clone()),
        }
    }
    below.iter().fold(tree, |parent, (name, files)| parent.directory(name, self::tree(files)))
}

fn job(arguments: &[&str], inputs: &[File], output: &str) -> Job {
    let mut job = Job::new(arguments).inputs(tree(inputs)).outputs(&[output]);
    job.action.salt.clear();
    job
}

struct Build {
    client: Client,
    id: String,
}

impl Build {
    async fn new(node: &Node, id: &str) -> Self {
        Self { client: node.client().await, id: id.to_owned() }
    }

    fn request<T>(&self, message: T, target: &str, job: &Job) -> Request<T> {
        let metadata = RequestMetadata {
            action_id: job.digest().hash,
            tool_invocation_id: self.id.clone(),
            action_mnemonic: "Make".to_owned(),
            target_id: target.to_owned(),
            ..RequestMetadata::default()
        };
        let mut request = Request::new(message);
        add_request_metadata(&mut request, &metadata);
        request
    }

    async fn is_cached(&self, target: &str, job: &Job) -> bool {
        let action_digest = Some(job.digest());
        let lookup = GetActionResultRequest { action_digest, ..Default::default() };
        let mut cache = self.client.action_cache.clone();
        cache.get_action_result(self.request(lookup, target, job)).await.is_ok()
    }

    /// Looks an action up, and after a miss stores it with its inputs and this output.
    async fn make_with(&self, target: &str, job: &Job, content: &str) -> File {
        let path = job.command.output_paths[0].clone();
        if !self.is_cached(target, job).await {
            self.client.put(job.blobs().into_iter().chain([Bytes::from(content.to_owned())])).await;
            let digest = Some(digest(content.as_bytes()));
            let output = OutputFile { path: path.clone(), digest, ..Default::default() };
            let update = UpdateActionResultRequest {
                action_digest: Some(job.digest()),
                action_result: Some(ActionResult {
                    output_files: vec![output],
                    ..Default::default()
                }),
                ..Default::default()
            };
            let mut cache = self.client.action_cache.clone();
            cache.update_action_result(self.request(update, target, job)).await.unwrap();
        }
        (path, content.to_owned())
    }

    /// The same for a reproducible action.
    async fn make(&self, target: &str, job: &Job) -> File {
        self.make_with(target, job, &job.digest().hash).await
    }

    async fn execute(&self, target: &str, job: &Job) {
        self.client.put(job.blobs()).await;
        let mut execution = self.client.execution.clone();
        if let Ok(started) = execution.execute(self.request(job.request(), target, job)).await {
            ExecutionStream::new(started.into_inner()).await.unwrap().finish().await.unwrap();
        }
    }
}

/// A generated header and a source header, two compilations, a link, and a test with runfiles.
#[derive(Clone, Copy)]
struct Workspace {
    header: &'static str,
    schema: &'static str,
    flag: &'static str,
    configuration: &'static str,
    /// What the generator writes besides its input.
    stamp: &'static str,
}

const CLEAN: Workspace =
    Workspace { header: "h", schema: "s", flag: "-O0", configuration: "k8-fastbuild", stamp: "" };

impl Workspace {
    fn output(self, name: &str) -> String {
        format!("bazel-out/{}/bin/{name}", self.configuration)
    }

    fn generator(self) -> Job {
        job(&["generate"], &[file("external/gen+/schema", self.schema)], &self.output("gen.h"))
    }

    async fn generate(self, build: &Build) -> File {
        let content = [self.schema, self.stamp, "generated"].concat();
        build.make_with("@@gen+//:gen", &self.generator(), &content).await
    }

    async fn compile_and_test(self, build: &Build, generated: File) {
        let header = file("lib/lib.h", self.header);
        // The generated header is read through a symlink.
        let link = (self.output("_virtual_includes/gen.h"), generated.1);
        let mut objects = Vec::new();
        for (name, inputs) in [("a", vec![header.clone(), link]), ("b", vec![header.clone()])] {
            let compile =
                job(&["cc", name, self.flag], &inputs, &self.output(&format!("{name}.o")));
            objects.push(build.make(&format!("//lib:{name}"), &compile).await);
        }
        let main =
            build.make("//app:main", &job(&["ld"], &objects, &self.output("app/main"))).await;
        let runfile = |name| self.output(&format!("app/test.runfiles/_main/{name}"));
        let runfiles = [(runfile("app/main"), main.1), (runfile("lib/lib.h"), header.1)];
        build.make("//app:test", &job(&["test"], &runfiles, &self.output("test.xml"))).await;
    }

    async fn build(self, node: &Node, id: &str) {
        let build = Build::new(node, id).await;
        self.compile_and_test(&build, self.generate(&build).await).await;
    }
}

/// Asserts the kind, a part of the summary, and the direct and followed misses of each cause.
fn assert_causes(node: &Node, arguments: &[&str], expected: &[(&str, &str, u64, u64)]) {
    let (status, stdout, stderr) = node.run("explain", &[arguments, &["--json"]].concat());
    assert_eq!(status, Some(i32::from(!expected.is_empty())), "{arguments:?}: {stdout}{stderr}");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let causes = report["causes"].as_array().unwrap();
    assert_eq!(causes.len(), expected.len(), "{arguments:?}: {stdout}");
    for (cause, (kind, part, direct, followed)) in causes.iter().zip(expected) {
        let found = json!([cause["kind"], cause["direct"], cause["followed"]]);
        assert_eq!(found, json!([kind, direct, followed]), "{arguments:?}: {stdout}");
        assert!(cause["summary"].as_str().unwrap().contains(part), "{part}: {stdout}");
    }
}

fn get(address: &str, path: &str) -> String {
    let output = Command::new("curl").args(["-sS", &format!("http://{address}{path}")]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

fn delete_result(node: &Node, job: &Job) {
    let action = format!("{}/{}", job.digest().hash, job.digest().size_bytes);
    let (status, _, stderr) = node.run("delete", &[&action]);
    assert_eq!(status, Some(0), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misses_are_grouped_by_their_root_cause() {
    let pages = free_address();
    let node = Node::temporary(&[CACHE_ONLY, ("METRICS__LISTEN", &pages)]);
    let header = ("input", "input lib/lib.h changed", 3, 1);
    let schema = ("input", "input external/gen+/schema changed", 1, 3);
    for (id, workspace, expected) in [
        ("first", CLEAN, &[("new", "no earlier build", 5, 0)][..]),
        ("again", CLEAN, &[]),
        ("header", Workspace { header: "h2", ..CLEAN }, &[header]),
        // The build before it differs in the header too, so the first is more similar.
        ("schema", Workspace { schema: "s2", ..CLEAN }, &[schema]),
        ("flag", Workspace { flag: "-O1", ..CLEAN }, &[("command", "from -O0 to -O1", 2, 2)]),
        (
            "opt",
            Workspace { configuration: "k8-opt", flag: "-O2", ..CLEAN },
            &[("configuration", "from k8-fastbuild to k8-opt", 5, 0)],
        ),
    ] {
        workspace.build(&node, id).await;
        assert_causes(&node, &["--build", id], expected);
    }
    let of_target = |target| ["--build", "sch", "--target", target];
    assert_causes(&node, &of_target("app:test"), &[(schema.0, schema.1, 0, 1)]);
    assert_causes(&node, &of_target("//app/..."), &[(schema.0, schema.1, 0, 2)]);
    assert_causes(&node, &of_target("@gen"), &[(schema.0, schema.1, 1, 0)]);
    let (_, text, _) = node.run("explain", &["--target", "//app:main"]);
    assert!(text.contains("missed the cache in build opt"), "{text}");
    let (_, text, _) = node.run("explain", &["--build", "header"]);
    assert!(text.contains("lib.h changed\n  3 actions missed, and 1 action followed\n"), "{text}");
    assert_eq!(node.run("explain", &["--build", "unknown"]).0, Some(2));

    Workspace { flag: "<script>", ..CLEAN }.build(&node, "page").await;
    let page = get(&pages, "/build/page/explain");
    assert!(page.contains(" to &lt;script&gt;</h2>") && !page.contains("<script>"), "{page}");
    assert!(page.contains("2 actions missed, and 2 actions followed"), "{page}");
    CLEAN.build(&node, "last").await;
    let (_, text, _) = node.run("explain", &["--target", "//app:main"]);
    assert!(text.contains("In the later build last, none missed"), "{text}");
    let view = get(&pages, "/build/schema/explain?target=//app:main&format=json");
    let view: Value = serde_json::from_str(&view).unwrap();
    assert_eq!(view["causes"][0]["origins"][0]["target"], "@@gen+//:gen", "{view}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_input_is_followed_to_a_producer_that_did_not_miss_in_this_build() {
    let node = Node::temporary(&[CACHE_ONLY]);
    CLEAN.build(&node, "first").await;
    for (schema, is_hit) in [("hit", true), ("incremental", false)] {
        let changed = Workspace { schema, ..CLEAN };
        let generated = changed.generate(&Build::new(&node, &format!("only {schema}")).await).await;
        let build = Build::new(&node, schema).await;
        if is_hit {
            changed.generate(&build).await;
        }
        changed.compile_and_test(&build, generated).await;
        assert_causes(&node, &["--build", schema], &[("input", "schema changed", 0, 3)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misses_after_a_non_reproducible_action_are_counted_for_it() {
    let node = Node::temporary(&[CACHE_ONLY]);
    CLEAN.build(&node, "first").await;
    let deleted = ("evicted", "evicted or deleted", 1, 0);
    let unstable = ("non_reproducible", "@@gen+//:gen is non-reproducible", 0, 3);
    for (id, stamp, expected) in
        [("same", "", &[deleted][..]), ("other", "2", &[unstable, deleted])]
    {
        delete_result(&node, &CLEAN.generator());
        Workspace { stamp, ..CLEAN }.build(&node, id).await;
        assert_causes(&node, &["--build", id], expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn executed_actions_count_once_and_keep_the_reason_why_they_are_not_cached() {
    require_root!();
    let pages = free_address();
    let node = Node::temporary(&[("METRICS__LISTEN", &pages)]);
    let shell = |script: &str| job(&["/bin/sh", "-c", script], &[], "out");
    let mut uncacheable = shell("echo >out");
    uncacheable.action.do_not_cache = true;
    let refused = shell("true").platform(&[("no-such-property", "x")]);
    let jobs = [shell("touch out"), shell("exit 1"), uncacheable, refused];
    for id in ["cold", "warm"] {
        let build = Build::new(&node, id).await;
        for job in &jobs {
            if !build.is_cached("//:a", job).await {
                build.execute("//:a", job).await;
            }
        }
        // Some clients call only Execute.
        build.execute("//:a", &shell("echo direct >out")).await;
    }
    let listed: Value = serde_json::from_str(&node.run("build", &["--json"]).1).unwrap();
    let counts = [1, 0].map(|build| ["hits", "misses"].map(|key| &listed["builds"][build][key]));
    assert_eq!(json!(counts), json!([[0, 5], [2, 3]]), "{listed}");
    let metrics = get(&pages, "/metrics");
    for (found, count) in [(true, 2), (false, 8)] {
        let line = format!("{{instance=\"\",asked=\"result\",found=\"{found}\"}} {count}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
    let expected = [
        ("failed", "failed before", 1, 0),
        ("uncacheable", "do_not_cache", 1, 0),
        ("refused", "no-such-property", 1, 0),
    ];
    assert_causes(&node, &["--build", "warm"], &expected);
}

/// `EXPLAIN_ACTIONS` sets the size for a measurement. Half of the actions compile a source with a
/// common header, and the others form one chain of links.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_build_has_one_cause() {
    let actions = std::env::var("EXPLAIN_ACTIONS").map_or(2_200, |text| text.parse().unwrap());
    let node = Node::temporary(&[CACHE_ONLY]);
    for header in ["before", "after"] {
        let build = &Build::new(&node, header).await;
        let output = |name: String| (CLEAN.output(&name), format!("{header} {name}"));
        let make_package = async |number: u64| {
            let (object, library) = (output(format!("{number}.o")), output(format!("{number}.a")));
            let source = format!("{number}.c");
            let inputs = [file("include/common.h", header), file(&source, "source")];
            let compile = job(&["cc", &source], &inputs, &object.0);
            build.make_with(&format!("//{number}:object"), &compile, &object.1).await;
            let previous = number.checked_sub(1).map(|previous| output(format!("{previous}.a")));
            let link =
                job(&["ld"], &previous.into_iter().chain([object]).collect::<Vec<_>>(), &library.0);
            build.make_with(&format!("//{number}:library"), &link, &library.1).await;
        };
        stream::iter(0..actions / 2).for_each_concurrent(64, make_package).await;
        let report: Value = serde_json::from_str(&node.run("build", &["--json"]).1).unwrap();
        assert_eq!(report["builds"][0]["misses"], actions, "{report}");
    }
    let memory = || {
        let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        status.lines().find(|line| line.starts_with("VmHWM")).unwrap().to_owned()
    };
    let (before, started) = (memory(), Instant::now());
    let expected = ("input", "input include/common.h changed", actions / 2, actions / 2);
    assert_causes(&node, &["--build", "after"], &[expected]);
    println!("explained {actions} misses in {:?}; {before}, then {}", started.elapsed(), memory());
}
