//! The node under test with its client, and calls that fail the test if they hang.

use bytes::Bytes;
use proto::{
    bytestream::WriteRequest,
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, Digest,
        GetActionResultRequest, OutputFile, batch_update_blobs_request,
    },
};
use ringforge_tests::{
    Node,
    client::{Client, digest},
};
use std::{fmt::Display, ops::Deref, path::PathBuf, time::Duration};
use tempfile::TempDir;
use tonic::{Code, Status};

/// No call takes so long unless it hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The message size of large writes.
const MESSAGE_BYTES: usize = 1 << 20;

/// Settings for tests of an upstream that fails: the node soon asks it again.
pub(crate) const SHORT_PAUSES: [(&str, &str); 3] =
    [("BACKING__OPEN_FOR", "200ms"), ("BACKING__ABSENT_KEPT", "1ms"), ("BACKING__HEDGE", "false")];

/// More settings, for an upstream that does not answer. On a busy machine, calls to one that does
/// may take too long as well.
pub(crate) const SHORT_TIMEOUTS: [(&str, &str); 3] = [
    ("BACKING__CONNECT_TIMEOUT", "500ms"),
    ("BACKING__TIMEOUT", "1s"),
    ("BACKING__IDLE_TIMEOUT", "1s"),
];

/// A node, its data directory and a client of it.
pub(crate) struct TestNode {
    client: Client,
    pub(crate) node: Option<Node>,
    pub(crate) store: PathBuf,
    _parent: TempDir,
}

impl Deref for TestNode {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl TestNode {
    /// Starts a node without an upstream.
    pub(crate) async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a node whose upstream is the REAPI server at HOST:PORT.
    pub(crate) async fn with_upstream(address: impl Display, settings: &[(&str, &str)]) -> Self {
        let url = format!("grpc://{address}");
        let mut all = vec![("BACKING__URL", url.as_str())];
        all.extend(settings);
        Self::start_with(&all).await
    }

    /// Starts a node with these settings.
    pub(crate) async fn start_with(settings: &[(&str, &str)]) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = Node::start_with(&store, settings);
        let client = node.client().await;
        Self { client, node: Some(node), store, _parent: parent }
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> String {
        self.node.as_ref().unwrap().address()
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.node.take().unwrap().kill();
    }

    /// Starts the node again after [`Self::kill`].
    pub(crate) async fn restart(&mut self, settings: &[(&str, &str)]) {
        let node = Node::start_with(&self.store, settings);
        self.client = node.client().await;
        self.node = Some(node);
    }
}

/// The resource name that reads a blob.
pub(crate) fn read_name(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.hash, digest.size_bytes)
}

/// Reads a blob by ByteStream.
pub(crate) async fn read(client: &Client, digest: &Digest) -> Result<Bytes, Status> {
    with_timeout("a read", client.read(digest)).await
}

/// Reads blobs by one BatchReadBlobs, and returns the bytes or the status code of each.
pub(crate) async fn read_batch(client: &Client, digests: &[Digest]) -> Vec<Result<Bytes, Code>> {
    let request = BatchReadBlobsRequest { digests: digests.to_vec(), ..Default::default() };
    let mut cas = client.cas.clone();
    let response =
        with_timeout("a batch", cas.batch_read_blobs(request)).await.unwrap().into_inner();
    let each = response.responses.into_iter().zip(digests).map(|(blob, expected)| {
        assert_eq!(blob.digest.as_ref(), Some(expected));
        match blob.status.unwrap_or_default().code {
            0 => Ok(blob.data),
            code => Err(Code::from(code)),
        }
    });
    each.collect()
}

/// Uploads a blob by BatchUpdateBlobs, and returns its status code.
pub(crate) async fn put(client: &Client, instance: &str, blob: &Bytes) -> Code {
    let request = batch_update_blobs_request::Request {
        digest: Some(digest(blob)),
        data: blob.clone(),
        compressor: 0,
    };
    let request = BatchUpdateBlobsRequest {
        instance_name: instance.to_owned(),
        requests: vec![request],
        ..Default::default()
    };
    let mut cas = client.cas.clone();
    match with_timeout("an upload", cas.batch_update_blobs(request)).await {
        Ok(response) => Code::from(response.into_inner().responses[0].status.clone().unwrap().code),
        Err(refused) => refused.code(),
    }
}

/// Writes a blob by ByteStream, in messages of `part` bytes.
pub(crate) async fn write(
    client: &Client,
    instance: &str,
    blob: &Bytes,
    part: usize,
) -> Result<i64, Status> {
    let blob_digest = digest(blob);
    let prefix = if instance.is_empty() { String::new() } else { format!("{instance}/") };
    let resource_name = format!(
        "{prefix}uploads/{}/blobs/{}/{}",
        blob_digest.hash, blob_digest.hash, blob_digest.size_bytes
    );
    let starts = (0..blob.len()).step_by(part);
    let messages = starts.map(|start| {
        let end = (start + part).min(blob.len());
        WriteRequest {
            resource_name: resource_name.clone(),
            write_offset: i64::try_from(start).unwrap(),
            finish_write: end == blob.len(),
            data: blob.slice(start..end),
        }
    });
    with_timeout("a write", client.write(messages.collect())).await
}

/// Writes a blob by ByteStream, in messages of the size that clients use.
pub(crate) async fn write_large(client: &Client, blob: &Bytes) -> Result<i64, Status> {
    write(client, "", blob, MESSAGE_BYTES).await
}

/// An action result with one output file.
pub(crate) fn result_of(output: &Digest) -> ActionResult {
    let file = OutputFile { path: "o".into(), digest: Some(output.clone()), ..Default::default() };
    ActionResult { output_files: vec![file], ..Default::default() }
}

/// Stores an action result within [`TIMEOUT`].
pub(crate) async fn update_in_time(
    client: &Client,
    instance: &str,
    action: &Digest,
    result: ActionResult,
) -> Result<(), Status> {
    with_timeout("a result", client.update_result(instance, action, result)).await
}

/// Gets an action result.
pub(crate) async fn get_result(
    client: &Client,
    instance: &str,
    action: &Digest,
) -> Result<ActionResult, Status> {
    let request = GetActionResultRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(action.clone()),
        ..Default::default()
    };
    let mut cache = client.action_cache.clone();
    let response = with_timeout("a result", cache.get_action_result(request)).await;
    response.map(tonic::Response::into_inner)
}

/// Awaits a future, and panics if it hangs.
pub(crate) async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    let waited = tokio::time::timeout(TIMEOUT, future).await;
    waited.unwrap_or_else(|_| panic!("{what} hangs"))
}
