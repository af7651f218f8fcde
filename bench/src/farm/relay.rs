//! A TCP relay between a node and its peers, which counts the bytes in each direction.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use anyhow::{Context, Result};
use futures_util::future::try_join;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinHandle,
};

const BUFFER_LEN: usize = 256 * 1024;

/// Stops accepting connections when it is dropped.
pub(super) struct Relay {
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
    pub(super) async fn start(listen: &str, node: String) -> Result<Self> {
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {listen}"))?;
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        let acceptor = tokio::spawn(async move {
            while let Ok((peer, _)) = listener.accept().await {
                // An error closes both connections, which is how the two nodes learn of it.
                tokio::spawn(relay(peer, node.clone(), Arc::clone(&shared)));
            }
        });
        Ok(Self { counts, acceptor })
    }

    /// Bytes that the node has sent in response to its peers.
    pub(super) fn response_bytes(&self) -> u64 {
        self.counts.responses.load(Ordering::Relaxed)
    }

    /// Bytes in both directions.
    pub(super) fn bytes(&self) -> u64 {
        self.counts.requests.load(Ordering::Relaxed) + self.response_bytes()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn relay(mut peer: TcpStream, node: String, counts: Arc<Counts>) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    peer.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((from_peer, to_peer), (from_node, to_node)) = (peer.split(), node.split());
    let requests = copy(from_peer, to_node, &counts.requests);
    try_join(requests, copy(from_node, to_peer, &counts.responses)).await.map(|((), ())| ())
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, count: &AtomicU64) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            return to.shutdown().await;
        }
        count.fetch_add(len as u64, Ordering::Relaxed);
        to.write_all(&buffer[..len]).await?;
    }
}
