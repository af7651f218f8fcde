//! Tests of blobs, results and directories that only the upstream has: the node reads and stores
//! them.

use crate::upstream::node::{
    TestNode, get_result, read, read_batch, read_name, result_of, update_in_time, write_large,
};
use bytes::Bytes;
use proto::reapi::{GetTreeRequest, OutputDirectory, Tree};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    eventually,
    fake_cache::FakeCache,
    proxy::{Direction, FaultProxy},
    random_bytes, require_root,
};
use tonic::Code;

/// Uploads a directory with everything below it.
async fn put_tree(client: &Client, tree: &InputTree) {
    client.put([tree.encoded()]).await;
    client.put(tree.blobs.iter().cloned()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstream_blobs_are_read_and_stored_locally() {
    let mut upstream = TestNode::start().await;
    let sizes = [1, 900, 70_000, 1 << 20, (1 << 20) + 1, 5 << 20, 64 << 20];
    let mut blobs = Vec::new();
    for size in sizes {
        let blob = random_bytes(&format!("read {size}"), size);
        write_large(&upstream, &blob).await.unwrap();
        blobs.push((digest(&blob), blob));
    }
    let node = TestNode::with_upstream(upstream.address(), &[]).await;
    // First ranges of one blob, then all blobs completely.
    let (large, bytes) = &blobs[5];
    for (start, limit) in [(0, 10), (1_000_000, 2_000_000), (5 << 20, 0), ((5 << 20) - 1, 1)] {
        let part = node.read_range(&read_name(large), start, limit).await.unwrap();
        let start = usize::try_from(start).unwrap();
        let end = (start + usize::try_from(limit).unwrap()).min(bytes.len());
        assert_eq!(part, bytes.slice(start..end.max(start)), "{start} {limit}");
    }
    let small: Vec<_> = blobs[..3].iter().map(|(digest, _)| digest.clone()).collect();
    for (read, (_, blob)) in read_batch(&node, &small).await.into_iter().zip(&blobs) {
        assert_eq!(read.unwrap(), *blob);
    }
    for (digest, blob) in &blobs {
        assert!(read(&node, digest).await.unwrap() == *blob, "{}", blob.len());
    }
    let absent = digest(b"nobody has it");
    assert_eq!(read(&node, &absent).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(read_batch(&node, std::slice::from_ref(&absent)).await, [Err(Code::NotFound)]);
    upstream.kill();
    for (digest, blob) in &blobs {
        assert!(read(&node, digest).await.unwrap() == *blob, "{}", blob.len());
    }
    let missing = node.find_missing(small.iter().cloned().chain([absent.clone()]).collect()).await;
    assert_eq!(missing.unwrap(), std::slice::from_ref(&absent));
    // The node remembers that this blob is absent. About another one it knows nothing.
    let unknown = digest(b"nobody can say who has it");
    assert_eq!(read(&node, &unknown).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blobs_are_compressed_between_nodes_if_configured() {
    let upstream = TestNode::start().await;
    let proxy = FaultProxy::start(upstream.address().parse().unwrap());
    // A hedged read would be counted twice.
    let all = [("BACKING__HEDGE", "false"), ("BACKING__COMPRESSION", "true")];
    for (settings, compressed) in [(&all[..1], false), (&all[..], true)] {
        let compressible = |seed: String| -> Bytes {
            random_bytes(&seed, 3 << 20).iter().map(|byte| b'a' + byte % 16).collect()
        };
        let written = compressible(format!("written {compressed}"));
        let wanted = compressible(format!("wanted {compressed}"));
        write_large(&upstream, &wanted).await.unwrap();
        let node = TestNode::with_upstream(proxy.address(), settings).await;
        for (direction, blob) in [(Direction::ToTarget, &written), (Direction::ToClient, &wanted)] {
            let before = proxy.passed_bytes(direction);
            if direction == Direction::ToTarget {
                write_large(&node, blob).await.unwrap();
            }
            assert!(read(&node, &digest(blob)).await.unwrap() == *blob);
            assert!(read(&upstream, &digest(blob)).await.unwrap() == *blob);
            let smaller = proxy.passed_bytes(direction) - before < blob.len() as u64 * 3 / 4;
            assert_eq!(smaller, compressed, "{direction:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_blobs_absent_here_and_upstream_are_missing() {
    let upstream = FakeCache::start();
    let node =
        TestNode::with_upstream(upstream.address(), &[("BACKING__WRITE", "local-only")]).await;
    let upstream_blob = upstream.put("only upstream");
    let here = node.put([bytes::Bytes::from_static(b"here")]).await.remove(0);
    let nowhere = digest(b"nowhere");
    let missing = node
        .find_missing(vec![upstream_blob.clone(), here.clone(), nowhere.clone()])
        .await
        .unwrap();
    assert_eq!(missing, [nowhere]);
    assert!(!upstream.blobs().contains_key(&here.hash));
    assert_eq!(
        upstream.call_count("Read") + upstream.call_count("BatchReadBlobs"),
        0,
        "FindMissingBlobs fetches no blob"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_tree_reads_directories_from_the_upstream() {
    let upstream = TestNode::start().await;
    let leaf = InputTree::new().file("leaf", "leaf");
    let tree =
        InputTree::new().file("a", "a").directory("deep", InputTree::new().directory("er", leaf));
    put_tree(&upstream, &tree).await;
    let node = TestNode::with_upstream(upstream.address(), &[]).await;
    let request = GetTreeRequest { root_digest: Some(tree.digest()), ..Default::default() };
    let mut pages = node.cas.clone().get_tree(request).await.unwrap().into_inner();
    let mut directories = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        directories.extend(page.directories);
    }
    assert_eq!(directories.len(), 3);
    assert_eq!(directories[0], tree.directory);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_result_is_a_hit_only_if_all_its_blobs_are_present() {
    let upstream = FakeCache::start();
    let node =
        TestNode::with_upstream(upstream.address(), &[("BACKING__ABSENT_KEPT", "1ms")]).await;
    let (file, in_tree) = (upstream.put("an output"), digest(b"a file in a tree"));
    let root = InputTree::new().file("f", "a file in a tree").directory;
    let tree = Tree { root: Some(root), ..Default::default() };
    let tree = upstream.put(prost::Message::encode_to_vec(&tree));
    let mut result = result_of(&file);
    result.output_directories.push(OutputDirectory {
        path: "t".into(),
        tree_digest: Some(tree.clone()),
        ..Default::default()
    });
    let action = digest(b"an action");
    upstream.put_result(&action, result.clone());
    let absent = get_result(&node, "", &action).await.unwrap_err();
    assert_eq!(absent.code(), Code::NotFound, "a file in the tree is missing");
    assert_eq!(upstream.put("a file in a tree"), in_tree);
    eventually("the result is a hit", async || get_result(&node, "", &action).await.is_ok()).await;
    assert_eq!(get_result(&node, "", &action).await.unwrap(), result);
    for digest in [&file, &in_tree, &tree] {
        read(&node, digest).await.unwrap();
    }
    // All blobs are local by now, so the result is a hit without the upstream.
    drop(upstream);
    assert_eq!(get_result(&node, "", &action).await.unwrap(), result);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_reported_as_present_can_be_read_although_it_was_absent() {
    let upstream = FakeCache::start();
    // A hedged read would be counted too.
    let settings = [("BACKING__ABSENT_KEPT", "1m"), ("BACKING__HEDGE", "false")];
    let node = TestNode::with_upstream(upstream.address(), &settings).await;
    let (small, large) = (random_bytes("asked for", 3000), random_bytes("named", 3 << 20));
    let action = digest(b"absent before");
    for blob in [&small, &large] {
        assert_eq!(read(&node, &digest(blob)).await.unwrap_err().code(), Code::NotFound);
    }
    let calls = upstream.call_count("Read");
    assert_eq!(read(&node, &digest(&large)).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(upstream.call_count("Read"), calls, "the node remembers that the blob is absent");
    // Another node writes the blobs.
    upstream.put(small.clone());
    upstream.put_result(&action, result_of(&upstream.put(large.clone())));
    assert!(node.find_missing(vec![digest(&small)]).await.unwrap().is_empty());
    assert_eq!(read(&node, &digest(&small)).await.unwrap(), small);
    assert!(get_result(&node, "", &action).await.is_ok());
    assert!(read(&node, &digest(&large)).await.unwrap() == large);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_do_not_see_each_others_upstream_results() {
    let upstream = TestNode::start().await;
    let settings = [("BACKING__INSTANCE", "team")];
    let node = TestNode::with_upstream(upstream.address(), &settings).await;
    let other = TestNode::with_upstream(upstream.address(), &settings).await;
    let plain = TestNode::with_upstream(upstream.address(), &[]).await;
    let output = node.put([random_bytes("instances", 100)]).await.remove(0);
    let action = digest(b"of one instance");
    update_in_time(&node, "one", &action, result_of(&output)).await.unwrap();
    assert!(get_result(&other, "one", &action).await.is_ok());
    assert!(get_result(&upstream, "team/one", &action).await.is_ok());
    for (client, instance) in
        [(&other, ""), (&other, "two"), (&node, "two"), (&plain, "one"), (&upstream, "one")]
    {
        let response = get_result(client, instance, &action).await;
        assert_eq!(response.unwrap_err().code(), Code::NotFound, "{instance}");
    }
    assert!(get_result(&plain, "team/one", &action).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_executor_reads_inputs_from_the_upstream_and_writes_results_to_it() {
    require_root!();
    let upstream = TestNode::start().await;
    let node = TestNode::with_upstream(upstream.address(), &[]).await;
    let input = random_bytes("input", 3 << 20);
    let tree =
        InputTree::new().directory("in", InputTree::new().file("small", "x").file("large", input));
    let script = "cat in/small in/large > out; head -c 2000000 in/large; echo done >&2";
    let job = Job::shell(script).inputs(tree).outputs(&["out"]);
    for blob in job.blobs() {
        write_large(&upstream, &blob).await.unwrap();
    }
    let response = node.execute(job.request()).await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0, "{}", response.message);
    let result = response.result.unwrap();
    assert_eq!(result.exit_code, 0);
    let stored = get_result(&upstream, "", &job.digest()).await.unwrap();
    assert_eq!(stored.output_files, result.output_files);
    let output = result.output_files[0].digest.clone().unwrap();
    assert_eq!(read(&upstream, &output).await.unwrap().len(), (3 << 20) + 1);
    let other = TestNode::with_upstream(upstream.address(), &[]).await;
    let response = other.execute(job.request()).await.unwrap();
    assert!(response.cached_result, "another executor finds the result");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inputs_that_a_full_store_cannot_hold_are_not_reported_as_missing() {
    require_root!();
    let upstream = FakeCache::start();
    // No disk has so much free space, so the store accepts nothing.
    let node =
        TestNode::with_upstream(upstream.address(), &[("STORE__FREE_BYTES_MIN", "1000TiB")]).await;
    for size in [1000, 3 << 20] {
        let inputs =
            InputTree::new().file("in", random_bytes(&format!("kept nowhere {size}"), size));
        let job = Job::shell("cat in").inputs(inputs);
        for blob in job.blobs() {
            upstream.put(blob);
        }
        let status = node.execute_status(job.request()).await;
        let code = Code::from(status.code);
        assert_eq!(code, Code::ResourceExhausted, "{size}: {}", status.message);
        // A client may read them all the same.
        for blob in job.blobs() {
            assert!(read(&node, &digest(&blob)).await.unwrap() == blob, "{size}");
        }
    }
}
