//! Disks that fail, hang or fill up while the node runs.

use super::*;
use futures_util::{FutureExt, StreamExt, stream};
use proto::bytestream::{QueryWriteStatusRequest, WriteRequest};

#[tokio::test]
async fn a_destroyed_disk_costs_only_its_share_and_is_replaced_while_the_node_runs() {
    require_root!();
    let machine = Machine::new(3);
    let (node, client) = machine.start(&machine.all_paths());
    let blobs = fill(&client, "first").await;
    put_results(&client, "old").await;
    run_actions(&client, "first").await;
    machine.disks[1].destroy();
    machine.wait_for_states(&["serving", "serving", "failed", "serving"]).await;
    assert!((30..=70).contains(&count_missing(&client, &blobs).await));
    assert!((60..=90).contains(&count_hits(&client, "old").await));
    assert_eq!(machine.get("/readyz").await.status, 200);
    let failed =
        format!("ringforge_disk_state{{disk=\"{}\",state=\"failed\"}} 1", machine.disks[1].path());
    assert!(String::from_utf8(machine.get("/metrics").await.body).unwrap().contains(&failed));
    put_results(&client, "new").await;
    run_actions(&client, "second").await;

    machine.disks[1].unmount();
    eventually("the empty mount point is refused", async || node.log().contains("mount its disk"))
        .await;
    assert_eq!(fs::read_dir(&machine.disks[1].directory).unwrap().count(), 0);
    machine.disks[1].mount_new_disk();
    machine.wait_for_states(&["serving"; 4]).await;
    let blobs = fill(&client, "third").await;
    run_actions(&client, "third").await;
    assert!(node.stop().success());
    let (_node, client) = machine.start(&machine.all_paths());
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
}

#[tokio::test]
async fn results_are_accepted_between_the_failure_of_a_disk_and_its_retirement() {
    require_root!();
    let mut machine = Machine::new(3);
    let (node, client) = machine.start(&machine.all_paths());
    put_results(&client, "old").await;
    // That time is short, so the writes must not pause.
    let disk = machine.disks.remove(1);
    let destruction = std::thread::spawn(move || {
        disk.destroy();
        disk
    });
    eventually("the disk is retired", async || {
        for number in 0..RESULTS {
            set_output(&client, &action(number), &digest(b"")).await.unwrap();
        }
        node.log().contains("the disk is out of service")
    })
    .await;
    machine.disks.push(destruction.join().unwrap());
}

#[tokio::test]
async fn a_disk_that_returns_brings_its_blobs_and_no_replaced_result() {
    require_root!();
    let machine = Machine::new(2);
    let (node, client) = machine.start(&machine.all_paths());
    let blobs = fill(&client, "first").await;
    put_results(&client, "old").await;
    assert!(node.stop().success());
    machine.disks.iter().for_each(Ext4Mount::unmount);
    let mut start = command(&machine.data(), free_port(), &[]);
    let refused = start.arg("--config").arg(machine.file()).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("fewer than half"), "{refused:?}");
    machine.disks[0].mount();
    let (is_healthy, report) = machine.run(&["doctor"]);
    assert!(!is_healthy && report.contains("mount its disk"), "{report}");
    let (has_compacted, report) = machine.run(&["store", "compact"]);
    assert!(!has_compacted && report.contains("needs all disks"), "{report}");

    let (node, client) = machine.start(&machine.all_paths());
    assert!(count_missing(&client, &blobs).await > 0);
    put_results(&client, "new").await;
    machine.disks[1].mount();
    machine.wait_for_states(&["serving"; 3]).await;
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
    assert!(node.stop().success());
    let (is_read, report) = machine.run(&["store", "stat", "--json"]);
    let stat: Value = serde_json::from_str(&report).unwrap();
    assert!(is_read && stat["results"] == RESULTS && stat["disks"][2]["blobs"] != 0, "{report}");
    assert!(machine.run(&["store", "verify"]).0 && machine.run(&["store", "compact"]).0);
    let (_node, client) = machine.start(&machine.all_paths());
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
}

#[tokio::test]
async fn writes_wait_while_all_disks_pause() {
    require_root!();
    let machine = Machine::new(2);
    let settings = [
        ("STORE__DISKS", &*machine.disks[1].path()),
        ("METRICS__LISTEN", &machine.metrics),
        ("CPUS__SHARDS", "1"),
        ("LIMITS__IN_FLIGHT_MAX", "4"),
    ];
    let node = Node::start_with(&machine.disks[0].directory, &settings);
    let client = node.client().await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(true));
    let address = node.address();
    let writes = tokio::spawn(async move {
        let client = Client::connect(&address).await;
        let writes = (0..100).map(|number| client.put([blob(&number.to_string(), 1000)]));
        futures_util::future::join_all(writes).await.concat()
    });
    eventually("most writes are queued", async || {
        let metrics = String::from_utf8(machine.get("/metrics").await.body).unwrap();
        let mut lines = metrics.lines();
        let queued = lines.find_map(|line| line.strip_prefix("ringforge_core_inbox{core=\"0\"} "));
        writes.is_finished() || queued.is_some_and(|queued| queued.parse::<u32>().unwrap() > 50)
    })
    .await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(false));
    assert_eq!(count_missing(&client, &writes.await.unwrap()).await, 0);
}

#[tokio::test]
async fn results_outlast_a_pause_of_most_disks() {
    require_root!();
    let machine = Machine::new(3);
    let (_node, client) = machine.start(&machine.all_paths());
    put_results(&client, "new").await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(true));
    machine.wait_for_states(&["serving", "stalled", "stalled", "stalled"]).await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(false));
    machine.wait_for_states(&["serving"; 4]).await;
    assert_eq!(count_hits(&client, "new").await, RESULTS);
}

#[tokio::test]
async fn open_uploads_outlast_a_disk_that_fills_up() {
    require_root!();
    let machine = Machine::new(1);
    let (_node, client) = machine.start(&machine.all_paths());
    let mut uploads = Vec::new();
    // A record, a file in the page cache and direct I/O, each before and after the first bytes.
    for number in 0..48 {
        let content = blob(&format!("open {number}"), [60_000, 400_000, 2_200_000][number % 3]);
        let name = format!("uploads/u/blobs/{}/{}", digest(&content).hash, content.len());
        let sent = [0, 20_000][number / 24];
        let [first, rest] = [0..sent, sent..content.len()].map(|range| WriteRequest {
            resource_name: name.clone(),
            write_offset: range.start as i64,
            finish_write: range.end == content.len(),
            data: content.slice(range),
        });
        let (resume, resumed) = tokio::sync::oneshot::channel::<()>();
        let messages = stream::iter([first]).chain(resumed.map(|_| rest).into_stream());
        let mut bytes = client.byte_stream.clone();
        let written = tokio::spawn(async move { bytes.write(messages).await });
        let query = QueryWriteStatusRequest { resource_name: name };
        let is_open =
            async || client.byte_stream.clone().query_write_status(query.clone()).await.is_ok();
        eventually("the upload is open", is_open).await;
        uploads.push((content, resume, written));
    }
    machine.disks[0].fill();
    for (content, resume, written) in uploads {
        drop(resume);
        written.await.unwrap().unwrap();
        assert!(client.read(&digest(&content)).await.unwrap() == content);
    }
}

#[tokio::test]
async fn a_hung_disk_leaves_service_and_returns() {
    require_root!();
    let machine = Machine::new(2);
    let (_node, client) = machine.start(&machine.all_paths());
    let mut blobs = fill(&client, "first").await;
    machine.disks[0].set_frozen(true);
    // One of these writes hangs in a kernel worker. Some of the next segments share its queue.
    for number in 0..100 {
        blobs.extend(client.put([blob(&format!("small {number}"), 10_000)]).await);
    }
    machine.wait_for_states(&["serving", "failed", "serving"]).await;
    for batch in 0..50 {
        client.put((0..50).map(|number| blob(&format!("{batch} {number}"), 60_000))).await;
    }
    blobs.extend(fill(&client, "second").await);
    put_results(&client, "new").await;
    run_actions(&client, "second").await;
    assert_eq!(machine.get("/readyz").await.status, 200);
    machine.disks[0].set_frozen(false);
    machine.wait_for_states(&["serving"; 3]).await;
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
}
