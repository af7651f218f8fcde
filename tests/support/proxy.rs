//! A TCP proxy between a node and its peer, whose faults a test switches while it runs. It forwards
//! bytes unchanged or not at all.

use bytes::Bytes;
use rustix::net::sockopt::{set_socket_linger, set_socket_recv_buffer_size};
use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc as std_mpsc,
    },
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// The size of a read.
const CHUNK_BYTES: usize = 16 << 10;
/// How many chunks of one direction of a connection a delay keeps in flight.
const CHUNKS_MAX: usize = 64;
/// The size of a socket's buffer. On loopback the kernel would let it grow to many megabytes, which
/// a slow connection needs longer to forward than a node waits for the response behind them.
pub(crate) const SOCKET_BUFFER_BYTES: usize = 256 << 10;
/// How many connections the kernel keeps until they are accepted.
const BACKLOG: u32 = 1024;
/// How many times a second a slow connection forwards something.
const STEPS_PER_SECOND: u64 = 50;

/// What is wrong with the connections. A new fault applies at once to open connections, and to
/// bytes that the proxy has read and not forwarded yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing.
    None,
    /// As if the target had been killed: nobody listens (ECONNREFUSED), and open connections are
    /// reset.
    Refuse,
    /// Connections are accepted and stay open, but nothing is forwarded, not even their end.
    Hang,
    /// Connections are accepted and reset, and open ones are reset too.
    Reset,
    /// Each direction of each connection is limited to a rate.
    Slow {
        /// At least 1.
        bytes_per_second: u64,
    },
    /// Each connection is reset once the client has got this many bytes, counted from its start, or
    /// from the moment of this fault if it was open already.
    CutAfter {
        /// How many bytes the client gets at most.
        bytes: u64,
    },
    /// Each direction is delayed, a round trip twice as long.
    Delay {
        /// The delay of one direction.
        latency: Duration,
    },
    /// Only one direction is forwarded.
    OneWay {
        /// The direction that is forwarded.
        direction: Direction,
    },
}

/// A direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To the program that connected to the proxy.
    ToClient,
    /// To the program behind the proxy.
    ToTarget,
}

#[derive(Default)]
struct Counts {
    connections: AtomicU64,
    open: AtomicU64,
    to_client: AtomicU64,
    to_target: AtomicU64,
}

/// A new fault, and a channel that says when it applies.
type FaultChange = (Fault, std_mpsc::Sender<()>);

/// A running proxy, stopped with its connections when it is dropped.
pub struct FaultProxy {
    address: SocketAddr,
    fault_changes: Option<mpsc::UnboundedSender<FaultChange>>,
    counts: Arc<Counts>,
    thread: Option<JoinHandle<()>>,
}

impl FaultProxy {
    /// Starts a proxy for `target` on a free port of 127.0.0.1, without a fault. The target need
    /// not listen yet.
    #[must_use]
    pub fn start(target: SocketAddr) -> Self {
        Self::start_on(SocketAddr::from(([127, 0, 0, 1], 0)), target)
    }

    /// Starts a proxy on this address. Called inside `Host::enter`, it runs on that host.
    #[must_use]
    pub fn start_on(listen: SocketAddr, target: SocketAddr) -> Self {
        let (changes, inbox) = mpsc::unbounded_channel();
        let (ready, address) = std_mpsc::channel();
        let counts = Arc::new(Counts::default());
        let own = Arc::clone(&counts);
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                // A socket that never listens keeps the port while connections are refused.
                let holder = bind_socket(listen).expect("the proxy's address");
                let address = holder.local_addr().expect("a bound socket");
                ready.send(address).expect("the starter waits");
                run_proxy(address, target, inbox, own).await;
                drop(holder);
            });
        };
        let thread = thread::Builder::new().name("proxy".into()).spawn(run).expect("a thread");
        let address = address.recv().expect("the proxy's address can be had");
        let proxy = Self { address, fault_changes: Some(changes), counts, thread: Some(thread) };
        proxy.set(Fault::None); // returns when the proxy listens
        proxy
    }

    /// Where it listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the fault. It applies to all bytes that are sent after this has returned.
    pub fn set(&self, fault: Fault) {
        let (done, thrown) = std_mpsc::channel();
        let changes = self.fault_changes.as_ref().expect("only drop takes it");
        changes.send((fault, done)).expect("the proxy lives");
        thrown.recv().expect("the proxy lives");
    }

    /// How many connections were accepted so far, with those that were reset at once.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.counts.connections.load(Ordering::Relaxed)
    }

    /// How many connections are open.
    #[must_use]
    pub fn open_connections(&self) -> u64 {
        self.counts.open.load(Ordering::Relaxed)
    }

    /// How many bytes were forwarded so far.
    #[must_use]
    pub fn passed_bytes(&self, direction: Direction) -> u64 {
        self.counts.passed_bytes(direction).load(Ordering::Relaxed)
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.fault_changes = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the proxy was printed where it happened.
            let _ = thread.join();
        }
    }
}

impl Counts {
    const fn passed_bytes(&self, direction: Direction) -> &AtomicU64 {
        match direction {
            Direction::ToClient => &self.to_client,
            Direction::ToTarget => &self.to_target,
        }
    }
}

fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Accepts connections and applies new faults, until the proxy is dropped.
async fn run_proxy(
    address: SocketAddr,
    target: SocketAddr,
    mut inbox: mpsc::UnboundedReceiver<FaultChange>,
    counts: Arc<Counts>,
) {
    let (switch, fault) = watch::channel(Fault::None);
    let mut listener: Option<TcpListener> = None;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            change = inbox.recv() => {
                let Some((fault, done)) = change else { return };
                if fault == Fault::Refuse {
                    // Closing is not enough: a process that another test forks has the socket too,
                    // until it executes its program.
                    if let Some(listener) = listener.take() {
                        rustix::net::shutdown(&listener, rustix::net::Shutdown::Read)
                            .expect("it listens");
                    }
                } else if listener.is_none() {
                    let listening = bind_socket(address).and_then(|socket| socket.listen(BACKLOG));
                    listener = Some(listening.expect("the port is kept"));
                }
                switch.send_replace(fault);
                // The test may be gone.
                let _ = done.send(());
            }
            accepted = accept_next(listener.as_ref()) => {
                // On an error the client has already given up the connection.
                let Ok(client) = accepted else { continue };
                counts.connections.fetch_add(1, Ordering::Relaxed);
                let counts = Arc::clone(&counts);
                connections.spawn(handle_connection(client, target, fault.clone(), counts));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn accept_next(listener: Option<&TcpListener>) -> io::Result<TcpStream> {
    match listener {
        Some(listener) => listener.accept().await.map(|(client, _)| client),
        None => std::future::pending().await,
    }
}

/// Counts a connection as open until it is dropped.
struct OpenConnection(Arc<Counts>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connection was reset, by a side or by the proxy.
struct ConnectionReset;

async fn handle_connection(
    mut client: TcpStream,
    target: SocketAddr,
    fault: watch::Receiver<Fault>,
    counts: Arc<Counts>,
) {
    counts.open.fetch_add(1, Ordering::Relaxed);
    let _open = OpenConnection(Arc::clone(&counts));
    // Every return below resets the connection, unless both sides have closed it.
    client.set_zero_linger().expect("an option that every socket has");
    let mut watched = fault.clone();
    let broken = async {
        watched.wait_for(|fault| matches!(fault, Fault::Refuse | Fault::Reset)).await.is_ok()
    };
    let passed = async {
        // While the proxy hangs, it does not connect to the target either.
        if fault.clone().wait_for(|fault| *fault != Fault::Hang).await.is_err() {
            return;
        }
        let Ok(mut server) = TcpStream::connect(target).await else { return };
        server.set_zero_linger().expect("an option that every socket has");
        for stream in [&client, &server] {
            // Only the fault adds latency.
            let _ = stream.set_nodelay(true);
            set_socket_recv_buffer_size(stream, SOCKET_BUFFER_BYTES)
                .expect("an option that every socket has");
        }
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let there =
            forward_direction(from_client, to_server, Direction::ToTarget, fault.clone(), &counts);
        let back =
            forward_direction(from_server, to_client, Direction::ToClient, fault.clone(), &counts);
        // A reset of one direction ends both.
        if tokio::try_join!(there, back).is_ok() {
            // Without a reset, so that bytes in flight still arrive.
            for stream in [&client, &server] {
                set_socket_linger(stream, None).expect("an option that every socket has");
            }
        }
    };
    tokio::select! {
        biased;
        _ = broken => {}
        () = passed => {}
    }
}

/// Forwards one direction of a connection, from the first byte to its end.
async fn forward_direction(
    from: ReadHalf<'_>,
    to: WriteHalf<'_>,
    direction: Direction,
    fault: watch::Receiver<Fault>,
    counts: &Counts,
) -> Result<(), ConnectionReset> {
    let (chunks, inbox) = mpsc::channel(CHUNKS_MAX);
    let read = read_chunks(from, chunks, fault.clone());
    let written =
        DirectionWriter { to, direction, fault, counts, bytes_until_cut: None }.run(inbox);
    tokio::try_join!(read, written).map(|_| ())
}

/// A chunk and the earliest time at which it may be written. An empty one ends the direction.
type Chunk = (Instant, Bytes);

async fn read_chunks(
    mut from: ReadHalf<'_>,
    chunks: mpsc::Sender<Chunk>,
    fault: watch::Receiver<Fault>,
) -> Result<(), ConnectionReset> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let len = from.read(&mut buffer).await.map_err(|_| ConnectionReset)?;
        let latency = match *fault.borrow() {
            Fault::Delay { latency } => latency,
            _ => Duration::ZERO,
        };
        let chunk = (Instant::now() + latency, Bytes::copy_from_slice(&buffer[..len]));
        chunks.send(chunk).await.map_err(|_| ConnectionReset)?;
        if len == 0 {
            return Ok(());
        }
    }
}

/// Writes the chunks of one direction as the fault allows.
struct DirectionWriter<'a> {
    to: WriteHalf<'a>,
    direction: Direction,
    fault: watch::Receiver<Fault>,
    counts: &'a Counts,
    /// The fault that cuts the connection, and how many bytes may pass before.
    bytes_until_cut: Option<(Fault, u64)>,
}

impl DirectionWriter<'_> {
    async fn run(mut self, mut inbox: mpsc::Receiver<Chunk>) -> Result<(), ConnectionReset> {
        while let Some((due, mut chunk)) = inbox.recv().await {
            sleep_until(due).await;
            if chunk.is_empty() {
                self.wait_for_allowance(1).await?;
                self.to.shutdown().await.map_err(|_| ConnectionReset)?;
                return Ok(());
            }
            while !chunk.is_empty() {
                let len = self.wait_for_allowance(chunk.len()).await?.min(chunk.len());
                let piece = chunk.split_to(len);
                self.to.write_all(&piece).await.map_err(|_| ConnectionReset)?;
                let len = u64::try_from(len).expect("a chunk");
                self.counts.passed_bytes(self.direction).fetch_add(len, Ordering::Relaxed);
                self.throttle(len).await;
            }
        }
        Err(ConnectionReset)
    }

    /// Waits until bytes may be written, and returns how many at once.
    async fn wait_for_allowance(&mut self, wanted: usize) -> Result<usize, ConnectionReset> {
        loop {
            let fault = *self.fault.borrow_and_update();
            match fault {
                Fault::None | Fault::Delay { .. } => return Ok(wanted),
                Fault::OneWay { direction } if direction == self.direction => {
                    return Ok(wanted);
                }
                Fault::Slow { bytes_per_second } => {
                    let step = (bytes_per_second / STEPS_PER_SECOND).max(1);
                    return Ok(usize::try_from(step).unwrap_or(usize::MAX));
                }
                Fault::CutAfter { bytes } => {
                    return self.allowance_before_cut(fault, bytes, wanted);
                }
                Fault::Refuse | Fault::Reset => return Err(ConnectionReset),
                Fault::Hang | Fault::OneWay { .. } => {
                    self.fault.changed().await.map_err(|_| ConnectionReset)?;
                }
            }
        }
    }

    fn allowance_before_cut(
        &mut self,
        fault: Fault,
        bytes: u64,
        wanted: usize,
    ) -> Result<usize, ConnectionReset> {
        if self.direction == Direction::ToTarget {
            return Ok(wanted);
        }
        let left = match self.bytes_until_cut {
            Some((before, left)) if before == fault => left,
            _ => bytes,
        };
        let len = left.min(u64::try_from(wanted).expect("a chunk"));
        self.bytes_until_cut = Some((fault, left - len));
        if len == 0 { Err(ConnectionReset) } else { Ok(usize::try_from(len).expect("a chunk")) }
    }

    /// Waits as long as `len` bytes take at the rate of a slow connection.
    async fn throttle(&mut self, len: u64) {
        let Fault::Slow { bytes_per_second } = *self.fault.borrow_and_update() else { return };
        let nanos = len.saturating_mul(1_000_000_000) / bytes_per_second.max(1);
        tokio::select! {
            () = sleep(Duration::from_nanos(nanos)) => {}
            // A new fault applies at once.
            _ = self.fault.changed() => {}
        }
    }
}
