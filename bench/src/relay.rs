//! A TCP relay in front of a server, which counts and delays the bytes in each direction.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use futures_util::future::try_join;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep_until},
};

const BUFFER_LEN: usize = 256 * 1024;
/// Reads in flight for each millisecond of delay.
const READS_PER_MILLISECOND: usize = 32;

/// The arguments of `reapi-load relay`.
#[derive(clap::Args)]
pub(crate) struct RelayOptions {
    /// The relay's own address, as HOST:PORT.
    listen: String,
    /// The server, as HOST:PORT.
    server: String,
    /// In milliseconds.
    round_trip: u16,
}

pub(crate) async fn run(RelayOptions { listen, server, round_trip }: RelayOptions) -> Result<()> {
    let mut relay = Relay::start(&listen, server, Duration::from_millis(round_trip.into())).await?;
    (&mut relay.acceptor).await?;
    anyhow::bail!("cannot accept connections on {listen}")
}

/// Stops accepting connections when it is dropped.
pub(crate) struct Relay {
    pub address: SocketAddr,
    counts: Arc<Counts>,
    acceptor: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    responses: AtomicU64,
}

impl Relay {
    /// Relays connections from the address `listen` to the address `node`.
    pub(crate) async fn start(listen: &str, node: String, round_trip: Duration) -> Result<Self> {
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {listen}"))?;
        let address = listener.local_addr()?;
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        let acceptor = tokio::spawn(async move {
            while let Ok((peer, _)) = listener.accept().await {
                // An error closes both connections, which is how the two nodes learn of it.
                tokio::spawn(relay(peer, node.clone(), Arc::clone(&shared), round_trip / 2));
            }
        });
        Ok(Self { address, counts, acceptor })
    }

    /// Bytes that the node has sent in response to its peers.
    pub(crate) fn response_bytes(&self) -> u64 {
        self.counts.responses.load(Ordering::Relaxed)
    }

    /// Bytes in both directions.
    pub(crate) fn bytes(&self) -> u64 {
        self.counts.requests.load(Ordering::Relaxed) + self.response_bytes()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn relay(
    mut peer: TcpStream,
    node: String,
    counts: Arc<Counts>,
    delay: Duration,
) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    peer.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((from_peer, to_peer), (from_node, to_node)) = (peer.split(), node.split());
    let requests = copy(from_peer, to_node, &counts.requests, delay);
    try_join(requests, copy(from_node, to_peer, &counts.responses, delay)).await.map(|((), ())| ())
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    count: &AtomicU64,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut in_flight) =
        mpsc::channel(1 + READS_PER_MILLISECOND * delay.as_millis() as usize);
    let read = async move {
        let mut buffer = vec![0; BUFFER_LEN];
        while let len @ 1.. = from.read(&mut buffer).await? {
            count.fetch_add(len as u64, Ordering::Relaxed);
            let piece = (Instant::now() + delay, buffer[..len].to_vec());
            sender.send(piece).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let write = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            // A timer takes up to a millisecond, even if it is due.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    try_join(read, write).await.map(drop)
}
