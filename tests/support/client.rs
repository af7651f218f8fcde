//! A REAPI client for tests. It sends every request as a test describes it, valid or not.

use super::action::Job;
use bytes::{Bytes, BytesMut};
use prost::Message;
use proto::{
    bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
    longrunning::{Operation, operation, operations_client::OperationsClient},
    reapi::{
        ActionResult, BatchUpdateBlobsRequest, Digest, ExecuteOperationMetadata, ExecuteRequest,
        ExecuteResponse, FindMissingBlobsRequest, GetActionResultRequest, GetCapabilitiesRequest,
        RequestMetadata, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
        batch_update_blobs_request, capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient,
        digest_function::Value as Function, execution_client::ExecutionClient,
        execution_stage::Value as Stage,
    },
    rpc,
};
use sha2::Digest as _;
use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    time::Duration,
};
use tonic::{
    Code, Request, Status, Streaming,
    metadata::MetadataValue,
    transport::{Channel, ClientTlsConfig, Endpoint},
};

/// How long a response may take to begin, so that a test fails if its node hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A connection, and a client of each service on it.
#[derive(Clone)]
pub struct Client {
    /// The connection.
    pub channel: Channel,
    /// ContentAddressableStorage.
    pub cas: ContentAddressableStorageClient<Channel>,
    /// ByteStream.
    pub byte_stream: ByteStreamClient<Channel>,
    /// ActionCache.
    pub action_cache: ActionCacheClient<Channel>,
    /// Execution.
    pub execution: ExecutionClient<Channel>,
    /// Operations.
    pub operations: OperationsClient<Channel>,
    /// Capabilities.
    pub capabilities: CapabilitiesClient<Channel>,
}

impl Client {
    /// Connects to a node at HOST:PORT.
    pub async fn connect(address: &str) -> Self {
        let endpoint = Channel::from_shared(format!("http://{address}")).expect("an address");
        Self::on_channel(endpoint.timeout(CALL_TIMEOUT).connect().await.expect("the node listens"))
    }

    /// Connects to a node by the path of its Unix socket.
    pub async fn connect_unix(path: &Path) -> Self {
        let endpoint = Endpoint::try_from(format!("unix:{}", path.display())).expect("a path");
        Self::on_channel(endpoint.timeout(CALL_TIMEOUT).connect().await.expect("the node listens"))
    }

    /// A client that connects with its first call, and again after the connection is lost. Works
    /// only inside a tokio runtime.
    #[must_use]
    pub fn connect_lazy(address: &str) -> Self {
        let endpoint = Channel::from_shared(format!("http://{address}")).expect("an address");
        Self::on_channel(endpoint.timeout(CALL_TIMEOUT).connect_lazy())
    }

    /// Like [`Self::connect_lazy`], with TLS.
    #[must_use]
    pub fn connect_tls(address: &str, tls: ClientTlsConfig) -> Self {
        let endpoint = Channel::from_shared(format!("https://{address}")).expect("an address");
        Self::on_channel(endpoint.tls_config(tls).expect("certificates").connect_lazy())
    }

    fn on_channel(channel: Channel) -> Self {
        let max = 64 << 20;
        Self {
            cas: ContentAddressableStorageClient::new(channel.clone())
                .max_decoding_message_size(max),
            byte_stream: ByteStreamClient::new(channel.clone()).max_decoding_message_size(max),
            action_cache: ActionCacheClient::new(channel.clone()),
            execution: ExecutionClient::new(channel.clone()),
            operations: OperationsClient::new(channel.clone()),
            capabilities: CapabilitiesClient::new(channel.clone()),
            channel,
        }
    }

    /// Asks for the node's capabilities, to see whether it answers this client. The error holds the
    /// status with all its causes.
    pub async fn ping(&self) -> Result<(), String> {
        let mut client = self.capabilities.clone();
        let response = client.get_capabilities(GetCapabilitiesRequest::default()).await;
        let Err(status) = response else { return Ok(()) };
        let mut message = status.to_string();
        let mut cause = std::error::Error::source(&status);
        while let Some(error) = cause {
            message.push_str(&format!(": {error}"));
            cause = error.source();
        }
        Err(message)
    }

    /// Uploads blobs in one batch. All have to be accepted.
    pub async fn put(&self, blobs: impl IntoIterator<Item = Bytes>) -> Vec<Digest> {
        self.put_by(Function::Unknown, blobs).await
    }

    /// Like [`Self::put`], with the digests of this function.
    pub async fn put_by(
        &self,
        function: Function,
        blobs: impl IntoIterator<Item = Bytes>,
    ) -> Vec<Digest> {
        let blobs: Vec<(Digest, Bytes)> =
            blobs.into_iter().map(|blob| (digest_by(function, &blob), blob)).collect();
        let digests = blobs.iter().map(|(digest, _)| digest.clone()).collect();
        let requests = blobs.into_iter().map(|(digest, data)| {
            batch_update_blobs_request::Request { digest: Some(digest), data, compressor: 0 }
        });
        let request = BatchUpdateBlobsRequest {
            requests: requests.collect(),
            digest_function: function as i32,
            ..Default::default()
        };
        let response = self.cas.clone().batch_update_blobs(request).await.expect("an upload");
        for blob in response.into_inner().responses {
            let status = blob.status.unwrap_or_default();
            assert_eq!(status.code, 0, "{}", status.message);
        }
        digests
    }

    /// Uploads an encoded message.
    pub async fn put_message(&self, message: &impl Message) -> Digest {
        self.put([Bytes::from(message.encode_to_vec())]).await.remove(0)
    }

    /// Asks which of these blobs the node does not have.
    pub async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>, Status> {
        self.find_missing_by(Function::Unknown, digests).await
    }

    /// Like [`Self::find_missing`], with the digests of this function.
    pub async fn find_missing_by(
        &self,
        function: Function,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, Status> {
        let request = FindMissingBlobsRequest {
            blob_digests: digests,
            digest_function: function as i32,
            ..Default::default()
        };
        let response = self.cas.clone().find_missing_blobs(request).await?;
        Ok(response.into_inner().missing_blob_digests)
    }

    /// Starts an execution and returns while it runs. The error is the node's refusal.
    pub async fn start(&self, request: ExecuteRequest) -> Result<ExecutionStream, Status> {
        let stream = self.execution.clone().execute(request).await?.into_inner();
        ExecutionStream::new(stream).await
    }

    /// Executes an action and waits for its response. The error is the node's refusal.
    pub async fn execute(&self, request: ExecuteRequest) -> Result<ExecuteResponse, Status> {
        self.start(request).await?.finish().await
    }

    /// Executes an action and returns the status, of the response or of the refusal.
    pub async fn execute_status(&self, request: ExecuteRequest) -> rpc::Status {
        match self.execute(request).await {
            Ok(response) => response.status.unwrap_or_default(),
            Err(refusal) => status_to_proto(&refusal),
        }
    }

    /// Uploads all blobs of a job, executes it and waits for its response.
    pub async fn run(&self, job: &Job) -> ExecuteResponse {
        self.put(job.blobs()).await;
        self.execute(job.request()).await.expect("the job is accepted")
    }

    /// Runs a job that has to succeed with exit code 0.
    pub async fn expect_success(&self, job: &Job) -> ActionResult {
        let response = self.run(job).await;
        let status = response.status.clone().unwrap_or_default();
        assert_eq!(status.code, 0, "{}", status.message);
        let result = response.result.expect("a result");
        if result.exit_code != 0 {
            let stderr = result.stderr_digest.clone().unwrap_or_default();
            let stderr = self.read(&stderr).await.unwrap_or_default();
            panic!("exit code {}: {}", result.exit_code, String::from_utf8_lossy(&stderr));
        }
        result
    }

    /// Runs a job that must not succeed, and returns its status.
    pub async fn expect_failure(&self, job: &Job) -> rpc::Status {
        self.put(job.blobs()).await;
        let status = self.execute_status(job.request()).await;
        assert_ne!(status.code, 0, "the job succeeded");
        status
    }

    /// Runs a job that has to succeed, and returns what it printed.
    pub async fn stdout(&self, job: &Job) -> String {
        let result = self.expect_success(job).await;
        let Some(stdout) = result.stdout_digest else { return String::new() };
        let bytes = self.read(&stdout).await.expect("stdout is a blob");
        String::from_utf8(bytes.into()).expect("text")
    }

    /// Reads a blob by ByteStream.
    pub async fn read(&self, digest: &Digest) -> Result<Bytes, Status> {
        self.read_by(Function::Unknown, digest).await
    }

    /// Like [`Self::read`], with a digest of this function.
    pub async fn read_by(&self, function: Function, digest: &Digest) -> Result<Bytes, Status> {
        self.read_range(&blob_name(function, digest), 0, 0).await
    }

    /// Reads a part of a resource by ByteStream.
    pub async fn read_range(
        &self,
        resource_name: &str,
        read_offset: i64,
        read_limit: i64,
    ) -> Result<Bytes, Status> {
        let resource_name = resource_name.to_owned();
        let request = ReadRequest { resource_name, read_offset, read_limit };
        let mut stream = self.byte_stream.clone().read(request).await?.into_inner();
        let mut bytes = BytesMut::new();
        while let Some(message) = stream.message().await? {
            bytes.extend_from_slice(&message.data);
        }
        Ok(bytes.freeze())
    }

    /// Sends messages as one ByteStream.Write, and returns the committed size.
    pub async fn write(&self, messages: Vec<WriteRequest>) -> Result<i64, Status> {
        let stream = tonic::codegen::tokio_stream::iter(messages);
        Ok(self.byte_stream.clone().write(stream).await?.into_inner().committed_size)
    }
}

impl Client {
    /// Uploads a result, as a build with this metadata does.
    pub async fn put_result(&self, action: &Digest, result: ActionResult, from: &RequestMetadata) {
        let mut request = Request::new(update_request(action.clone(), result));
        add_request_metadata(&mut request, from);
        self.action_cache.clone().update_action_result(request).await.expect("it is stored");
    }

    /// Uploads a result to an instance, without metadata. The error is the node's refusal.
    pub async fn update_result(
        &self,
        instance: &str,
        action: &Digest,
        result: ActionResult,
    ) -> Result<(), Status> {
        let mut request = update_request(action.clone(), result);
        request.instance_name = instance.to_owned();
        self.action_cache.clone().update_action_result(request).await.map(drop)
    }

    /// Looks up a result, as a build with this metadata does.
    pub async fn get_result(
        &self,
        action: &Digest,
        from: &RequestMetadata,
    ) -> Option<ActionResult> {
        let mut request = Request::new(get_request(action.clone()));
        add_request_metadata(&mut request, from);
        match self.action_cache.clone().get_action_result(request).await {
            Err(status) if status.code() == tonic::Code::NotFound => None,
            found => Some(found.expect("a hit or a miss").into_inner()),
        }
    }

    /// Uploads and executes a job, as a build with this metadata does, without a cache lookup.
    pub async fn run_again(&self, job: &Job, from: &RequestMetadata) -> ExecuteResponse {
        self.put(job.blobs()).await;
        let mut request = Request::new(ExecuteRequest { skip_cache_lookup: true, ..job.request() });
        add_request_metadata(&mut request, from);
        let stream = self.execution.clone().execute(request).await.expect("the job is accepted");
        let stream = ExecutionStream::new(stream.into_inner()).await.expect("an operation");
        stream.finish().await.expect("the stream goes on until the end")
    }
}

/// The metadata of a request for a target of a build.
#[must_use]
pub fn build_metadata(build: &str, target: &str, mnemonic: &str) -> RequestMetadata {
    RequestMetadata {
        tool_invocation_id: build.to_owned(),
        target_id: target.to_owned(),
        action_mnemonic: mnemonic.to_owned(),
        action_id: "an action".to_owned(),
        ..RequestMetadata::default()
    }
}

/// A result with these paths and contents of files.
#[must_use]
pub fn result_with_files(files: &[(&str, &str)]) -> ActionResult {
    let file = |&(path, content): &(&str, &str)| proto::reapi::OutputFile {
        path: path.to_owned(),
        digest: Some(digest(content.as_bytes())),
        ..Default::default()
    };
    ActionResult { output_files: files.iter().map(file).collect(), ..ActionResult::default() }
}

/// The stream of an Execute or a WaitExecution, which checks that the operations follow REAPI.
pub struct ExecutionStream {
    stream: Streaming<Operation>,
    /// The operation as the last message had it.
    pub operation: Operation,
}

impl ExecutionStream {
    /// Waits for the first operation. The error is the node's refusal.
    pub async fn new(mut stream: Streaming<Operation>) -> Result<Self, Status> {
        let operation = stream.message().await?.ok_or_else(|| Status::internal("no operation"))?;
        Ok(Self { stream, operation })
    }

    /// Waits until the operation has reached a stage or a later one.
    pub async fn wait_for_stage(&mut self, stage: Stage) {
        while operation_metadata(&self.operation).stage < stage as i32 {
            let next = self.stream.message().await.expect("the stream goes on");
            self.operation = next.expect("the stream does not end before the operation is done");
        }
    }

    /// Waits for the next message of an operation that is not done.
    pub async fn next(&mut self) -> Result<(), Status> {
        let next = self.stream.message().await?;
        self.operation = next.ok_or_else(|| Status::unavailable("the stream ended early"))?;
        Ok(())
    }

    /// Waits until the operation is done, and returns its response.
    pub async fn finish(mut self) -> Result<ExecuteResponse, Status> {
        loop {
            let completed = operation_metadata(&self.operation).stage == Stage::Completed as i32;
            assert_eq!(completed, self.operation.done, "{:?}", self.operation);
            let Some(next) = self.stream.message().await? else { break };
            assert!(!self.operation.done, "an operation after the last one");
            assert_eq!(next.name, self.operation.name, "one stream is one operation");
            self.operation = next;
        }
        Ok(execute_response(&self.operation))
    }
}

/// Decodes the metadata of an execution.
#[must_use]
pub fn operation_metadata(operation: &Operation) -> ExecuteOperationMetadata {
    let any = operation.metadata.as_ref().expect("metadata");
    let name = "/build.bazel.remote.execution.v2.ExecuteOperationMetadata";
    assert!(any.type_url.ends_with(name), "{}", any.type_url);
    ExecuteOperationMetadata::decode(&*any.value).expect("an ExecuteOperationMetadata")
}

/// Decodes the response of an execution that is done.
#[must_use]
pub fn execute_response(operation: &Operation) -> ExecuteResponse {
    assert!(operation.done, "{operation:?}");
    match &operation.result {
        Some(operation::Result::Response(any)) => {
            assert!(any.type_url.ends_with("/build.bazel.remote.execution.v2.ExecuteResponse"));
            ExecuteResponse::decode(&*any.value).expect("an ExecuteResponse")
        }
        other => panic!("no response: {other:?}"),
    }
}

/// Whether a node closes the connection of a client that speaks HTTP/2 without TLS, and sends
/// nothing before. [`Client::ping`] does not tell: now and then it waits for a minute after such an
/// end.
#[must_use]
pub fn is_refused_without_tls(address: &str) -> bool {
    let mut connection = TcpStream::connect(address).expect("the node listens");
    connection.set_read_timeout(Some(CALL_TIMEOUT)).expect("an option that every socket has");
    // The preface and empty settings. An error means that the node has closed the connection.
    let _ = connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    let mut answer = Vec::new();
    let closed = match connection.read_to_end(&mut answer) {
        Ok(_) => true,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    };
    closed && answer.is_empty()
}

/// Adds to a request what a build tool says of itself and its build.
pub fn add_request_metadata<T>(request: &mut Request<T>, metadata: &RequestMetadata) {
    let metadata = MetadataValue::from_bytes(&metadata.encode_to_vec());
    request
        .metadata_mut()
        .insert_bin("build.bazel.remote.execution.v2.requestmetadata-bin", metadata);
}

/// A gRPC status with its details, as the message google.rpc.Status.
#[must_use]
pub fn status_to_proto(status: &Status) -> rpc::Status {
    let mut proto = rpc::Status::decode(status.details()).unwrap_or_default();
    proto.code = status.code() as i32;
    status.message().clone_into(&mut proto.message);
    proto
}

/// The resource name of a blob, which leaves out SHA-256.
#[must_use]
pub fn blob_name(function: Function, digest: &Digest) -> String {
    let function = if function == Function::Blake3 { "blake3/" } else { "" };
    format!("blobs/{function}{}/{}", digest.hash, digest.size_bytes)
}

/// The digest of a blob by BLAKE3, or else by SHA-256.
#[must_use]
pub fn digest_by(function: Function, blob: &[u8]) -> Digest {
    let by_sha256 = digest(blob);
    match function {
        Function::Blake3 => Digest { hash: blake3::hash(blob).to_string(), ..by_sha256 },
        _ => by_sha256,
    }
}

/// The SHA-256 digest of a blob.
#[must_use]
pub fn digest(blob: &[u8]) -> Digest {
    let hash = sha2::Sha256::digest(blob);
    let hash = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    Digest { hash, size_bytes: i64::try_from(blob.len()).expect("a test's blob") }
}

/// Asserts that a call failed with this code and a message.
pub fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, what: &str) {
    let status = result.expect_err(what);
    assert_eq!(status.code(), code, "{what}: {status:?}");
    assert!(!status.message().is_empty(), "{what}: the status has a message");
}

/// The request that looks up the result of an action in the default instance.
#[must_use]
pub fn get_request(action: Digest) -> GetActionResultRequest {
    GetActionResultRequest { action_digest: Some(action), ..Default::default() }
}

/// The request that stores the result of an action in the default instance.
#[must_use]
pub fn update_request(action: Digest, result: ActionResult) -> UpdateActionResultRequest {
    UpdateActionResultRequest {
        action_digest: Some(action),
        action_result: Some(result),
        ..Default::default()
    }
}
