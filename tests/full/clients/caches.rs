//! moon, ccache, sccache, BuildStream and buildbox-casd with a node as their cache.

use crate::clients::Fixture;
use ringforge_tests::{client::digest, free_port, random_bytes, until};
use std::fs;

#[test]
fn moon_gets_outputs_from_the_node_after_its_own_cache_is_removed() {
    // As in the docs, without and with the compression that they recommend for a remote node.
    for (more_settings, largest_share) in [("", 1.1), ("  cache: {compression: zstd}\n", 0.7)] {
        let fixture = Fixture::new();
        let remote = fixture.snippet("reference/clients.md", "moon", "yaml");
        fixture.write(".moon/workspace.yml", &format!("projects: [app]\n{remote}{more_settings}"));
        let text: String = (0..50_000).map(|line| format!("{line}\n")).collect();
        fixture.write("app/in.txt", &text);
        let task = "command: cp in.txt out.txt, inputs: [in.txt], outputs: [out.txt]";
        fixture.write("app/moon.yml", &format!("tasks: {{build: {{{task}}}}}\n"));
        let author = "git -c user.name=test -c user.email=test@localhost";
        let commit = format!("git init -q; git add .; {author} commit -qm first");
        fixture.run(("moon", "moon"), &commit);
        let build = "moon run app:build; cmp app/in.txt app/out.txt; rm -r app/out.txt .moon/cache";
        let output = fixture.run(("moon", "moon"), build);
        assert!(!output.contains("cached"), "{output}");
        let output = fixture.run(("moon", "moon"), build);
        assert!(output.contains("cached from remote"), "{output}");
        for direction in ["received", "sent"] {
            let share =
                fixture.metric(&format!("ringforge_{direction}_bytes_total")) / text.len() as f64;
            assert!((0.1..largest_share).contains(&share), "{direction}: {share}");
        }
    }
}

#[test]
fn moon_uses_http_with_results_in_json() {
    let fixture = Fixture::new();
    let remote = fixture.snippet("reference/clients.md", "moon", "yml");
    fixture.write(".moon/workspace.yml", &format!("projects: [app]\n{remote}"));
    fixture.write("app/in.txt", "in\n");
    let task = "command: cp in.txt out.txt, inputs: [in.txt], outputs: [out.txt]";
    fixture.write("app/moon.yml", &format!("tasks: {{build: {{{task}}}}}\n"));
    let author = "git -c user.name=test -c user.email=test@localhost";
    fixture.run(("moon", "moon"), &format!("git init -q; git add .; {author} commit -qm first"));
    let build = "moon run app:build; cmp app/in.txt app/out.txt; rm -r app/out.txt .moon/cache";
    let output = fixture.run(("moon", "moon"), build);
    assert!(!output.contains("cached"), "{output}");
    let output = fixture.run(("moon", "moon"), build);
    assert!(output.contains("cached from remote"), "{output}");
}

#[test]
fn ccache_gets_objects_from_the_node_and_counts_its_errors() {
    let fixture = Fixture::new();
    // ccache gives up a connection after 100 ms, which a busy machine may need.
    let patient = "/raw/ccache\\|connect-timeout=60000\\|operation-timeout=60000";
    let compile =
        fixture.snippet("reference/clients.md", "ccache", "sh").replace("/raw/ccache", patient);
    fixture.write("hello.c", "int hello(void) { return 1; }\n");
    let run = |directory: &str, compile: &str| {
        let settings = format!("export CCACHE_DIR=$PWD/{directory} CCACHE_LOGFILE=$PWD/log\n");
        let script =
            format!("{settings}{compile}ccache --print-stats; ccache -sv; cat log; rm log");
        fixture.run(("ccache", "nginx"), &script)
    };
    for (directory, hits) in [("first", 0), ("second", 1)] {
        let output = run(directory, &compile);
        assert!(output.contains(&format!("\nremote_storage_hit\t{hits}\n")), "{output}");
        assert!(output.contains("\nremote_storage_error\t0\n"), "{output}");
    }
    // The object is made all the same, and the user finds the reason.
    let output = run("third", &compile.replace("/raw/ccache", "/ccache"));
    assert!(output.contains("\nremote_storage_error\t1\n"), "{output}");
    assert!(output.contains("status code: 404"), "{output}");
    assert!(fixture.path("hello.o").exists());
}

#[test]
fn sccache_gets_objects_from_the_node_and_shows_its_refusal() {
    let run = |fixture: &Fixture, directory: &str, more: &str| {
        let compile = fixture.snippet("reference/clients.md", "sccache", "sh");
        fixture.write("hello.c", "int hello(void) { return 1; }\n");
        let port = free_port();
        let settings = format!("export SCCACHE_DIR=$PWD/{directory} SCCACHE_SERVER_PORT={port}\n");
        let stop = "trap 'sccache --stop-server >/dev/null 2>&1 || true' EXIT\n";
        let script = format!("{settings}{stop}{}{more}", compile.replace("hello.c", "hello.c ||:"));
        fixture.run(("recc", "sccache"), &script)
    };
    let fixture = Fixture::new();
    for (directory, hits) in [("first", "0"), ("second", "1")] {
        let output = run(&fixture, directory, "sccache --show-stats\n");
        let line = output.lines().find(|line| line.starts_with("Cache hits  ")).unwrap();
        assert_eq!(line.split_whitespace().last(), Some(hits), "{output}");
        assert!(fixture.path("hello.o").exists());
    }
    let files = tempfile::tempdir().unwrap();
    let tokens = files.path().join("tokens");
    fs::write(&tokens, format!("ci {}\n", digest(b"a token of nobody here").hash)).unwrap();
    let fixture = Fixture::with_settings(&[("AUTH__TOKENS", tokens.to_str().unwrap())]);
    let output = run(&fixture, "third", "");
    assert!(output.contains("read in the empty instance is not allowed without"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn buildstream_gets_its_artifacts_from_the_node() {
    let fixture = Fixture::new();
    let cache = fixture.snippet("clients.md", "BuildStream", "yaml");
    fixture.write("buildstream.conf", &cache);
    fixture.write("project.conf", "{name: hello, min-version: '2.0', element-path: elements}\n");
    let element = "{kind: import, sources: [{kind: local, path: files}]}\n";
    fixture.write("elements/hello.bst", element);
    let text = format!("hello, {}\n", fixture.node.port());
    fixture.write("files/hello.txt", &text);
    let build = "bst --config buildstream.conf build hello.bst\n\
                 bst --config buildstream.conf artifact checkout hello.bst --directory out";
    fixture.run(("buildstream", "bst"), build);
    assert_eq!(fs::read_to_string(fixture.path("out/hello.txt")).unwrap(), text);
    let client = fixture.node.client().await;
    assert_eq!(client.find_missing(vec![digest(text.as_bytes())]).await.unwrap(), []);
    // As on another machine.
    let pull = "rm -r ~/.cache/buildstream out\n\
                bst --config buildstream.conf artifact pull hello.bst\n\
                bst --config buildstream.conf artifact checkout hello.bst --directory out";
    fixture.run(("buildstream", "bst"), pull);
    assert_eq!(fs::read_to_string(fixture.path("out/hello.txt")).unwrap(), text);
}

/// Has buildbox-casd store a file (`send PATH`) or fetch a blob (`get HASH SIZE`), as the tools do
/// that stand on it.
const ASK_CASD: &str = r"
import sys, grpc
from buildstream._protos.build.buildgrid import local_cas_pb2 as messages, local_cas_pb2_grpc
from buildstream._protos.build.bazel.remote.execution.v2.remote_execution_pb2 import Digest
port, what, *names = sys.argv[1:]
channel = grpc.insecure_channel('127.0.0.1:' + port)
casd = local_cas_pb2_grpc.LocalContentAddressableStorageStub(channel)
if what == 'send':
    request = messages.CaptureFilesRequest(instance_name='main', path=names)
    response = casd.CaptureFiles(request, wait_for_ready=True)
else:
    blob = Digest(hash=names[0], size_bytes=int(names[1]))
    request = messages.FetchMissingBlobsRequest(instance_name='main', blob_digests=[blob])
    response = casd.FetchMissingBlobs(request, wait_for_ready=True)
assert all(one.status.code == 0 for one in response.responses), response
";

#[test]
fn buildbox_casd_sends_and_fetches_only_the_chunks_that_changed() {
    let fixture = Fixture::new();
    let first = random_bytes("a file in chunks", 12 << 20);
    let second = [&first[..5 << 20], b"a few new bytes", &first[5 << 20..]].concat();
    fs::write(fixture.path("first"), &first).unwrap();
    fs::write(fixture.path("second"), &second).unwrap();
    fixture.write("ask.py", ASK_CASD);
    let start = fixture.snippet("reference/clients.md", "buildbox-casd", "sh");
    // On one machine, then on another.
    let run = |machine: &str, question: &str| {
        let port = free_port().to_string();
        let start = start.replace("50011", &port).replace("~/.cache/casd", machine);
        let script = format!(
            "mkdir -p {machine}\n{} &\ntrap 'kill $!; wait' EXIT\npython ask.py {port} {question}",
            start.trim_end()
        );
        fixture.run(("buildstream", "buildbox-casd"), &script);
    };
    let [mut sent, mut received] = [0.0; 2];
    for (file, bytes) in [("first", &first[..]), ("second", &second)] {
        run("one", &format!("send $PWD/{file}"));
        let blob = digest(bytes);
        run("another", &format!("get {} {}", blob.hash, blob.size_bytes));
        let (directory, name) = blob.hash.split_at(2);
        let copy = fixture.path("another/cas/objects").join(directory).join(name);
        assert!(fs::read(copy).unwrap() == bytes);
        for (series, total) in [("received", &mut received), ("sent", &mut sent)] {
            let series = format!("ringforge_{series}_bytes_total");
            // A node counts a little after it has answered.
            until("the whole file counts", || fixture.metric(&series) >= f64::from(12 << 20));
            let before = std::mem::replace(total, fixture.metric(&series));
            let moved = *total - before;
            let new_bytes = if file == "first" { 12 << 20 } else { 4 << 20 };
            assert!(moved < f64::from(new_bytes) + 100_000.0, "{file}: {series} {moved}");
        }
    }
    for method in ["SpliceBlob", "SplitBlob"] {
        let service = "build.bazel.remote.execution.v2.ContentAddressableStorage";
        let series = format!(
            "ringforge_requests_total{{service=\"{service}\",method=\"{method}\",code=\"OK\"}}"
        );
        assert!(fixture.metric(&series) >= 2.0, "{method}");
    }
}
