//! A gRPC client that sends encoded messages and returns encoded replies, after a check of the
//! status.

use std::{cell::RefCell, collections::VecDeque, fmt, rc::Rc, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use tonic::{
    Code, Extensions, Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::{HeaderValue, uri::PathAndQuery},
    metadata::{KeyAndValueRef, MetadataMap},
    transport::{Channel, Endpoint},
};

use crate::{
    build_headers::{CallHeaders, Invocation, METADATA_HEADER, TIMEOUT_HEADER},
    http2::{Call, CallSpacing, Http2Connection},
};

/// A message up to this length is copied behind its prefix, which is cheaper than a piece of its
/// own.
const COPIED_LEN_MAX: usize = 1024;
/// Receive window of a stream, in bytes: large enough not to limit any row.
const STREAM_WINDOW: u32 = 4 << 20;
/// Receive window of a connection, in bytes.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The largest accepted message, in bytes.
const MESSAGE_LEN_MAX: usize = 64 << 20;
/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An upload with more messages has no deadline: on a busy server it may take minutes.
const TIMED_MESSAGES_MAX: usize = 64;

/// The RPC methods that are measured or needed to prepare.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RpcMethod {
    GetCapabilities,
    FindMissingBlobs,
    BatchUpdateBlobs,
    BatchReadBlobs,
    SplitBlob,
    Read,
    Write,
    GetActionResult,
    UpdateActionResult,
    Execute,
    /// ringforge's own method: the nodes of the cluster.
    View,
}

impl RpcMethod {
    const fn path(self) -> &'static str {
        match self {
            Self::GetCapabilities => {
                "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities"
            }
            Self::FindMissingBlobs => {
                "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs"
            }
            Self::BatchUpdateBlobs => {
                "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs"
            }
            Self::BatchReadBlobs => {
                "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs"
            }
            Self::SplitBlob => {
                "/build.bazel.remote.execution.v2.ContentAddressableStorage/SplitBlob"
            }
            Self::Read => "/google.bytestream.ByteStream/Read",
            Self::Write => "/google.bytestream.ByteStream/Write",
            Self::GetActionResult => "/build.bazel.remote.execution.v2.ActionCache/GetActionResult",
            Self::UpdateActionResult => {
                "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult"
            }
            Self::Execute => "/build.bazel.remote.execution.v2.Execution/Execute",
            Self::View => "/ringforge.v1.Cluster/View",
        }
    }
}

/// One message to send: its encoded fields, and a payload that is copied only once, into the buffer
/// of the connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UploadFrame {
    pub head: Bytes,
    pub payload: Bytes,
}

impl From<Bytes> for UploadFrame {
    fn from(head: Bytes) -> Self {
        Self { head, payload: Bytes::new() }
    }
}

/// A server at `address`, HOST:PORT, without TLS.
pub fn plain_endpoint(address: &str) -> Result<Endpoint> {
    endpoint("http", address)
}

/// A server at `address`, HOST:PORT. The scheme is `http` or `https`.
pub fn endpoint(scheme: &str, address: &str) -> Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
        .with_context(|| format!("invalid address {address}: expected HOST:PORT"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(endpoint)
}

/// How a client makes its calls. By default it imitates Bazel, with this crate's HTTP/2 client.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientStyle {
    /// Calls have no RequestMetadata and no deadline, and concurrent ones are written together.
    pub bare_calls: bool,
    /// Uses tonic also without TLS.
    pub library_client: bool,
}

/// A connection. Clones share it.
#[derive(Clone)]
pub struct GrpcClient {
    transport: Transport,
    /// `None` for bare calls.
    invocation: Option<Rc<Invocation>>,
    /// The metadata of all calls; without it, each call belongs to a new action.
    action: Option<Arc<str>>,
}

#[derive(Clone)]
enum Transport {
    /// The client of this crate, which costs little CPU time and has no TLS.
    Plain(PlainClient),
    Library {
        grpc: Box<Grpc<Channel>>,
        /// Headers of each call.
        headers: MetadataMap,
    },
}

/// An address with its present connection. Servers may close one that is idle.
#[derive(Clone)]
struct PlainClient {
    authority: String,
    headers: Vec<(String, String)>,
    spacing: CallSpacing,
    connection: Rc<RefCell<Http2Connection>>,
}

impl PlainClient {
    async fn connect(
        authority: &str,
        metadata: &MetadataMap,
        spacing: CallSpacing,
    ) -> Result<Self> {
        let header = |header: KeyAndValueRef<'_>| match header {
            KeyAndValueRef::Ascii(name, value) => {
                Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
            }
            KeyAndValueRef::Binary(name, value) => {
                let base64 = str::from_utf8(value.as_encoded_bytes()).ok()?;
                Some((name.as_str().to_owned(), base64.to_owned()))
            }
        };
        let headers: Vec<_> = metadata.iter().filter_map(header).collect();
        let connection = Http2Connection::open(authority, headers.clone(), spacing).await?;
        let connection = Rc::new(RefCell::new(connection));
        Ok(Self { authority: authority.to_owned(), headers, spacing, connection })
    }

    async fn call(
        &self,
        method: RpcMethod,
        headers: CallHeaders,
        frames: Vec<UploadFrame>,
    ) -> Result<Call> {
        if !self.connection.borrow().is_usable() {
            let new =
                Http2Connection::open(&self.authority, self.headers.clone(), self.spacing).await;
            self.connection.replace(new.with_context(|| format!("{method:?}"))?);
        }
        let mut body = VecDeque::new();
        for UploadFrame { head, payload } in frames {
            let len =
                u32::try_from(head.len() + payload.len()).context("the message is too long")?;
            let copied: &[u8] = if head.len() > COPIED_LEN_MAX { &[] } else { &head };
            // A flag for compression, and the length.
            let mut prefixed = Vec::with_capacity(5 + copied.len());
            prefixed.push(0);
            prefixed.extend_from_slice(&len.to_be_bytes());
            prefixed.extend_from_slice(copied);
            let rest = head.slice(copied.len()..);
            let pieces = [Bytes::from(prefixed), rest, payload];
            body.extend(pieces.into_iter().filter(|piece| !piece.is_empty()));
        }
        Ok(self.connection.borrow().call(method.path(), headers, body))
    }
}

impl GrpcClient {
    /// Opens a new connection to `address`, HOST:PORT, without TLS.
    pub async fn connect(address: &str) -> Result<Self> {
        Self::connect_with_headers(
            &plain_endpoint(address)?,
            MetadataMap::new(),
            ClientStyle::default(),
        )
        .await
    }

    /// Opens a new connection to `endpoint`, on which each call has `headers`.
    pub async fn connect_with_headers(
        endpoint: &Endpoint,
        headers: MetadataMap,
        style: ClientStyle,
    ) -> Result<Self> {
        let uri = endpoint.uri();
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let error = || format!("cannot connect to {authority}");
        let transport = if uri.scheme_str() == Some("http") && !style.library_client {
            let spacing = if style.bare_calls { CallSpacing::Together } else { CallSpacing::Apart };
            let client = PlainClient::connect(authority, &headers, spacing).await;
            Transport::Plain(client.with_context(error)?)
        } else {
            let channel = endpoint.connect().await.with_context(error)?;
            let grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX);
            Transport::Library { grpc: Box::new(grpc), headers }
        };
        let invocation = (!style.bare_calls).then(|| Rc::new(Invocation::new()));
        Ok(Self { transport, invocation, action: None })
    }

    /// The same connection, whose calls belong to the build of `other`.
    pub(crate) fn in_build_of(self, other: &Self) -> Self {
        Self { invocation: other.invocation.clone(), ..self }
    }

    /// The same connection, for the calls of one new action.
    pub(crate) fn for_action(&self) -> Self {
        let action = self.invocation.as_ref().map(|invocation| invocation.next_action());
        Self { action, ..self.clone() }
    }

    fn call_headers(&self, method: RpcMethod, messages: usize) -> CallHeaders {
        let Some(invocation) = &self.invocation else { return Vec::new() };
        let action = self.action.clone().unwrap_or_else(|| invocation.next_action());
        let mut headers = vec![(METADATA_HEADER, action)];
        if method != RpcMethod::Execute && messages <= TIMED_MESSAGES_MAX {
            headers.push((TIMEOUT_HEADER, invocation.next_timeout()));
        }
        headers
    }

    /// Bytes that were sent on the connection. The library does not count them.
    pub fn sent_bytes(&self) -> u64 {
        match &self.transport {
            Transport::Plain(client) => client.connection.borrow().sent_bytes(),
            Transport::Library { .. } => 0,
        }
    }

    /// A call with one request and one reply.
    pub async fn unary(&self, method: RpcMethod, message: Bytes) -> Result<Bytes> {
        self.upload(method, vec![UploadFrame::from(message)]).await
    }

    /// A call with one request and a stream of replies.
    pub async fn download(&self, method: RpcMethod, message: Bytes) -> Result<Download> {
        let frames = vec![UploadFrame::from(message)];
        let own = self.call_headers(method, frames.len());
        let messages = match &self.transport {
            Transport::Plain(client) => Messages::Plain(client.call(method, own, frames).await?),
            Transport::Library { grpc, headers } => {
                let (mut grpc, path) = ready(grpc, method).await?;
                let reply = grpc.streaming(request(headers, own, frames), path, BytesCodec).await;
                let reply = reply.map_err(|status| call_error(method, &status))?;
                Messages::Library(Box::new(reply.into_inner()))
            }
        };
        Ok(Download { method, messages })
    }

    /// A call with any number of requests and one reply.
    pub async fn upload(&self, method: RpcMethod, frames: Vec<UploadFrame>) -> Result<Bytes> {
        let own = self.call_headers(method, frames.len());
        match &self.transport {
            Transport::Plain(client) => {
                let messages = Messages::Plain(client.call(method, own, frames).await?);
                let mut reply = Download { method, messages };
                let message = reply.next().await?;
                // The status comes after the message.
                ensure!(reply.next().await?.is_none(), "{method:?} returned two responses");
                message.with_context(|| format!("{method:?} returned no response"))
            }
            Transport::Library { grpc, headers } => {
                let (mut grpc, path) = ready(grpc, method).await?;
                let reply =
                    grpc.client_streaming(request(headers, own, frames), path, BytesCodec).await;
                Ok(reply.map_err(|status| call_error(method, &status))?.into_inner())
            }
        }
    }
}

async fn ready(grpc: &Grpc<Channel>, method: RpcMethod) -> Result<(Grpc<Channel>, PathAndQuery)> {
    let mut grpc = grpc.clone();
    grpc.ready().await.with_context(|| format!("{method:?}: the connection was lost"))?;
    Ok((grpc, PathAndQuery::from_static(method.path())))
}

fn request(
    common: &MetadataMap,
    own: CallHeaders,
    frames: Vec<UploadFrame>,
) -> Request<tokio_stream::Iter<std::vec::IntoIter<UploadFrame>>> {
    let mut headers = common.clone().into_headers();
    for (name, value) in own {
        headers.insert(name, HeaderValue::from_str(&value).expect("base64 or digits"));
    }
    Request::from_parts(
        MetadataMap::from_headers(headers),
        Extensions::default(),
        tokio_stream::iter(frames),
    )
}

/// The messages of one streamed reply.
pub struct Download {
    method: RpcMethod,
    messages: Messages,
}

enum Messages {
    Plain(Call),
    Library(Box<Streaming<Bytes>>),
}

impl Download {
    /// The next message; `None` after the last one, if the status is OK.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let method = self.method;
        match &mut self.messages {
            Messages::Plain(call) => call.next_message().await.map_err(|failure| {
                let (code, message) = (Code::from(failure.code), failure.message);
                CallError { method, code, message }.into()
            }),
            Messages::Library(messages) => {
                messages.message().await.map_err(|status| call_error(method, &status))
            }
        }
    }
}

/// A call that the server refused.
#[derive(Debug)]
struct CallError {
    method: RpcMethod,
    code: Code,
    message: String,
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, code, message } = self;
        write!(f, "{method:?} returned {code:?}: {message}")
    }
}

impl std::error::Error for CallError {}

fn call_error(method: RpcMethod, status: &Status) -> anyhow::Error {
    let message = status.message().to_owned();
    CallError { method, code: status.code(), message }.into()
}

/// The status with which the server has refused a call.
pub(crate) fn code_of(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref::<CallError>().map(|error| error.code)
}

/// Whether a call failed because the server does not have its method.
pub(crate) fn is_unimplemented(error: &anyhow::Error) -> bool {
    code_of(error) == Some(Code::Unimplemented)
}

/// Whether a call failed because the server does not have what it names.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    code_of(error) == Some(Code::NotFound)
}

/// A codec that leaves messages encoded.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = UploadFrame;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = UploadFrame;
    type Error = Status;

    fn encode(&mut self, frame: UploadFrame, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(frame.head.len() + frame.payload.len());
        out.put(frame.head);
        out.put(frame.payload);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // This shares the receive buffer and copies nothing.
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
