//! A server that keeps blobs in a map, and fails on command.

use crate::{
    connection::{ConnectSettings, GrpcTarget},
    error_status::retryable_status,
    reapi::{digest_function_to_proto, parse_digest, parse_digest_function},
    reapi_client::{ReapiClient, ReapiClientSettings},
    zstd_stream::{UPSTREAM_WINDOW_LOG_MAX, ZstdDecompressor, ZstdStreamCompressor},
};
use base::digest::{Digest, DigestFunction};
use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::pending,
    stream::{self, BoxStream},
};
use proto::{
    bytestream::{
        QueryWriteStatusRequest, QueryWriteStatusResponse, ReadRequest, ReadResponse, WriteRequest,
        WriteResponse,
        byte_stream_server::{ByteStream, ByteStreamServer},
    },
    reapi::{
        self, ActionResult, BatchReadBlobsRequest, BatchReadBlobsResponse, BatchUpdateBlobsRequest,
        BatchUpdateBlobsResponse, CacheCapabilities, FindMissingBlobsRequest,
        FindMissingBlobsResponse, GetActionResultRequest, GetCapabilitiesRequest,
        ServerCapabilities, UpdateActionResultRequest,
        action_cache_server::{ActionCache, ActionCacheServer},
        batch_read_blobs_response, batch_update_blobs_response,
        capabilities_server::{Capabilities, CapabilitiesServer},
        compressor,
        content_addressable_storage_server::{
            ContentAddressableStorage, ContentAddressableStorageServer,
        },
    },
    rpc,
};
use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    time::Duration,
};
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::{
    Code, Request, Response, Status, Streaming,
    transport::{Server, ServerTlsConfig, server::TcpIncoming},
};

/// How the server fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ServerFault {
    #[default]
    None,
    /// Omits every second answer.
    Fewer,
    /// Answers twice, in another order, and also for a digest that was not in the request.
    More,
    /// Sends one byte too many.
    Longer,
    /// Ends one byte early without an error.
    Shorter,
    /// Never answers.
    Hangs,
    /// Sends the first half, then nothing.
    HangsHalfway,
    /// Sends one byte at a time, slowly.
    Trickles,
    /// Reads only the first message of an upload.
    TakesNothing,
    /// RESOURCE_EXHAUSTED with RetryInfo.
    Busy,
    /// 64 MiB of zeros in a few packed bytes.
    Bomb,
    /// Capabilities fail.
    NoCapabilities,
    /// Capabilities are never answered.
    CapabilitiesHang,
    /// Sends a malformed digest.
    NoDigest,
    /// Reports fewer stored bytes than were sent.
    KeepsLess,
    /// Refuses batches of more than 100,000 bytes and 1,000 digests, which it has not announced.
    SmallBatches,
    /// Refuses every batch in the same way, whatever its size.
    NoBatches,
}

#[derive(Default)]
pub(crate) struct FakeServerState {
    pub(crate) fault: Mutex<ServerFault>,
    pub(crate) blobs: Mutex<HashMap<String, Bytes>>,
    actions: Mutex<HashMap<(String, String), ActionResult>>,
    ignores_instances: AtomicBool,
    /// All calls: the method, and the instance or resource name.
    pub(crate) requests: Mutex<Vec<String>>,
    pub(crate) cache_capabilities: Mutex<CacheCapabilities>,
    /// The header x-token of each call to Capabilities.
    pub(crate) tokens: Mutex<Vec<String>>,
}

impl FakeServerState {
    fn result_key(&self, instance: &str, action: Digest) -> (String, String) {
        let ignores = self.ignores_instances.load(Ordering::Relaxed);
        let instance = if ignores { "" } else { instance };
        (instance.to_owned(), action.to_string())
    }
}

/// A free port for a server that starts later. It is below those that the kernel hands out, so that
/// no other test gets it meanwhile.
pub(crate) fn free_port() -> u16 {
    const PORTS: Range<u16> = 10_000..15_000;
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let first = std::process::id() * 53;
    let next = || first + u32::from(TAKEN.fetch_add(1, Ordering::Relaxed));
    std::iter::repeat_with(|| PORTS.start + (next() % PORTS.len() as u32) as u16)
        .take(PORTS.len())
        .find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("a free port")
}

/// The server, with its own port. Stops when it is dropped.
pub(crate) struct FakeServer {
    pub(crate) state: Arc<FakeServerState>,
    pub(crate) port: u16,
    task: JoinHandle<()>,
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FakeServer {
    pub(crate) async fn start() -> Self {
        Self::start_at(0, None).await
    }

    pub(crate) async fn start_at(port: u16, tls: Option<ServerTlsConfig>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state: Arc<FakeServerState> = Arc::default();
        state.cache_capabilities.lock().unwrap().digest_functions =
            vec![digest_function_to_proto(DigestFunction::Sha256)];
        let service = Service(Arc::clone(&state));
        let mut server = Server::builder();
        if let Some(tls) = tls {
            server = server.tls_config(tls).unwrap();
        }
        let cas = ContentAddressableStorageServer::new(service.clone());
        let served = server
            .add_service(cas.max_decoding_message_size(4 << 20))
            .add_service(ByteStreamServer::new(service.clone()))
            .add_service(ActionCacheServer::new(service.clone()))
            .add_service(CapabilitiesServer::new(service))
            .serve_with_incoming(TcpIncoming::from(listener));
        let task = tokio::spawn(async move { served.await.unwrap() });
        Self { state, port, task }
    }

    /// A client of this server.
    pub(crate) fn client(&self, change: impl FnOnce(&mut ReapiClientSettings)) -> ReapiClient {
        client_for(self.port, change)
    }

    pub(crate) fn set_fault(&self, fault: ServerFault) {
        *self.state.fault.lock().unwrap() = fault;
    }

    pub(crate) fn set_capabilities(&self, change: impl FnOnce(&mut CacheCapabilities)) {
        change(&mut self.state.cache_capabilities.lock().unwrap());
    }

    pub(crate) fn enable_zstd(&self) {
        self.set_capabilities(|offer| {
            offer.supported_compressors = vec![compressor::Value::Zstd as i32];
        });
    }

    pub(crate) fn insert_blob(&self, blob: &Bytes) -> Digest {
        let digest = Digest::of(blob);
        self.state.blobs.lock().unwrap().insert(digest.to_string(), blob.clone());
        digest
    }

    pub(crate) fn get_blob(&self, digest: Digest) -> Option<Bytes> {
        self.state.blobs.lock().unwrap().get(&digest.to_string()).cloned()
    }

    /// All instances have the same action results, as in bazel-remote.
    pub(crate) fn ignore_instances(&self, ignores: bool) {
        self.state.ignores_instances.store(ignores, Ordering::Relaxed);
    }

    pub(crate) fn insert_result(&self, instance: &str, action: Digest, result: ActionResult) {
        let key = self.state.result_key(instance, action);
        self.state.actions.lock().unwrap().insert(key, result);
    }

    /// Returns the calls since the last time.
    pub(crate) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.requests.lock().unwrap())
    }
}

/// A client of the server on this port.
pub(crate) fn client_for(port: u16, change: impl FnOnce(&mut ReapiClientSettings)) -> ReapiClient {
    let mut settings = ReapiClientSettings {
        instance: String::new(),
        default_instance: String::new(),
        compression: true,
        call_deadline: Duration::from_secs(20),
        idle_deadline: Duration::from_secs(20),
    };
    change(&mut settings);
    ReapiClient::new(&GrpcTarget::new(&connect_settings(port)).unwrap(), settings)
}

/// The settings for a connection to this port.
pub(crate) fn connect_settings(port: u16) -> ConnectSettings {
    ConnectSettings {
        url: format!("grpc://127.0.0.1:{port}"),
        ca: None,
        certificate: None,
        key: None,
        headers: Vec::new(),
        connect_timeout: Duration::from_secs(10),
    }
}

#[derive(Clone)]
struct Service(Arc<FakeServerState>);

impl Service {
    /// Records a call, and returns how the server fails.
    async fn enter(&self, method: &str, what: &str) -> Result<ServerFault, Status> {
        self.0.requests.lock().unwrap().push(format!("{method} {what}"));
        let fault = *self.0.fault.lock().unwrap();
        match fault {
            ServerFault::Hangs => pending().await,
            ServerFault::NoBatches if !method.starts_with("cap") => {
                Err(Status::resource_exhausted("no"))
            }
            ServerFault::Busy => Err(retryable_status(Code::ResourceExhausted, "later".to_owned())),
            _ => Ok(fault),
        }
    }

    fn get(&self, name: &str) -> Result<Bytes, Status> {
        let blob = self.0.blobs.lock().unwrap().get(name).cloned();
        blob.ok_or_else(|| Status::not_found(format!("{name} not found")))
    }
}

/// The digest in a request.
fn sent_digest(function: i32, digest: Option<&reapi::Digest>) -> Digest {
    parse_digest(digest, parse_digest_function(function).unwrap()).unwrap()
}

fn other() -> reapi::Digest {
    let other = Digest::of(b"not in the request");
    reapi::Digest { hash: other.hex(), size_bytes: other.size_i64() }
}

/// Changes the answers as the fault says.
fn apply_fault<T: Clone>(fault: ServerFault, mut answers: Vec<T>, stranger: T) -> Vec<T> {
    match fault {
        ServerFault::Fewer => answers.into_iter().step_by(2).collect(),
        ServerFault::More => {
            answers.extend(answers.clone());
            answers.push(stranger);
            answers.reverse();
            answers
        }
        _ => answers,
    }
}

fn refuse_large_message(fault: ServerFault, is_large: bool) -> Result<(), Status> {
    match fault == ServerFault::SmallBatches && is_large {
        true => Err(Status::resource_exhausted("grpc: received message larger than max")),
        false => Ok(()),
    }
}

fn compress(blob: &[u8]) -> Bytes {
    let mut packer = ZstdStreamCompressor::new().unwrap();
    let mut packed = packer.compress(blob).unwrap().to_vec();
    packed.extend_from_slice(&packer.finish().unwrap());
    packed.into()
}

#[tonic::async_trait]
impl ContentAddressableStorage for Service {
    async fn find_missing_blobs(
        &self,
        request: Request<FindMissingBlobsRequest>,
    ) -> Result<Response<FindMissingBlobsResponse>, Status> {
        let request = request.into_inner();
        let fault = self.enter("find", &request.instance_name).await?;
        refuse_large_message(fault, request.blob_digests.len() > 1000)?;
        let blobs = self.0.blobs.lock().unwrap();
        let mut missing = request.blob_digests;
        missing.retain(|digest| {
            let digest = sent_digest(request.digest_function, Some(digest));
            !blobs.contains_key(&digest.to_string())
        });
        if fault == ServerFault::NoDigest {
            missing.push(reapi::Digest { hash: "xyz".to_owned(), size_bytes: 1 });
        }
        let missing_blob_digests = apply_fault(fault, missing, other());
        Ok(Response::new(FindMissingBlobsResponse { missing_blob_digests }))
    }

    async fn batch_update_blobs(
        &self,
        request: Request<BatchUpdateBlobsRequest>,
    ) -> Result<Response<BatchUpdateBlobsResponse>, Status> {
        let request = request.into_inner();
        let fault = self.enter("update", &request.instance_name).await?;
        let bytes: usize = request.requests.iter().map(|one| one.data.len()).sum();
        refuse_large_message(fault, bytes > 100_000)?;
        let answer = |digest, code: Code| batch_update_blobs_response::Response {
            digest: Some(digest),
            status: Some(rpc::Status { code: code as i32, ..Default::default() }),
        };
        let responses = request.requests.into_iter().map(|one| {
            let digest = sent_digest(request.digest_function, one.digest.as_ref());
            let good = digest.matches(&one.data);
            if good {
                self.0.blobs.lock().unwrap().insert(digest.to_string(), one.data);
            }
            answer(one.digest.unwrap(), if good { Code::Ok } else { Code::InvalidArgument })
        });
        let responses = apply_fault(fault, responses.collect(), answer(other(), Code::Internal));
        Ok(Response::new(BatchUpdateBlobsResponse { responses }))
    }

    async fn batch_read_blobs(
        &self,
        request: Request<BatchReadBlobsRequest>,
    ) -> Result<Response<BatchReadBlobsResponse>, Status> {
        let request = request.into_inner();
        let fault = self.enter("batch", &request.instance_name).await?;
        let bytes: i64 = request.digests.iter().map(|one| one.size_bytes).sum();
        refuse_large_message(fault, bytes > 100_000)?;
        let responses = request.digests.into_iter().map(|digest| {
            let mut one = batch_read_blobs_response::Response::default();
            let named = sent_digest(request.digest_function, Some(&digest));
            match self.get(&named.to_string()) {
                Ok(blob) if fault == ServerFault::Longer => {
                    one.data = [&blob[..], b"x"].concat().into()
                }
                Ok(blob) => one.data = blob,
                Err(_) => {
                    let code = Code::NotFound as i32;
                    one.status = Some(rpc::Status { code, ..Default::default() });
                }
            }
            one.digest = Some(digest);
            one
        });
        let stranger = batch_read_blobs_response::Response {
            digest: Some(other()),
            data: Bytes::from_static(b"x"),
            ..Default::default()
        };
        let responses = apply_fault(fault, responses.collect(), stranger);
        Ok(Response::new(BatchReadBlobsResponse { responses }))
    }
}

#[tonic::async_trait]
impl ByteStream for Service {
    async fn read(
        &self,
        request: Request<ReadRequest>,
    ) -> Result<Response<BoxStream<'static, Result<ReadResponse, Status>>>, Status> {
        let request = request.into_inner();
        let fault = self.enter("read", &request.resource_name).await?;
        let (before, name) = request.resource_name.rsplit_once("blobs/").unwrap();
        let is_packed = before.ends_with("compressed-");
        let blob = self.get(name.trim_start_matches("zstd/"))?;
        let mut bytes = blob.slice(usize::try_from(request.read_offset).unwrap()..).to_vec();
        match fault {
            ServerFault::Longer => bytes.push(0),
            ServerFault::Shorter => drop(bytes.pop()),
            ServerFault::Bomb => bytes = vec![0; 64 << 20],
            _ => {}
        }
        let mut bytes = if is_packed { compress(&bytes) } else { bytes.into() };
        if fault == ServerFault::HangsHalfway {
            bytes.truncate(bytes.len() / 2);
        }
        let piece_bytes = if fault == ServerFault::Trickles { 1 } else { 100_000 };
        let pieces: Vec<_> = bytes
            .chunks(piece_bytes)
            .map(|piece| Ok(ReadResponse { data: Bytes::copy_from_slice(piece) }))
            .collect();
        let pieces = stream::iter(pieces);
        if fault == ServerFault::HangsHalfway {
            return Ok(Response::new(pieces.chain(stream::pending()).boxed()));
        }
        if fault == ServerFault::Trickles {
            let slowly = pieces.then(|piece| async {
                tokio::time::sleep(Duration::from_millis(5)).await;
                piece
            });
            return Ok(Response::new(slowly.boxed()));
        }
        Ok(Response::new(pieces.boxed()))
    }

    async fn write(
        &self,
        request: Request<Streaming<WriteRequest>>,
    ) -> Result<Response<WriteResponse>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap();
        let fault = self.enter("write", &first.resource_name).await?;
        if fault == ServerFault::TakesNothing {
            pending::<()>().await;
        }
        let (before, name) = first.resource_name.rsplit_once("blobs/").unwrap();
        let is_packed = before.ends_with("compressed-");
        let name = name.trim_start_matches("zstd/").to_owned();
        let size = name.rsplit_once('/').unwrap().1.parse().unwrap();
        if self.get(&name).is_ok() {
            let committed_size = if is_packed { -1 } else { size };
            return Ok(Response::new(WriteResponse { committed_size }));
        }
        let (mut bytes, mut next) = (Vec::new(), Some(first));
        loop {
            let Some(message) = next else { return Err(Status::cancelled("not finished")) };
            assert_eq!(message.write_offset, i64::try_from(bytes.len()).unwrap());
            assert!(message.data.len() <= 1 << 20);
            bytes.extend_from_slice(&message.data);
            if message.finish_write {
                break;
            }
            next = messages.message().await?;
        }
        let sent = i64::try_from(bytes.len()).unwrap();
        let blob = if is_packed { decompress(bytes, u64::try_from(size).unwrap()) } else { bytes };
        if DigestFunction::split_name(&name).0.digest(&blob).to_string() != name {
            return Err(Status::invalid_argument("another hash"));
        }
        self.0.blobs.lock().unwrap().insert(name, blob.into());
        let less = i64::from(fault == ServerFault::KeepsLess);
        Ok(Response::new(WriteResponse { committed_size: sent - less }))
    }

    async fn query_write_status(
        &self,
        _: Request<QueryWriteStatusRequest>,
    ) -> Result<Response<QueryWriteStatusResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

fn decompress(packed: Vec<u8>, size: u64) -> Vec<u8> {
    let mut unpacker = ZstdDecompressor::new(size, UPSTREAM_WINDOW_LOG_MAX).unwrap();
    unpacker.feed(packed.into()).unwrap();
    let mut blob = Vec::new();
    while let Some(piece) = unpacker.next().unwrap() {
        blob.extend_from_slice(&piece);
    }
    assert!(unpacker.is_complete());
    blob
}

#[tonic::async_trait]
impl ActionCache for Service {
    async fn get_action_result(
        &self,
        request: Request<GetActionResultRequest>,
    ) -> Result<Response<ActionResult>, Status> {
        let request = request.into_inner();
        self.enter("get action", &request.instance_name).await?;
        let action = sent_digest(request.digest_function, request.action_digest.as_ref());
        let key = self.0.result_key(&request.instance_name, action);
        let result = self.0.actions.lock().unwrap().get(&key).cloned();
        result.map(Response::new).ok_or_else(|| Status::not_found("no result"))
    }

    async fn update_action_result(
        &self,
        request: Request<UpdateActionResultRequest>,
    ) -> Result<Response<ActionResult>, Status> {
        let request = request.into_inner();
        self.enter("put action", &request.instance_name).await?;
        let action = sent_digest(request.digest_function, request.action_digest.as_ref());
        let key = self.0.result_key(&request.instance_name, action);
        let result = request.action_result.unwrap();
        self.0.actions.lock().unwrap().insert(key, result.clone());
        Ok(Response::new(result))
    }
}

#[tonic::async_trait]
impl Capabilities for Service {
    async fn get_capabilities(
        &self,
        request: Request<GetCapabilitiesRequest>,
    ) -> Result<Response<ServerCapabilities>, Status> {
        let token = request.metadata().get("x-token").map(|value| value.to_str().unwrap());
        self.0.tokens.lock().unwrap().extend(token.map(str::to_owned));
        let fault = self.enter("capabilities", &request.get_ref().instance_name).await?;
        if fault == ServerFault::NoCapabilities {
            return Err(Status::unimplemented("an old server"));
        }
        if fault == ServerFault::CapabilitiesHang {
            pending::<()>().await;
        }
        let cache_capabilities = Some(self.0.cache_capabilities.lock().unwrap().clone());
        Ok(Response::new(ServerCapabilities { cache_capabilities, ..Default::default() }))
    }
}
