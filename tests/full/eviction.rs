//! Tests of eviction: a store takes more writes than it has room for, leased blobs outlive others,
//! and a full disk never needs a restart.

use bytes::Bytes;
use proto::{
    bytestream::WriteRequest,
    reapi::{
        ActionResult, BatchUpdateBlobsRequest, Digest, Directory, FileNode,
        batch_update_blobs_request,
    },
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, build_metadata, digest},
    eventually,
    ext4_mount::Ext4Mount,
    free_address,
    metrics::scrape,
    require_root, until,
};
use std::{fs, path::Path, process::Command};
use tonic::{Code, Status};

const MIB: u64 = 1 << 20;
/// A store of 32 MiB without leases.
const SMALL_STORE: [(&str, &str); 3] =
    [("STORE__BYTES_MAX", "32MiB"), ("STORE__SEGMENT_BYTES", "2MiB"), ("STORE__LEASE", "0s")];

/// The blob with this number. Four of five are stored in segments, the fifth in a file.
fn blob(number: u64) -> Bytes {
    let size = if number.is_multiple_of(5) { 150_000 } else { 5000 + number % 7 * 4000 };
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    (0..size).map(|_| next()).collect::<Vec<u8>>().into()
}

/// Uploads a blob as clients do: a small one in a batch, a large one by ByteStream.
async fn put(client: &Client, blob: &Bytes) -> Result<Digest, Status> {
    put_to_instance(client, "", blob).await
}

/// Like [`put`], under an instance that is written with a final slash.
async fn put_to_instance(client: &Client, instance: &str, blob: &Bytes) -> Result<Digest, Status> {
    let name = digest(blob);
    if blob.len() < 100_000 {
        let (digest, data) = (Some(name.clone()), blob.clone());
        let request = batch_update_blobs_request::Request { digest, data, compressor: 0 };
        let instance_name = instance.trim_end_matches('/').to_owned();
        let request = BatchUpdateBlobsRequest {
            instance_name,
            requests: vec![request],
            ..Default::default()
        };
        let response = client.cas.clone().batch_update_blobs(request).await?;
        let status = response.into_inner().responses.remove(0).status.unwrap_or_default();
        return match status.code {
            0 => Ok(name),
            code => Err(Status::new(Code::from_i32(code), status.message)),
        };
    }
    let resource_name = format!("{instance}uploads/u/blobs/{}/{}", name.hash, name.size_bytes);
    let write =
        WriteRequest { resource_name, write_offset: 0, finish_write: true, data: blob.clone() };
    client.write(vec![write]).await.map(|_| name)
}

/// Reads blobs and returns how many are present. Each has to be complete, or missing.
async fn count_present(client: &Client, blobs: &[(Digest, Bytes)]) -> usize {
    let mut found = 0;
    for (digest, blob) in blobs {
        match client.read(digest).await {
            Ok(read) => {
                assert!(read == *blob, "{digest:?}");
                found += 1;
            }
            Err(status) => {
                assert_eq!(status.code(), Code::NotFound, "{status}");
                let missing = client.find_missing(vec![digest.clone()]).await.unwrap();
                assert_eq!(missing, std::slice::from_ref(digest));
            }
        }
    }
    found
}

/// The size of all files below a directory, in whole blocks.
fn disk_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        Ok(metadata) => metadata.len().next_multiple_of(4096),
        // The file was removed meanwhile.
        Err(_) => 0,
    };
    entries.map(size).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_small_store_takes_any_number_of_writes_and_restarts() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let mut written = Vec::new();
    for round in 0..3 {
        let node = Node::start_with(&store, &SMALL_STORE);
        let client = node.client().await;
        count_present(&client, &written).await;
        for number in round * 1200..(round + 1) * 1200 {
            let blob = blob(number);
            written.push((put(&client, &blob).await.unwrap(), blob));
        }
        assert!(disk_bytes(&store) <= 33 * MIB, "{}", disk_bytes(&store));
        let there = count_present(&client, &written).await;
        assert!(there > 100 && there < written.len(), "{there} of {}", written.len());
        // The newest blob is present.
        let (last, _) = written.last().unwrap();
        assert_eq!(client.find_missing(vec![last.clone()]).await.unwrap(), []);
        if round == 1 {
            assert!(node.stop().success());
        } else {
            node.kill();
        }
    }
    let node = Node::start_with(&store, &SMALL_STORE);
    let client = node.client().await;
    assert!(count_present(&client, &written).await > 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn large_blobs_replace_small_ones() {
    let node = Node::temporary(&SMALL_STORE);
    let client = node.client().await;
    for number in (0..3000).filter(|number| number % 5 != 0) {
        put(&client, &blob(number)).await.unwrap();
    }
    for number in 0..12_u8 {
        // Larger than the space that eviction keeps free.
        let large = Bytes::from(vec![number; 6 << 20]);
        let name = digest(&large);
        let resource_name = format!("uploads/u/blobs/{}/{}", name.hash, name.size_bytes);
        let pieces = (0..6_usize).map(|piece| WriteRequest {
            resource_name: resource_name.clone(),
            write_offset: (piece << 20) as i64,
            finish_write: piece == 5,
            data: large.slice(piece << 20..(piece + 1) << 20),
        });
        client.write(pieces.collect()).await.unwrap();
        assert!(client.read(&name).await.unwrap() == large);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn leased_blobs_outlive_others() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let mut stored = Vec::new();
    {
        let node = Node::start_with(&store, &SMALL_STORE);
        let client = node.client().await;
        for number in 0..500 {
            let blob = blob(number);
            stored.push((put(&client, &blob).await.unwrap(), blob));
        }
        assert!(node.stop().success());
    }
    // Leases do not survive a restart. FindMissingBlobs gives these blobs new ones.
    let lease = [SMALL_STORE[0], SMALL_STORE[1], ("STORE__LEASE", "1h")];
    let node = Node::start_with(&store, &lease);
    let client = node.client().await;
    let (leased, others) = stored.split_at(100);
    let digests = leased.iter().map(|(digest, _)| digest.clone()).collect();
    assert_eq!(client.find_missing(digests).await.unwrap(), []);
    for number in 1000..1300 {
        put(&client, &blob(number)).await.unwrap();
    }
    assert_eq!(count_present(&client, leased).await, leased.len());
    let others_digests: Vec<Digest> = others.iter().map(|(digest, _)| digest.clone()).collect();
    assert!(!client.find_missing(others_digests).await.unwrap().is_empty());
}

/// Pages need the command to mask what the action has printed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_hit_that_has_printed_keeps_its_command() {
    let pages = free_address();
    // Files are evicted only by age. Without a lease, a compaction may also drop a young record.
    let settings = [("METRICS__LISTEN", &*pages), ("STORE__SMALL_BLOB_BYTES_MAX", "0")];
    let node = Node::temporary(&[&SMALL_STORE[..], &settings].concat());
    let client = node.client().await;
    let jobs = ["warning", ""].map(|printed| (Job::new(&["echo", printed]), printed));
    for (job, _) in &jobs {
        client.put(job.blobs()).await;
    }
    // Each scrape is itself one such request to each core.
    let mut scrapes = 0;
    let mut from_threads = || {
        scrapes += 1;
        let text = scrape(&pages);
        let counts = text.lines().filter_map(|line| line.split_once(r#"from="elsewhere"} "#));
        counts.map(|(_, count)| count.parse::<i64>().unwrap() - scrapes).sum::<i64>()
    };
    for round in 0..20 {
        let (before, from) =
            (from_threads(), build_metadata(&format!("b{round}"), "//:a", "Genrule"));
        for (job, printed) in &jobs {
            // A result is always a record.
            let mut attempts = 0..20;
            while client.get_result(&job.digest(), &from).await.is_none() {
                attempts.next().expect("a result that was just stored is a hit");
                let stdout_digest = client.put([(*printed).into()]).await.pop();
                let result = ActionResult { stdout_digest, ..Default::default() };
                client.put_result(&job.digest(), result, &Default::default()).await;
            }
        }
        until("the renewal", || from_threads() > before);
        for number in round * 100..(round + 1) * 100 {
            put(&client, &blob(number)).await.unwrap();
        }
    }
    for (job, printed) in &jobs {
        let digests = job.blobs().iter().map(|blob| digest(blob)).collect();
        let missing = client.find_missing(digests).await.unwrap();
        assert_eq!(missing.len(), if printed.is_empty() { 2 } else { 0 }, "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn actions_find_their_inputs_or_report_missing_ones() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let node = Node::start_with(&parent.path().join("store"), &SMALL_STORE);
    let client = node.client().await;
    for number in 0..30_u64 {
        let inputs = (0..20).fold(InputTree::new(), |tree, n| {
            tree.file(&format!("f{n:02}"), blob(number * 20 + n))
        });
        let job = Job::shell("cat f* > o").inputs(inputs).outputs(&["o"]);
        let size: usize = (0..20).map(|n| blob(number * 20 + n).len()).sum();
        // Without leases an input may be evicted before the action runs, and is uploaded again.
        let mut response = client.run(&job).await;
        for _ in 0..20 {
            let status = response.status.clone().unwrap_or_default();
            if status.code == 0 {
                break;
            }
            assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
            response = client.run(&job).await;
        }
        let result = response.result.unwrap();
        let output = result.output_files[0].digest.clone().unwrap();
        assert_eq!(output.size_bytes, i64::try_from(size).unwrap());
    }
    assert!(disk_bytes(&parent.path().join("store").join("cas")) <= 33 * MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn blobs_are_kept_until_the_upstream_has_them() {
    let parent = tempfile::tempdir().unwrap();
    let upstream = Node::start(&parent.path().join("below"));
    let there = Client::connect(&upstream.address()).await;
    upstream.signal("STOP");
    let url = format!("grpc://{}", upstream.address());
    let more = [("BACKING__URL", url.as_str()), ("BACKING__WRITE", "async")];
    let more = [&more[..], &[("BACKING__WRITE_BY_INSTANCE", "scratch=local-only")]].concat();
    let settings = [&SMALL_STORE[..], &more[..]].concat();
    let store = parent.path().join("store");
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    let mut backlog = Vec::new();
    for number in 0..150 {
        let blob = blob(number);
        backlog.push((put(&client, &blob).await.unwrap(), blob));
    }
    // The kill removes what the node has in memory about the backlog.
    node.kill();
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    for number in 1000..2200 {
        put_to_instance(&client, "scratch/", &blob(number)).await.unwrap();
    }
    assert_eq!(count_present(&client, &backlog).await, backlog.len());
    upstream.signal("CONT");
    let all: Vec<Digest> = backlog.iter().map(|(digest, _)| digest.clone()).collect();
    eventually("the upstream gets the backlog", async || {
        there.find_missing(all.clone()).await.unwrap().is_empty()
    })
    .await;
}

/// Uploads blobs, and returns those that were accepted. Others may only be refused for lack of
/// space.
async fn put_all(client: &Client, numbers: std::ops::Range<u64>) -> Vec<(Digest, Bytes)> {
    let mut stored = Vec::new();
    for number in numbers {
        let blob = blob(number);
        match put(client, &blob).await {
            Ok(digest) => stored.push((digest, blob)),
            Err(status) => assert_eq!(status.code(), Code::ResourceExhausted, "{status}"),
        }
    }
    stored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_store_shrinks_when_others_fill_the_disk_and_grows_again() {
    require_root!();
    let mounted = Ext4Mount::new("96M", "40000");
    let settings = [
        ("STORE__FREE_BYTES_MIN", "8MiB"),
        ("STORE__SEGMENT_BYTES", "2MiB"),
        ("STORE__LEASE", "0s"),
    ];
    let store = mounted.directory.join("store");
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    let written = put_all(&client, 0..2500).await;
    assert_eq!(written.len(), 2500);
    assert!(count_present(&client, &written).await > 200);
    // Another program fills half of the disk. The store shrinks until its reserve is free again.
    let free = || {
        let stat = Command::new("stat").args(["-f", "-c", "%a %S"]).arg(&store).output().unwrap();
        let output = String::from_utf8(stat.stdout).unwrap();
        let (blocks, size) = output.trim().split_once(' ').unwrap();
        blocks.parse::<u64>().unwrap() * size.parse::<u64>().unwrap()
    };
    let other = mounted.directory.join("other");
    for mebibytes in [4, 8, 12, 16, 20, 24, 28, 32] {
        fs::write(&other, vec![1; mebibytes << 20]).unwrap();
        until("the reserve is free again", || free() >= 8 * MIB);
    }
    let there = count_present(&client, &written).await;
    assert!(there > 0, "some blobs are still present");
    assert_eq!(put_all(&client, 3000..3100).await.len(), 100);
    fs::remove_file(&other).unwrap();
    // If the disk is filled at once, the store refuses writes but still serves reads.
    let other_file = fs::File::create(&other).unwrap();
    let mut position = 0;
    while std::os::unix::fs::FileExt::write_all_at(&other_file, &[1; 65_536], position).is_ok() {
        position += 65_536;
    }
    put_all(&client, 4000..4020).await;
    count_present(&client, &written).await;
    drop(other_file);
    fs::remove_file(&other).unwrap();
    until("the reserve is free again", || free() >= 8 * MIB);
    assert_eq!(put_all(&client, 5000..5100).await.len(), 100);
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_file_system_without_free_inodes_needs_no_restart() {
    require_root!();
    let mounted = Ext4Mount::new("160M", "1800");
    let settings = [("STORE__LEASE", "0s"), ("STORE__SMALL_BLOB_BYTES_MAX", "1KiB")];
    let node = Node::start_with(&mounted.directory.join("store"), &settings);
    let client = node.client().await;
    let mut stored = Vec::new();
    for number in 0..3000_u64 {
        let blob = Bytes::from(format!("{number:06}").repeat(400));
        match put(&client, &blob).await {
            Ok(digest) => stored.push((digest, blob)),
            Err(status) => assert_eq!(status.code(), Code::ResourceExhausted, "{status}"),
        }
    }
    assert!(stored.len() > 2500, "{}", stored.len());
    let there = count_present(&client, &stored).await;
    assert!(there > 100 && there < 1800, "{there}");
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_blob_may_be_more_inputs_than_a_file_has_links() {
    const DIRECTORIES: usize = 40;
    const FILES: usize = 5000;
    require_root!();
    // Each input takes an inode, as in a plain directory.
    let mounted = Ext4Mount::new("2G", "300000");
    let node = Node::start_with(&mounted.directory.join("store"), &[]);
    let client = node.client().await;
    // The file system has no space for copies of this blob.
    let shared = blob(0);
    let digest = client.put([shared.clone()]).await.remove(0);
    let mut inputs = InputTree::new();
    for number in 0..DIRECTORIES {
        let file_node = |file| FileNode {
            name: format!("{number}-{file}"),
            digest: Some(digest.clone()),
            ..Default::default()
        };
        let files = (0..FILES).map(file_node).collect();
        let directory = Directory { files, ..Default::default() };
        client.put_message(&directory).await;
        inputs = inputs.directory(&number.to_string(), InputTree { directory, blobs: Vec::new() });
    }
    inputs.blobs.clear();
    let job =
        Job::shell("find . -mindepth 2 -printf '%n %s\n' | uniq -c > o; sha256sum < 7/7-7 >> o");
    let result = client.expect_success(&job.inputs(inputs).outputs(&["o"])).await;
    let output = client.read(result.output_files[0].digest.as_ref().unwrap()).await.unwrap();
    let output = String::from_utf8(output.to_vec()).unwrap();
    let expected = format!("{} 1 {}\n{}  -", DIRECTORIES * FILES, shared.len(), digest.hash);
    assert_eq!(output.trim(), expected);
    assert!(client.read(&digest).await.unwrap() == shared);
    assert!(node.stop().success());
}
