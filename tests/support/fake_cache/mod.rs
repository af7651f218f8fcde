//! A small REAPI cache in memory, as the upstream of a node. It works correctly until a test sets
//! faults: wrong answers, failing calls, delays. It knows SHA-256 only, and no compression.

use super::{client::digest, proxy::SOCKET_BUFFER_BYTES};
use bytes::Bytes;
use prost::Message;
use proto::{
    any::any,
    bytestream::byte_stream_server::ByteStreamServer,
    reapi::{
        ActionResult, Digest, OutputFile, action_cache_server::ActionCacheServer,
        capabilities_server::CapabilitiesServer,
        content_addressable_storage_server::ContentAddressableStorageServer,
    },
    rpc,
};
use rustix::net::sockopt::set_socket_send_buffer_size;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{net::TcpListener, sync::oneshot};
use tonic::{
    Code, Status,
    metadata::MetadataMap,
    transport::{Certificate, Identity, Server, ServerTlsConfig, server::TcpIncoming},
};

mod services;

/// Where the cache listens, and what it requires of its clients.
#[derive(Clone, Debug)]
pub struct FakeCacheOptions {
    /// By default a free port of 127.0.0.1.
    pub listen: SocketAddr,
    /// A header (name in lower case, value) that every call needs; others are UNAUTHENTICATED.
    pub header: Option<(&'static str, String)>,
    /// Its certificate and key. Without them it speaks plain text.
    pub tls: Option<Identity>,
    /// With TLS: every client needs a certificate of this CA.
    pub client_ca: Option<Certificate>,
}

impl Default for FakeCacheOptions {
    fn default() -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        Self { listen, header: None, tls: None, client_ca: None }
    }
}

/// What is wrong with the cache: by default nothing. Faults can be combined.
#[derive(Clone, Debug, Default)]
pub struct CacheFaults {
    /// Corrupts every blob that Read or BatchReadBlobs returns.
    pub all_wrong_bytes: Option<WrongBytes>,
    /// Corrupts single blobs, by hash. It has precedence over `all_wrong_bytes`.
    pub wrong_bytes: BTreeMap<String, WrongBytes>,
    /// Makes FindMissingBlobs answer wrongly.
    pub wrong_missing: Option<WrongMissing>,
    /// Makes GetActionResult answer wrongly for every action, known or not.
    pub wrong_result: Option<WrongResult>,
    /// Makes calls fail, whatever they ask for.
    pub call_failure: Option<CallFailure>,
    /// Delays the first byte of a Read, and the response to any other call.
    pub first_byte_delay: Duration,
    /// Ends reads early with UNAVAILABLE.
    pub read_interruption: Option<ReadInterruption>,
}

/// How the bytes of a blob differ from what its digest says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongBytes {
    /// Every bit is flipped.
    SameLength,
    /// The last byte is missing.
    Shorter,
    /// One byte is added.
    Longer,
    /// One bit of the last byte is flipped.
    LastByte,
}

/// A wrong answer to FindMissingBlobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongMissing {
    /// The cache claims to have every blob.
    Nothing,
    /// The cache claims to have no blob.
    Everything,
}

/// An error that is added to the stored result, or to an empty one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongResult {
    /// An output file whose blob the cache does not have.
    MissingBlob,
    /// An output directory whose tree the cache does not have.
    MissingTree,
    /// An output file without a digest.
    NoDigest,
    /// An output file whose hash is not hexadecimal.
    InvalidHash,
    /// An output file of -1 bytes.
    NegativeSize,
    /// An output file at `../escape`.
    ParentPath,
    /// An output file at `/absolute`.
    AbsolutePath,
    /// An output file without a path.
    EmptyPath,
}

impl WrongResult {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::MissingBlob,
        Self::MissingTree,
        Self::NoDigest,
        Self::InvalidHash,
        Self::NegativeSize,
        Self::ParentPath,
        Self::AbsolutePath,
        Self::EmptyPath,
    ];
}

/// Which calls fail, and how.
#[derive(Clone, Debug)]
pub struct CallFailure {
    /// The status code.
    pub code: Code,
    /// The delay in a RetryInfo of the status.
    pub retry_after: Option<Duration>,
    /// How many of the calls fail.
    pub which: FailedCalls,
    /// Only calls of this method fail, as `Read`.
    pub method: Option<&'static str>,
}

/// How many of the calls fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedCalls {
    /// All of them.
    All,
    /// This many from now on.
    Next(u32),
    /// About one in two, chosen by a pseudo-random sequence.
    Half {
        /// Determines the sequence.
        seed: u64,
    },
}

impl CallFailure {
    /// All calls of all methods fail with this code, without RetryInfo.
    #[must_use]
    pub const fn all_calls(code: Code) -> Self {
        Self { code, retry_after: None, which: FailedCalls::All, method: None }
    }

    /// The next calls fail with UNAVAILABLE and a RetryInfo.
    #[must_use]
    pub const fn next_unavailable(calls: u32, retry_after: Duration) -> Self {
        let retry_after = Some(retry_after);
        Self { code: Code::Unavailable, retry_after, which: FailedCalls::Next(calls), method: None }
    }

    /// About half of the calls fail with UNAVAILABLE.
    #[must_use]
    pub const fn half_unavailable(seed: u64) -> Self {
        let which = FailedCalls::Half { seed };
        Self { code: Code::Unavailable, retry_after: None, which, method: None }
    }
}

/// Reads that end early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadInterruption {
    /// How many bytes the client gets before.
    pub after_bytes: usize,
    /// How many reads end early.
    pub times: u32,
}

#[derive(Default)]
struct State {
    blobs: BTreeMap<String, Bytes>,
    results: BTreeMap<String, ActionResult>,
    faults: CacheFaults,
    call_counts: BTreeMap<&'static str, u64>,
    instances: BTreeSet<String>,
}

/// The gRPC services. They share their state with the test.
#[derive(Clone)]
struct FakeServices {
    state: Arc<Mutex<State>>,
    header: Option<(&'static str, String)>,
}

/// A running cache, stopped with its connections when it is dropped.
pub struct FakeCache {
    address: SocketAddr,
    services: FakeServices,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl FakeCache {
    /// Starts a cache on a free port of 127.0.0.1, in plain text.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(FakeCacheOptions::default())
    }

    /// Starts a cache with options. Called inside `Host::enter`, it runs on that host.
    #[must_use]
    pub fn start_with(options: FakeCacheOptions) -> Self {
        let services = FakeServices { state: Arc::default(), header: options.header.clone() };
        let own = services.clone();
        let (ready, address) = mpsc::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            runtime.block_on(async move {
                let listener = TcpListener::bind(options.listen).await;
                let listener = listener.expect("the address of the fake cache");
                // Its connections inherit this.
                set_socket_send_buffer_size(&listener, SOCKET_BUFFER_BYTES)
                    .expect("an option that every socket has");
                let address = listener.local_addr().expect("a bound socket");
                let server = serve(own, &options, listener);
                ready.send(address).expect("the starter waits");
                tokio::select! {
                    served = server => served.expect("the fake cache serves"),
                    _ = stopped => {}
                }
            });
            // Connections are tasks of the runtime and end with it.
            drop(runtime);
        };
        let thread = thread::Builder::new().name("fake cache".into()).spawn(run).expect("a thread");
        let address = address.recv().expect("the fake cache listens");
        Self { address, services, stop: Some(stop), thread: Some(thread) }
    }

    /// Where it listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the faults, for calls from now on: `set_faults(|faults| faults.wrong_missing = …)`.
    pub fn set_faults(&self, change: impl FnOnce(&mut CacheFaults)) {
        change(&mut self.services.state().faults);
    }

    /// Makes the cache work correctly again.
    pub fn clear_faults(&self) {
        self.set_faults(|faults| *faults = CacheFaults::default());
    }

    /// How many calls of a method came so far, as `Read`, also those that failed.
    #[must_use]
    pub fn call_count(&self, method: &str) -> u64 {
        self.services.state().call_counts.get(method).copied().unwrap_or_default()
    }

    /// How many calls came so far, by method.
    #[must_use]
    pub fn call_counts(&self) -> BTreeMap<&'static str, u64> {
        self.services.state().call_counts.clone()
    }

    /// The instance names in the calls so far.
    #[must_use]
    pub fn instances(&self) -> BTreeSet<String> {
        self.services.state().instances.clone()
    }

    /// The blobs that it has, by hash. The empty blob is not listed, though it can be read.
    #[must_use]
    pub fn blobs(&self) -> BTreeMap<String, Bytes> {
        self.services.state().blobs.clone()
    }

    /// The results that it has, by the hash of the action.
    #[must_use]
    pub fn results(&self) -> BTreeMap<String, ActionResult> {
        self.services.state().results.clone()
    }

    /// Adds a blob without a call.
    pub fn put(&self, blob: impl Into<Bytes>) -> Digest {
        let blob = blob.into();
        let digest = digest(&blob);
        self.services.state().blobs.insert(digest.hash.clone(), blob);
        digest
    }

    /// Adds a result without a call.
    pub fn put_result(&self, action: &Digest, result: ActionResult) {
        self.services.state().results.insert(action.hash.clone(), result);
    }

    /// Removes a blob, and returns whether the cache had it.
    #[must_use]
    pub fn remove(&self, digest: &Digest) -> bool {
        self.services.state().blobs.remove(&digest.hash).is_some()
    }

    /// Removes all blobs and results.
    pub fn clear(&self) {
        let mut state = self.services.state();
        state.blobs.clear();
        state.results.clear();
    }
}

impl Drop for FakeCache {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was printed where it happened.
            let _ = thread.join();
        }
    }
}

async fn serve(
    services: FakeServices,
    options: &FakeCacheOptions,
    listener: TcpListener,
) -> Result<(), tonic::transport::Error> {
    let mut server = Server::builder();
    if let Some(identity) = &options.tls {
        let mut tls = ServerTlsConfig::new().identity(identity.clone());
        if let Some(ca) = &options.client_ca {
            tls = tls.client_ca_root(ca.clone());
        }
        server = server.tls_config(tls)?;
    }
    server
        .add_service(ContentAddressableStorageServer::new(services.clone()))
        .add_service(ByteStreamServer::new(services.clone()))
        .add_service(ActionCacheServer::new(services.clone()))
        .add_service(CapabilitiesServer::new(services))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)))
        .await
}

impl FakeServices {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a call and fails it if a fault or the missing header says so. Returns how long the
    /// response has to wait.
    fn admit_call(
        &self,
        method: &'static str,
        instance: &str,
        metadata: &MetadataMap,
    ) -> Result<Duration, Status> {
        let mut state = self.state();
        *state.call_counts.entry(method).or_default() += 1;
        if let Some((name, value)) = &self.header {
            let given = metadata.get(*name).and_then(|given| given.to_str().ok());
            if given != Some(value) {
                return Err(Status::unauthenticated(format!("{name} is missing or wrong")));
            }
        }
        state.instances.insert(instance.to_owned());
        if let Some(failing) = &mut state.faults.call_failure
            && failing.method.is_none_or(|only| only == method)
            && failing.which.next_fails()
        {
            return Err(failing.status());
        }
        Ok(state.faults.first_byte_delay)
    }

    /// The bytes of a blob, corrupted if a fault says so.
    fn blob_to_send(&self, wanted: &Digest) -> Result<Bytes, Status> {
        let state = self.state();
        let blob = match state.blobs.get(&wanted.hash) {
            Some(blob) => blob.clone(),
            None if *wanted == digest(b"") => Bytes::new(),
            None => return Err(Status::not_found(format!("no blob {}", wanted.hash))),
        };
        let wrong =
            state.faults.wrong_bytes.get(&wanted.hash).copied().or(state.faults.all_wrong_bytes);
        Ok(wrong.map_or(blob.clone(), |wrong| wrong.corrupt(&blob)))
    }
}

impl FailedCalls {
    fn next_fails(&mut self) -> bool {
        match self {
            Self::All => true,
            Self::Next(left) => {
                let now = *left > 0;
                *left = left.saturating_sub(1);
                now
            }
            Self::Half { seed } => {
                // A step of SplitMix64, of which the highest bit decides.
                *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
                let mixed = (*seed ^ (*seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                mixed >> 63 == 1
            }
        }
    }
}

impl CallFailure {
    fn status(&self) -> Status {
        let message = "a fault of the test";
        let Some(delay) = self.retry_after else { return Status::new(self.code, message) };
        let retry = rpc::RetryInfo { retry_delay: delay.try_into().ok() };
        let details = vec![any(&retry)];
        let status = rpc::Status { code: self.code as i32, message: message.into(), details };
        Status::with_details(self.code, message, status.encode_to_vec().into())
    }
}

impl WrongBytes {
    fn corrupt(self, blob: &[u8]) -> Bytes {
        let mut wrong = blob.to_vec();
        match self {
            Self::SameLength => wrong.iter_mut().for_each(|byte| *byte = !*byte),
            Self::Shorter => drop(wrong.pop()),
            Self::Longer => wrong.push(0),
            Self::LastByte => wrong.iter_mut().next_back().into_iter().for_each(|byte| *byte ^= 1),
        }
        wrong.into()
    }
}

impl WrongResult {
    fn corrupt(self, mut result: ActionResult) -> ActionResult {
        let absent = digest(b"a blob that the cache does not have");
        let mut file = OutputFile { path: "out".into(), ..Default::default() };
        file.digest = Some(absent.clone());
        match self {
            Self::MissingBlob => {}
            Self::MissingTree => {
                result.output_directories.push(proto::reapi::OutputDirectory {
                    path: "tree".into(),
                    tree_digest: Some(absent),
                    ..Default::default()
                });
                return result;
            }
            Self::NoDigest => file.digest = None,
            Self::InvalidHash => {
                file.digest = Some(Digest { hash: "no hash".into(), size_bytes: 1 })
            }
            Self::NegativeSize => file.digest = Some(Digest { size_bytes: -1, ..absent }),
            // The empty blob is always there, so that only the path is wrong.
            Self::ParentPath | Self::AbsolutePath | Self::EmptyPath => {
                file.digest = Some(digest(b""));
                file.path = match self {
                    Self::ParentPath => "../escape",
                    Self::AbsolutePath => "/absolute",
                    _ => "",
                }
                .into();
            }
        }
        result.output_files.push(file);
        result
    }
}
