//! Tests of GetTree: all directories below a root, in pages.

use prost::Message;
use proto::{
    bytestream::WriteRequest,
    reapi::{Digest, Directory, GetTreeRequest},
};
use ringforge_tests::{
    action::InputTree,
    client::{Client, assert_refused, digest},
    connected_node::own_node,
};
use tonic::{Code, Status};

/// Calls GetTree, and returns each page with the token of the next one.
async fn get_pages(
    client: &Client,
    root: Digest,
    page_size: i32,
    page_token: &str,
) -> Result<Vec<(Vec<Directory>, String)>, Status> {
    let page_token = page_token.to_owned();
    let request =
        GetTreeRequest { root_digest: Some(root), page_size, page_token, ..Default::default() };
    let mut stream = client.cas.clone().get_tree(request).await?.into_inner();
    let mut pages = Vec::new();
    while let Some(page) = stream.message().await? {
        pages.push((page.directories, page.next_page_token));
    }
    Ok(pages)
}

async fn get_tree(client: &Client, root: Digest) -> Result<Vec<Directory>, Status> {
    let pages = get_pages(client, root, 0, "").await?;
    Ok(pages.into_iter().flat_map(|(directories, _)| directories).collect())
}

fn leaf(name: &str) -> InputTree {
    InputTree::new().file(name, name.to_owned())
}

/// A root with `count` directories, each of which has another one.
fn wide(prefix: &str, count: usize) -> InputTree {
    (0..count).fold(InputTree::new(), |root, n| {
        let name = format!("{prefix}{n:03}");
        root.directory(&name, InputTree::new().directory("below", leaf(&name)))
    })
}

async fn upload(client: &Client, tree: &InputTree) -> Digest {
    client.put(tree.blobs.iter().cloned().chain([tree.encoded()])).await;
    tree.digest()
}

#[tokio::test]
async fn a_tree_starts_with_its_root_and_has_every_directory() {
    let node = own_node(&[]).await;
    let tree = wide("whole", 5);
    let root = upload(&node, &tree).await;
    let directories = get_tree(&node, root).await.unwrap();
    assert_eq!(directories.len(), 11);
    assert_eq!(directories[0], tree.directory);
    for child in &directories {
        for named in &child.directories {
            let found = directories
                .iter()
                .any(|one| digest(&one.encode_to_vec()) == *named.digest.as_ref().unwrap());
            assert!(found, "{named:?}");
        }
    }
}

#[tokio::test]
async fn pages_respect_their_size_and_continue_from_their_tokens() {
    let node = own_node(&[]).await;
    let root = upload(&node, &wide("paged", 8)).await;
    let all = get_tree(&node, root.clone()).await.unwrap();
    for size in [1, 2, 5, 16, 17, 1_000_000] {
        let first = get_pages(&node, root.clone(), size, "").await.unwrap();
        let joined: Vec<_> = first.iter().flat_map(|(page, _)| page.clone()).collect();
        let size = usize::try_from(size).unwrap();
        assert!(first.iter().all(|(page, _)| page.len() <= size), "{size}");
        // The response may end early with a token for the rest.
        let mut received = joined;
        let mut token = first.last().unwrap().1.clone();
        while !token.is_empty() {
            let next = get_pages(&node, root.clone(), 5, &token).await.unwrap();
            received.extend(next.iter().flat_map(|(page, _)| page.clone()));
            token.clone_from(&next.last().unwrap().1);
        }
        assert_eq!(received, all, "pages of {size}");
        let mut passed = 0;
        for (page, token) in first.iter().take(4) {
            passed += page.len();
            if token.is_empty() {
                assert_eq!(passed, all.len());
                continue;
            }
            let rest = get_pages(&node, root.clone(), 3, token).await.unwrap();
            let rest: Vec<_> = rest.into_iter().flat_map(|(page, _)| page).collect();
            assert_eq!(rest, all[passed..], "after {passed}");
        }
    }
}

#[tokio::test]
async fn missing_directories_are_left_out() {
    let node = own_node(&[]).await;
    let (absent, present) = (leaf("absent child"), leaf("present child"));
    let root = InputTree::new().directory("a", absent.clone()).directory("b", present.clone());
    node.put([root.encoded(), present.encoded()]).await;
    let directories = get_tree(&node, root.digest()).await.unwrap();
    assert_eq!(directories, [root.directory, present.directory]);
    assert_eq!(node.find_missing(vec![absent.digest()]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_missing_root_is_not_found() {
    let node = own_node(&[]).await;
    let absent = get_tree(&node, digest(b"an absent root")).await;
    assert_refused(absent, Code::NotFound, "an absent root");
}

#[tokio::test]
async fn the_empty_blob_is_an_empty_directory() {
    let node = own_node(&[]).await;
    assert_eq!(get_tree(&node, digest(b"")).await.unwrap(), [Directory::default()]);
    let root = InputTree::new().directory("empty", InputTree::new());
    let directories = get_tree(&node, upload(&node, &root).await).await.unwrap();
    assert_eq!(directories, [root.directory, Directory::default()]);
}

#[tokio::test]
async fn blobs_that_are_no_directory_are_refused() {
    let node = own_node(&[]).await;
    let text = bytes::Bytes::from_static(b"\xff\xff this is no Directory");
    let stored = node.put([text]).await.remove(0);
    assert_refused(get_tree(&node, stored.clone()).await, Code::InvalidArgument, "a root");
    let mut root = InputTree::new().directory("bad", InputTree::new());
    root.directory.directories[0].digest = Some(stored);
    let root = upload(&node, &root).await;
    assert_refused(get_tree(&node, root).await, Code::InvalidArgument, "a child");
}

#[tokio::test]
async fn a_child_with_a_malformed_digest_is_refused() {
    let node = own_node(&[]).await;
    for hash in ["", "../../etc/passwd", "zz"] {
        let mut root = InputTree::new().directory(&format!("child {hash:?}"), InputTree::new());
        root.directory.directories[0].digest =
            Some(Digest { hash: hash.to_owned(), size_bytes: 3 });
        node.put([root.encoded()]).await;
        assert_refused(get_tree(&node, root.digest()).await, Code::InvalidArgument, hash);
    }
}

#[tokio::test]
async fn a_tree_whose_sizes_overflow_is_refused() {
    let node = own_node(&[]).await;
    let mut root = ["a", "b", "c"].iter().fold(InputTree::new(), |root, name| {
        root.directory(name, leaf(&format!("endless {name}")))
    });
    for child in &mut root.directory.directories {
        // The sum of the sizes overflows 64 bits.
        child.digest.as_mut().unwrap().size_bytes = i64::MAX;
    }
    node.put([root.encoded()]).await;
    assert_refused(get_tree(&node, root.digest()).await, Code::InvalidArgument, "its size");
}

#[tokio::test]
async fn a_directory_with_too_many_entries_is_refused() {
    let node = own_node(&[]).await;
    // Files without a name take two bytes each. The second message is larger than the node reads.
    let nodes = b"\x0a\x00".repeat(1_100_000);
    let long = b"\x0a\x04\x0a\x02ab".repeat(1_500_000);
    for bytes in [nodes, long] {
        let root = digest(&bytes);
        let resource_name = format!("uploads/u/blobs/{}/{}", root.hash, root.size_bytes);
        let messages = bytes.chunks(1 << 20).enumerate().map(|(n, data)| WriteRequest {
            resource_name: resource_name.clone(),
            write_offset: i64::try_from(n << 20).unwrap(),
            finish_write: (n << 20) + data.len() == bytes.len(),
            data: data.to_vec().into(),
        });
        node.write(messages.collect()).await.unwrap();
        let refused = get_tree(&node, root).await.unwrap_err();
        let clear = matches!(refused.code(), Code::InvalidArgument | Code::ResourceExhausted);
        assert!(clear, "{refused:?}");
    }
}

#[tokio::test]
async fn a_directory_with_very_many_paths_is_returned_once() {
    let node = own_node(&[]).await;
    let mut tree = leaf("bomb");
    for _ in 0..60 {
        // Each directory has the same one twice, which makes 2^60 paths.
        let once = InputTree { directory: tree.directory.clone(), blobs: Vec::new() };
        tree = InputTree::new().directory("a", once).directory("b", tree);
    }
    let root = upload(&node, &tree).await;
    let directories = get_tree(&node, root).await.unwrap();
    assert_eq!(directories.len(), 61);
}

#[tokio::test]
async fn pages_of_large_directories_fit_a_message_of_4_mib() {
    let node = own_node(&[]).await;
    let large = |n: usize| {
        let entries = (0..2000).map(|e| format!("{n:02} {e:04} {}", "x".repeat(200)));
        entries.fold(InputTree::new(), |tree, name| tree.symlink(&name, "target"))
    };
    let mut root = InputTree::new();
    for n in 0..20 {
        let tree = large(n);
        node.put([tree.encoded()]).await;
        root = root.directory(&format!("d{n:02}"), InputTree { blobs: Vec::new(), ..tree });
    }
    node.put([root.encoded()]).await;
    let request = GetTreeRequest { root_digest: Some(root.digest()), ..Default::default() };
    let mut client = node.cas.clone().max_decoding_message_size(4 << 20);
    let mut stream = client.get_tree(request).await.unwrap().into_inner();
    let mut directories = 0;
    while let Some(page) = stream.message().await.unwrap() {
        directories += page.directories.len();
    }
    assert_eq!(directories, 21);
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let node = own_node(&[]).await;
    let root = upload(&node, &wide("malformed", 2)).await;
    for (size, token) in [(-1, ""), (0, "nonsense"), (0, "-1"), (0, "999999"), (1, "1e3")] {
        let response = get_pages(&node, root.clone(), size, token).await;
        assert_refused(response, Code::InvalidArgument, &format!("{size} {token:?}"));
    }
    let without_root = node.cas.clone().get_tree(GetTreeRequest::default()).await;
    assert_eq!(without_root.unwrap_err().code(), Code::InvalidArgument);
}
