//! Single cases in a simulated cluster.

use super::{
    ACTIONS, Cluster, NO_FAULTS, NODES, Node, action,
    network::{Network, NetworkFaults},
};
use crate::{
    fan_out::{self, Peers, Route},
    placement::tests::{members, small_placement},
    renewal::RENEWAL_INTERVAL,
    sender::Sender,
    writer::{Copies, Item, Key, Writer},
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    random::SeededRandom,
    settings::cluster::CopyMode,
    tier::{TierError, results::result_key},
};
use bytes::Bytes;
use cache::{
    Cache, FillProgress, MemoryDisk, RedirectedUpload, UploadChunk, UploadPieces,
    cluster::{Replicas, WaitFor},
};
use futures_util::TryStreamExt;
use proto::reapi::ActionResult;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

#[tokio::test(start_paused = true)]
async fn what_is_in_use_comes_back_to_replicas_that_have_evicted_it() {
    let mut cluster = three_nodes(CopyMode::Async).await;
    for _ in 0..20 {
        cluster.put_blob().await;
        cluster.put_result().await;
    }
    cluster.settle().await;
    let placement = cluster.placement();
    let blobs = cluster.model.blobs().map(|(digest, _)| *digest.hash());
    let results = (0..ACTIONS).map(|number| result_key("", action(number)));
    for hash in blobs.chain(results) {
        let replica = placement.replicas(placement.partition_of(&hash)).next().unwrap();
        cluster.nodes[&**replica].disk.lock().evict(&hash);
    }
    tokio::time::sleep(2 * RENEWAL_INTERVAL).await;
    cluster.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_blob_whose_reads_were_lost_does_not_count_as_corrupt() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    let digest = cluster.put_blob_at("a").await.unwrap();
    cluster.settle().await;
    let placement = cluster.placement();
    let is_replica = |name: &&str| {
        placement.replicas(placement.partition_of(digest.hash())).any(|at| **at == **name)
    };
    let reader = &cluster.nodes[NODES.into_iter().find(|name| !is_replica(name)).unwrap()];
    reader.disk.lock().evict(digest.hash());
    for _ in 0..2 {
        cluster.network.set_faults(NetworkFaults { lost: 1000, ..NO_FAULTS });
        reader.blobs.read(digest, u64::MAX).await.unwrap_err();
        cluster.network.set_faults(NO_FAULTS);
        assert_eq!(reader.blobs.find_missing(vec![digest]).await.unwrap(), []);
    }
    reader.blobs.read(digest, u64::MAX).await.unwrap();
}

async fn three_nodes(mode: CopyMode) -> Cluster {
    nodes_without_faults(3, mode).await
}

pub(super) async fn nodes_without_faults(count: usize, mode: CopyMode) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.network = Network::new(SeededRandom::new(1), NO_FAULTS);
    (cluster.mode, cluster.has_skew) = (mode, false);
    NODES[..count].iter().for_each(|name| cluster.start_node(name));
    cluster.settle().await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn writes_that_wait_for_all_copies_do_not_wait_for_a_full_replica() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    cluster.nodes["a"].disk.lock().is_full = true;
    for number in 0..20 {
        let digest = cluster.put_blob_at("b").await.expect("the others have capacity");
        let placement = cluster.placement();
        for replica in placement.replicas(placement.partition_of(digest.hash())) {
            let is_stored = cluster.nodes[&**replica].disk.lock().blob(&digest).is_some();
            assert_eq!(is_stored, &**replica != "a", "{digest}");
        }
        cluster.next_time();
        let result = ActionResult { exit_code: number, ..ActionResult::default() };
        let blobs = &cluster.nodes["b"].blobs;
        blobs.action_cache().put(action(0), &result).await.unwrap();
    }
    // Nor does a full node wait for another one.
    cluster.nodes["b"].disk.lock().is_full = true;
    let placement = cluster.placement();
    let mut forwarded = Vec::new();
    for _ in 0..60 {
        forwarded.extend(cluster.put_blob_at("b").await);
    }
    let belongs_to_a = |digest: &Digest| {
        placement.replicas(placement.partition_of(digest.hash())).any(|replica| &**replica == "a")
    };
    assert!(forwarded.iter().any(belongs_to_a));
    for name in ["a", "b"] {
        cluster.nodes[name].disk.lock().is_full = false;
    }
    tokio::time::sleep(2 * RENEWAL_INTERVAL).await;
    cluster.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_node_tells_silent_replicas_from_full_ones() {
    let bytes = Bytes::from_static(b"forwarded");
    for mode in [CopyMode::Async, CopyMode::Sync] {
        for are_silent in [true, false] {
            let cluster = three_nodes(mode).await;
            cluster.nodes["a"].disk.lock().is_full = true;
            for other in ["b", "c"] {
                cluster.network.set_frozen(other, are_silent);
                cluster.nodes[other].disk.lock().is_full = !are_silent;
            }
            let blobs = &cluster.nodes["a"].blobs;
            match blobs.put(Digest::of(&bytes), bytes.clone()).await {
                Err(BlobError::Upstream(_)) if are_silent => {}
                Err(BlobError::Full) if !are_silent => {}
                other => panic!("{mode:?}, silent: {are_silent}: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_missed_the_result_of_a_full_node_gets_it_before_any_renewal() {
    let mut cluster = three_nodes(CopyMode::Async).await;
    for (number, writer) in [(1, "b"), (2, "a")] {
        cluster.nodes["a"].disk.lock().is_full = number == 2;
        cluster.network.set_frozen("c", number == 2);
        put_results(&mut cluster, writer, number).await;
        cluster.network.set_frozen("c", false);
        tokio::time::sleep(Duration::from_secs(120)).await;
    }
    for action in (0..30).map(action) {
        assert_eq!(cluster.find_result("c", action).await, Some(2), "{action}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_node_streams_large_blobs_from_the_others() {
    let cluster = three_nodes(CopyMode::Async).await;
    let placement = cluster.nodes["a"].placement();
    let blobs = (0..).map(|number| Bytes::from(vec![number; 300_000]));
    let mut blobs = blobs.map(|bytes| (Digest::of(&bytes), bytes));
    let (digest, bytes) = blobs.find(|(digest, _)| !placement.is_own(digest.hash())).unwrap();
    let Node { disk, blobs, .. } = &cluster.nodes["a"];
    disk.lock().is_full = true;
    assert!(matches!(blobs.stream(digest).await, Err(BlobError::NotFound(_))));
    cluster.nodes["b"].blobs.put_many(vec![(digest, bytes.clone())]).await.unwrap();
    let pieces: Vec<Bytes> = blobs.stream(digest).await.unwrap().try_collect().await.unwrap();
    assert!(pieces.concat() == bytes);
}

#[tokio::test(start_paused = true)]
async fn a_full_node_does_not_answer_with_results_that_were_replaced() {
    let mut cluster = three_nodes(CopyMode::Async).await;
    for (number, writer) in [(1, "b"), (2, "b"), (3, "a")] {
        cluster.nodes["a"].disk.lock().is_full = number > 1;
        put_results(&mut cluster, writer, number).await;
        // After a refusal, the other nodes wait for some seconds before they tell it more.
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_results(&cluster, number).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_does_not_replace_the_result_of_a_full_replica() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    cluster.nodes["a"].disk.lock().is_full = true;
    put_results(&mut cluster, "b", 1).await;
    put_results(&mut cluster, "a", 2).await;
    cluster.nodes["a"].disk.lock().is_full = false;
    cluster.settle().await;
    assert_results(&cluster, 2).await;
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_full_node_survives_the_loss_of_another() {
    let mut cluster = three_nodes(CopyMode::Async).await;
    put_results(&mut cluster, "b", 1).await;
    cluster.settle().await;
    cluster.nodes["a"].disk.lock().is_full = true;
    put_results(&mut cluster, "a", 2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster.end_node("c", true);
    cluster.nodes["a"].disk.lock().is_full = false;
    cluster.publish_members();
    cluster.settle().await;
    assert_results(&cluster, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_space_for_results_serves_no_replaced_one() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    put_results(&mut cluster, "b", 1).await;
    cluster.nodes["a"].disk.lock().refuses_results = true;
    put_results(&mut cluster, "b", 2).await;
    assert_results(&cluster, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_at_a_full_node_replaces_a_result_whose_time_is_ahead() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    cluster.nodes.get_mut("b").unwrap().ahead = Duration::from_secs(60);
    put_results(&mut cluster, "b", 1).await;
    for number in [2, 3] {
        assert_results(&cluster, number - 1).await;
        cluster.nodes["a"].disk.lock().is_full = number == 2;
        put_results(&mut cluster, "a", number).await;
    }
    cluster.settle().await;
    assert_results(&cluster, 3).await;
}

/// Writes the results of 30 actions: enough that each node is a replica of some.
async fn put_results(cluster: &mut Cluster, writer: &str, number: i32) {
    for action in (0..30).map(action) {
        cluster.next_time();
        cluster.model.result_is_sent(action, number);
        let result = ActionResult { exit_code: number, ..ActionResult::default() };
        cluster.nodes[writer].blobs.action_cache().put(action, &result).await.unwrap();
    }
}

async fn assert_results(cluster: &Cluster, number: i32) {
    for name in cluster.nodes.keys() {
        for action in (0..30).map(action) {
            assert_eq!(cluster.find_result(name, action).await, Some(number), "{name}: {action}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_synchronous_write_fails_if_its_data_is_lost_before_replication() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    let (lost, replicated) = (Digest::of(b"lost"), cluster.put_blob_at("b").await.unwrap());
    let Node { disk, cache, blobs, .. } = &cluster.nodes["a"];
    disk.lock().evict(replicated.hash());
    let stdout_digest = Some(base::digest::digest_message(&lost));
    let result = ActionResult { stdout_digest, ..ActionResult::default() };
    blobs.action_cache().put(action(0), &result).await.unwrap();
    let key = |number| Some(result_key("", action(number)));
    for (blobs, result, succeeds) in [
        (vec![lost], None, false),
        (vec![replicated, lost], None, false),
        (vec![replicated], None, true),
        (vec![lost], key(0), false),
        (vec![], key(0), true),
        (vec![], key(1), false),
    ] {
        let written = cache.replicate(blobs.clone(), result, WaitFor::Replicas).await;
        assert_eq!(written.is_ok(), succeeds, "{blobs:?}, {result:?}: {written:?}");
    }
}

/// One of three nodes without faults, and the disks of the other two.
fn first_of_three_nodes() -> (Arc<Writer>, [MemoryDisk; 2]) {
    let network = Network::new(SeededRandom::new(1), NO_FAULTS);
    let (disks, names) = (<[MemoryDisk; 3]>::default(), ["a", "b", "c"]);
    let stores = disks.each_ref().map(|disk| {
        let (store, serve) = disk.open();
        tokio::spawn(serve);
        Cache::simulated(store, base::clock::Clock::start()).replica()
    });
    names.iter().zip(&stores).for_each(|(name, store)| network.connect(name, store.clone()));
    let ([store, ..], [_, second, third]) = (stores, disks);
    let placement = small_placement("a", members(&names));
    let sender = Sender { store, counters: Arc::default(), checked_bytes_min: 0, pace: None };
    let peers = Peers::new(watch::channel(Arc::new(placement)).1, Arc::new(network));
    (Writer::new(peers, sender), [second, third])
}

#[tokio::test(start_paused = true)]
async fn an_upload_passes_a_node_without_capacity_if_its_bytes_are_right() {
    let (writer, disks) = first_of_three_nodes();
    let pieces = ["one ", "two ", "three"].map(|piece| Bytes::from_static(piece.as_bytes()));
    let (right, wrong) = (Digest::of(&pieces.concat()), Digest::of(b"one two threw"));
    for digest in [wrong, right] {
        let (sender, chunks) = async_channel::unbounded();
        let outcome = watch::Sender::new(None);
        for piece in &pieces {
            let piece = UploadPieces::new(vec![piece.clone()], None);
            sender.send(UploadChunk::Bytes(piece)).await.unwrap();
        }
        sender.send(UploadChunk::End).await.unwrap();
        let upload = RedirectedUpload { chunks, outcome };
        let ended = writer.forward_upload(digest, &upload, None, CopyMode::Sync).await;
        let replicas = writer.peers.placement().other_replicas(digest.hash()).count();
        let found = disks.iter().filter(|disk| disk.lock().blob(&digest).is_some()).count();
        let expected = if digest == right { (true, replicas) } else { (false, 0) };
        assert_eq!((ended.is_ok(), found), expected, "{ended:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_slow_to_take_an_arriving_blob_does_not_hold_up_its_client() {
    let (writer, _) = first_of_three_nodes();
    let placement = writer.peers.placement();
    let mut blobs = (0..).map(|number: u32| Bytes::from(number.to_string()));
    let bytes = blobs.find(|bytes| !placement.is_own(Digest::of(bytes).hash())).unwrap();
    let digest = Digest::of(&bytes);
    let second = placement.other_replicas(digest.hash()).nth(1).unwrap().clone();
    writer.sender.store.cas().put_many(vec![(digest, bytes)]).await.unwrap();
    // The stream to the first replica does not end as long as the sender lives.
    let first = placement.other_replicas(digest.hash()).next().unwrap().clone();
    let uploaded = FillProgress { outcome: Some(Ok(())), ..FillProgress::default() };
    let _stream = writer.start_arriving(digest, watch::channel(uploaded).1, vec![first]).unwrap();
    let item = Item { key: Key::Blob(digest), takes_leases: true };
    assert_eq!(
        writer.write(Route::WriteOne, &[item], 1, drop).await,
        Copies::from_iter([(second, item)])
    );
}

/// Two items with the same two replicas on other nodes, and the first of those.
fn two_items(peers: &Peers) -> ([[u8; 32]; 2], Arc<str>) {
    let placement = peers.placement();
    let x = (0..=255).map(|byte| [byte; 32]).find(|key| !placement.is_own(key)).unwrap();
    let mut y = x;
    y[31] ^= 1;
    let first = placement.nodes_to_query(&x).next().unwrap().clone();
    ([x, y], first)
}

#[tokio::test(start_paused = true)]
async fn a_response_does_not_wait_for_nodes_that_are_queried_for_something_else() {
    let peers = first_of_three_nodes().0.peers.clone();
    let (keys, first) = &two_items(&peers);
    let send = |node: fan_out::Node, items: Vec<[u8; 32]>| async move {
        if node.name != *first {
            std::future::pending::<()>().await;
        }
        Ok(items
            .iter()
            .map(|item| (*item == keys[0]).then_some(()).ok_or(TierError::NotFound))
            .collect())
    };
    let mut found = Vec::new();
    let query = peers.fan_out(Route::Lookup, keys, send, |at, ()| found.push(at));
    tokio::time::timeout(Duration::from_secs(9), query).await.unwrap_err();
    assert_eq!(found, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_may_have_what_the_next_one_lacks() {
    let peers = first_of_three_nodes().0.peers.clone();
    let (keys, first) = &two_items(&peers);
    let send = |node: fan_out::Node, items: Vec<[u8; 32]>| async move {
        let is_slow = node.name == *first;
        if is_slow {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let read = |item| (is_slow || item == keys[0]).then_some(item).ok_or(TierError::NotFound);
        Ok(items.into_iter().map(read).collect())
    };
    let read = peers.query(Route::FirstRead, keys, send).await;
    assert_eq!(read.into_iter().flatten().collect::<Vec<_>>(), keys);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_does_not_respond_is_not_an_absence() {
    let cluster = three_nodes(CopyMode::Async).await;
    let blobs = &cluster.nodes["a"].blobs;
    for digest in [Digest::of(b"small"), Digest::of(&vec![7; 2 << 20])] {
        cluster.network.set_faults(NetworkFaults { lost: 1000, ..NO_FAULTS });
        let error = blobs.stream(digest).await.err().unwrap().to_string();
        assert!(error.contains("a replica") && !error.contains("upstream"), "{error}");
        assert_eq!(blobs.find_missing(vec![digest]).await.unwrap(), [digest]);
        let for_client = blobs.clone().with_unknown_as_error().find_missing(vec![digest]).await;
        assert_eq!(for_client.is_ok(), cluster.placement().is_own(digest.hash()));
        cluster.network.set_faults(NO_FAULTS);
        assert!(matches!(blobs.stream(digest).await, Err(BlobError::NotFound(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_serves_what_it_has_accepted_for_a_replica_that_gossip_still_lists() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    let placement = cluster.placement();
    let is_foreign = |action: &Digest| !placement.is_own(&result_key("", *action));
    let (action, result) = ((0..).map(action).find(is_foreign).unwrap(), ActionResult::default());
    cluster.end_node("c", false);
    cluster.nodes["b"].blobs.action_cache().put(action, &result).await.unwrap();
    cluster.end_node("b", false);
    assert_eq!(super::find_result(&cluster.nodes["a"].blobs, action).await, Some(result));
}

/// Lookups that lose their calls to both replicas go on to another node.
#[tokio::test(start_paused = true)]
async fn a_copy_that_a_lookup_has_left_is_not_served_to_other_nodes() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    let placement = cluster.placement();
    let is_foreign = |action: &Digest| !placement.is_own(&result_key("", *action));
    let action = (0..).map(action).find(is_foreign).unwrap();
    cluster.nodes.get_mut("b").unwrap().ahead = Duration::from_secs(10);
    cluster.set_clocks();
    cluster.nodes["b"].blobs.action_cache().put(action, &ActionResult::default()).await.unwrap();
    assert_eq!(
        super::find_result(&cluster.nodes["a"].blobs, action).await,
        Some(ActionResult::default())
    );
    let key = result_key("", action);
    assert!(cluster.nodes["a"].disk.lock().result(&key).is_some(), "it keeps a later timestamp");
    let replica = cluster.network.store_of("a").unwrap();
    assert_eq!(replica.get_result(key).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_gives_no_authority_to_the_record_that_a_node_keeps_instead() {
    let cluster = three_nodes(CopyMode::Sync).await;
    let placement = cluster.placement();
    let is_foreign = |action: &Digest| !placement.is_own(&result_key("", *action));
    let action = (0..).map(action).find(is_foreign).unwrap();
    let (key, fallback) = (result_key("", action), cluster.network.store_of("a").unwrap());
    let mut versions = Vec::new();
    for exit_code in 0..2 {
        let result = ActionResult { exit_code, ..ActionResult::default() };
        cluster.nodes["b"].blobs.action_cache().put(action, &result).await.unwrap();
        versions.push(cluster.nodes["b"].disk.lock().result(&key).cloned().unwrap());
    }
    fallback.merge_result(key, versions[1].clone()).await.unwrap();
    assert_eq!(fallback.get_result(key).await.unwrap().as_ref(), Some(&versions[1]));
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster.set_clocks();
    fallback.merge_result(key, versions[0].clone()).await.unwrap();
    assert_eq!(fallback.get_result(key).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_substitute_that_reaches_no_node_denies_no_blob() {
    let mut cluster = three_nodes(CopyMode::Async).await;
    cluster.end_node("b", false);
    cluster.publish_members();
    cluster.network.set_faults(NetworkFaults { lost: 1000, ..NO_FAULTS });
    let blobs = cluster.nodes["a"].blobs.clone().with_unknown_as_error();
    for digest in (0..20).map(action) {
        let is_owner = cluster.placement().is_owner(digest.hash());
        assert_eq!(blobs.find_missing(vec![digest]).await.is_ok(), is_owner, "{digest}");
    }
}

#[tokio::test(start_paused = true)]
async fn synchronous_writes_go_to_the_next_nodes_while_replicas_are_down() {
    let cases = [(&["d"][..], false), (&["c", "d"], false), (&["d"], true), (&["c", "d"], true)];
    for ((down, is_frozen), is_full) in
        cases.into_iter().flat_map(|case| [(case, false), (case, true)])
    {
        let mut cluster = three_nodes(CopyMode::Sync).await;
        NODES[3..5].iter().for_each(|name| cluster.start_node(name));
        cluster.publish_members();
        cluster.settle().await;
        cluster.nodes["a"].disk.lock().is_full = is_full;
        match is_frozen {
            true => down.iter().for_each(|name| cluster.network.set_frozen(name, true)),
            false => cluster.network.cut_off(down.iter().copied().collect()),
        }
        let live: Vec<_> = NODES[..5].iter().filter(|name| !down.contains(name)).collect();
        for number in 0..20 {
            let case = format!("{down:?}, frozen: {is_frozen}, full: {is_full}, write {number}");
            let digest = cluster.put_blob_at("a").await.expect(&case);
            let has_blob = |node: &&Node| node.disk.lock().blob(&digest).is_some();
            // A full node is not replaced.
            let is_own = cluster.nodes["a"].placement().is_own(digest.hash());
            let copies = cluster.nodes.values().filter(has_blob).count();
            assert!(copies >= if is_full && is_own { 1 } else { 2 }, "{case}");
            let (action, result) = (action(100 + number), ActionResult::default());
            cluster.next_time();
            cluster.nodes["a"].blobs.action_cache().put(action, &result).await.expect(&case);
            for name in &live {
                let blobs = &cluster.nodes[**name].blobs;
                assert_eq!(blobs.find_missing(vec![digest]).await.unwrap(), [], "{case}");
                assert!(super::find_result(blobs, action).await.is_some(), "{case}");
                blobs.read(digest, u64::MAX).await.expect(&case);
            }
        }
        down.iter().for_each(|name| cluster.network.set_frozen(name, false));
        cluster.network.cut_off([].into());
        cluster.nodes["a"].disk.lock().is_full = false;
        tokio::time::sleep(if is_full { 2 * RENEWAL_INTERVAL } else { Duration::from_secs(60) })
            .await;
        cluster.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_is_found_during_its_write_is_found_through_every_node() {
    for (mode, is_read) in
        [CopyMode::Async, CopyMode::Sync].into_iter().flat_map(|mode| [(mode, false), (mode, true)])
    {
        let mut cluster = three_nodes(mode).await;
        // The writer is a replica of a previous epoch, which the others query too.
        while cluster.nodes.values().any(|node| !node.roster.view().previous.is_empty()) {
            cluster.wait_until_idle().await;
        }
        let (placement, writer) = (cluster.nodes["a"].placement(), &cluster.nodes["a"].blobs);
        let blobs = (0..).map(|number: u32| Bytes::from(number.to_string()));
        for bytes in blobs.filter(|bytes| !placement.is_own(Digest::of(bytes).hash())).take(20) {
            let digest = Digest::of(&bytes);
            let is_found = async || match is_read {
                true => writer.read(digest, u64::MAX).await.is_ok(),
                false => writer.find_missing(vec![digest]).await.unwrap().is_empty(),
            };
            let query = async {
                while cluster.nodes["a"].disk.lock().blob(&digest).is_none() {
                    tokio::task::yield_now().await;
                }
                assert!(is_found().await);
                let missing = cluster.nodes["b"].blobs.find_missing(vec![digest]).await.unwrap();
                assert_eq!(missing, [], "{mode:?}, read: {is_read}");
            };
            tokio::join!(writer.put(digest, bytes), query).0.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_result_is_a_miss_once_the_replicas_have_evicted_the_newer_one() {
    let mut cluster = three_nodes(CopyMode::Sync).await;
    let key = base::tier::results::result_key("", action(0));
    let (replicas, others): (Vec<&str>, Vec<&str>) =
        NODES[..3].iter().partition(|name| cluster.nodes[**name].placement().is_owner(&key));
    for (exit_code, writer) in [(1, others[0]), (2, replicas[0])] {
        cluster.next_time();
        let result = ActionResult { exit_code, ..ActionResult::default() };
        cluster.nodes[writer].blobs.action_cache().put(action(0), &result).await.unwrap();
    }
    replicas.iter().for_each(|name| cluster.nodes[*name].disk.lock().evict(&key));
    let other = &cluster.nodes[others[0]];
    assert!(other.disk.lock().result(&key).is_some());
    assert_eq!(super::find_result(&other.blobs, action(0)).await, None);
    cluster.network.disconnect(replicas[0]);
    assert_eq!(super::find_result(&other.blobs, action(0)).await, None, "one replica is down");
    cluster.network.set_frozen(replicas[1], true);
    assert_eq!(super::find_result(&other.blobs, action(0)).await, None, "the other is slow");
}
