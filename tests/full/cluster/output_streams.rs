//! Tests of reading the output of a forwarded action while it runs.

use proto::bytestream::{ReadRequest, ReadResponse};
use ringforge_tests::{
    client::{Client, operation_metadata},
    cluster::{Cluster, assert_succeeded, current_worker, start_on_peer},
    pause_point::PausePoint,
    require_root,
};
use tonic::{Code, Streaming};

async fn open(client: &Client, name: &str) -> Streaming<ReadResponse> {
    let request = ReadRequest { resource_name: name.to_owned(), ..Default::default() };
    client.byte_stream.clone().read(request).await.unwrap().into_inner()
}

/// Reads until `length` bytes have come.
async fn read(stream: &mut Streaming<ReadResponse>, length: usize) -> String {
    let mut read = Vec::new();
    while read.len() < length {
        let piece = stream.message().await.unwrap().expect("the output goes on");
        read.extend_from_slice(&piece.data);
    }
    String::from_utf8(read).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_of_a_forwarded_action_can_be_read_through_any_node() {
    require_root!();
    let cluster = Cluster::start(3, &[("SANDBOX__NETWORK", "true")]);
    cluster.wait_for_all_workers().await;
    let pause_point = PausePoint::new();
    let job = pause_point.job("begun\n", "ended\n");
    let (_local, forwarded) = start_on_peer(&cluster.client(1), &job).await;
    let executor = current_worker(&forwarded);
    assert_ne!(executor, "n1");
    let name = operation_metadata(&forwarded.operation).stdout_stream_name;
    assert!(name.starts_with(&format!("operations/{executor}:")), "{name}");
    let mut streams = Vec::new();
    for i in 1..=3 {
        let mut stream = open(&cluster.client(i), &name).await;
        assert_eq!(read(&mut stream, 6).await, "begun\n");
        streams.push(stream);
        let unknown = format!("operations/{executor}:nobody/stdout");
        let refused = cluster.client(i).read_range(&unknown, 0, 0).await.unwrap_err();
        assert_eq!(refused.code(), Code::NotFound, "{refused:?}");
    }
    pause_point.resume();
    for mut stream in streams {
        assert_eq!(read(&mut stream, 6).await, "ended\n");
        assert!(stream.message().await.unwrap().is_none());
    }
    assert_succeeded(&forwarded.finish().await.unwrap());
    // The stream can be read as long as its node remembers the operation.
    let output = cluster.client(1).read_range(&name, 0, 0).await.unwrap();
    assert_eq!(output, "begun\nended\n");
}
