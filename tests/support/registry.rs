//! A registry of container images on this machine, by plain HTTP. It sends layers from another
//! port, as registries with a storage host do, and fails as a test wants.

use super::client::digest;
use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

const TOKEN: &str = "Bearer a-token-of-the-test";
/// Answers to one request are this many bytes at most where a layer is cut.
const CUT_BYTES: usize = 1000;

/// A request that the registry got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryRequest {
    /// `GET`, `HEAD` or `POST`.
    pub method: String,
    /// With the query.
    pub path: String,
    /// The header with the token or the login; may be empty.
    pub authorization: String,
    /// Whether it went to the port that has the layers.
    pub to_storage: bool,
    /// The body of a POST.
    pub body: String,
}

/// The status with further header lines, and the body.
pub type RegistryResponse = (String, Vec<u8>);
type Interceptor = Box<dyn Fn(&RegistryRequest) -> Option<RegistryResponse> + Send>;

#[derive(Default)]
struct State {
    /// Manifests and layers, by the last part of their path.
    contents: BTreeMap<String, Vec<u8>>,
    /// What clients have to show where they get a token.
    login: Option<String>,
    failures: u32,
    cuts: u32,
    is_silent: bool,
    /// Whether only layers are never answered.
    has_silent_storage: bool,
    interceptor: Option<Interceptor>,
    requests: Vec<RegistryRequest>,
}

/// A running registry. It stops when this is dropped.
pub struct Registry {
    address: SocketAddr,
    storage: SocketAddr,
    state: Arc<Mutex<State>>,
    stop: Arc<AtomicBool>,
}

impl Registry {
    /// Starts an empty registry on free ports of 127.0.0.1.
    #[must_use]
    pub fn start() -> Self {
        let bind = || TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let (registry, storage) = (bind(), bind());
        let address = |listener: &TcpListener| listener.local_addr().expect("a bound socket");
        let running = Self {
            address: address(&registry),
            storage: address(&storage),
            state: Arc::default(),
            stop: Arc::default(),
        };
        for listener in [registry, storage] {
            let (state, stop) = (running.state.clone(), running.stop.clone());
            let (own, storage) = (running.address, running.storage);
            thread::spawn(move || {
                for connection in listener.incoming().flatten() {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let state = state.clone();
                    // A client that is gone needs no answer.
                    thread::spawn(move || drop(answer(connection, &state, (own, storage))));
                }
            });
        }
        running
    }

    /// HOST:PORT, with which the names of its images begin.
    #[must_use]
    pub fn host(&self) -> String {
        self.address.to_string()
    }

    /// Adds an image with these layers for this machine, and returns its digest.
    pub fn add_image(&self, tag: &str, layers: &[Vec<u8>]) -> String {
        let mut state = self.state();
        let mut add = |content: Vec<u8>| {
            let name = format!("sha256:{}", digest(&content).hash);
            let part = format!(r#""digest": "{name}", "size": {}"#, content.len());
            state.contents.insert(name.clone(), content);
            (name, part)
        };
        let layers = layers.iter().map(|layer| format!("{{{}}}", add(layer.clone()).1));
        let layers = layers.collect::<Vec<_>>().join(", ");
        let (_, image) = add(format!(r#"{{"schemaVersion": 2, "layers": [{layers}]}}"#).into());
        let platforms = ["s390x", "amd64", "arm64"].map(|architecture| {
            let platform = format!(r#"{{"os": "linux", "architecture": "{architecture}"}}"#);
            format!(r#"{{{image}, "platform": {platform}}}"#)
        });
        let index = format!(r#"{{"manifests": [{}]}}"#, platforms.join(", "));
        let (name, _) = add(index.clone().into());
        state.contents.insert(tag.to_owned(), index.into());
        name
    }

    /// Adds a blob or a manifest, and returns its digest.
    pub fn add(&self, content: &[u8]) -> String {
        let name = format!("sha256:{}", digest(content).hash);
        self.state().contents.insert(name.clone(), content.to_vec());
        name
    }

    /// Lets a tag name the manifest with this digest.
    pub fn tag(&self, tag: &str, digest: &str) {
        let mut state = self.state();
        let manifest = state.contents[digest].clone();
        state.contents.insert(tag.to_owned(), manifest);
    }

    /// From now on `respond` sees each request first. The registry answers if it returns `None`.
    pub fn intercept(
        &self,
        respond: impl Fn(&RegistryRequest) -> Option<RegistryResponse> + Send + 'static,
    ) {
        self.state().interceptor = Some(Box::new(respond));
    }

    /// From now on clients need a token, and get it with this header.
    pub fn require_login(&self, authorization: String) {
        self.state().login = Some(authorization);
    }

    /// Answers the next requests with 503.
    pub fn fail(&self, requests: u32) {
        self.state().failures = requests;
    }

    /// Closes the connection within the next layers.
    pub fn cut_layers(&self, count: u32) {
        self.state().cuts = count;
    }

    /// Answers nothing any more.
    pub fn fall_silent(&self) {
        self.state().is_silent = true;
    }

    /// Sends no layer any more.
    pub fn hold_layers(&self) {
        self.state().has_silent_storage = true;
    }

    /// All requests since the last call.
    #[must_use]
    pub fn take_requests(&self) -> Vec<RegistryRequest> {
        std::mem::take(&mut self.state().requests)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for address in [self.address, self.storage] {
            // Wakes the thread that waits for connections.
            drop(TcpStream::connect(address));
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Answers one request and closes the connection.
fn answer(
    connection: TcpStream,
    state: &Mutex<State>,
    (own, storage): (SocketAddr, SocketAddr),
) -> std::io::Result<()> {
    let (request, from) = read_request(&connection, connection.local_addr()? == storage)?;
    let to_storage = request.to_storage;
    let mut state = lock(state);
    state.requests.push(request.clone());
    if state.is_silent || to_storage && state.has_silent_storage {
        drop(state);
        // Until the client gives up.
        return (&connection).read(&mut [0]).map(drop);
    }
    let intercepted = state.interceptor.as_ref().and_then(|respond| respond(&request));
    let (head, mut body) =
        intercepted.unwrap_or_else(|| respond(&mut state, &request, (own, storage), from));
    let length = body.len();
    if request.method == "HEAD" {
        body.clear();
    }
    if to_storage && state.cuts > 0 && length > CUT_BYTES {
        state.cuts -= 1;
        body.truncate(CUT_BYTES);
    }
    drop(state);
    let head = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    (&connection).write_all(head.as_bytes())?;
    (&connection).write_all(&body)
}

/// Reads a request, and the first byte that it asks for.
fn read_request(
    connection: &TcpStream,
    to_storage: bool,
) -> std::io::Result<(RegistryRequest, usize)> {
    let mut reader = BufReader::new(connection);
    let mut lines = reader.by_ref().lines();
    let line = lines.next().transpose()?.unwrap_or_default();
    let [method, path] = [0, 1].map(|at| line.split(' ').nth(at).unwrap_or_default().to_owned());
    let (mut authorization, mut from, mut length) = (String::new(), 0, 0);
    for header in lines {
        let header = header?;
        let Some((name, value)) = header.split_once(": ") else { break };
        match &*name.to_ascii_lowercase() {
            "authorization" => value.clone_into(&mut authorization),
            "content-length" => length = value.parse().expect("a length"),
            "range" => {
                let start = value.trim_start_matches("bytes=").trim_end_matches('-');
                from = start.parse().expect("the start of a range");
            }
            _ => {}
        }
    }
    let body = std::io::read_to_string(reader.take(length))?;
    Ok((RegistryRequest { method, path, authorization, to_storage, body }, from))
}

fn respond(
    state: &mut State,
    request: &RegistryRequest,
    (own, storage): (SocketAddr, SocketAddr),
    from: usize,
) -> RegistryResponse {
    let RegistryRequest { path, authorization, to_storage, .. } = request;
    if state.failures > 0 {
        state.failures -= 1;
        return ("503 Service Unavailable".to_owned(), Vec::new());
    }
    if path.starts_with("/token?") {
        return match state.login.as_ref() == Some(authorization) {
            true => {
                let token = TOKEN.trim_start_matches("Bearer ");
                ("200 OK".to_owned(), format!(r#"{{"token": "{token}"}}"#).into())
            }
            false => ("401 Unauthorized".to_owned(), Vec::new()),
        };
    }
    if state.login.is_some() && authorization != TOKEN && !to_storage {
        let challenge = format!(r#"Bearer realm="http://{own}/token",service="test""#);
        return (format!("401 Unauthorized\r\nwww-authenticate: {challenge}"), Vec::new());
    }
    if path.contains("/blobs/") && !to_storage {
        let location = format!("http://{storage}{path}?signature=1");
        return (format!("307 Temporary Redirect\r\nlocation: {location}"), Vec::new());
    }
    let name = path.split('?').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    match state.contents.get(name) {
        Some(content) if from > 0 => ("206 Partial Content".to_owned(), content[from..].to_vec()),
        Some(content) => {
            let head = format!("200 OK\r\ndocker-content-digest: sha256:{}", digest(content).hash);
            (head, content.clone())
        }
        None => ("404 Not Found".to_owned(), Vec::new()),
    }
}
