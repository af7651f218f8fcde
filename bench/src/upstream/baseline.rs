//! The baseline for a large blob through a node: a loop that receives, hashes, writes to a file and
//! sends, without protocol or store. No node on the same CPUs can be faster.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use proto::reapi::Digest;
use rustix::{
    fs::{Mode, OFlags},
    thread::sched_setaffinity,
};

use load::{
    cpu_binding::{all_cpus, cpus_without_client},
    payload::{Blob, digest_from_hash, sha256},
};

/// Bytes that are handled at once, as many as a node writes at once.
const PIECE_LEN: usize = 256 * 1024;
/// Pieces in the queue of the hashing thread.
const PIECES_MAX: usize = 8;

/// The thread that hashes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HashThread {
    /// The one that receives and writes.
    RelayThread,
    /// A thread of its own, on any CPU.
    OwnThread,
}

/// Sends a blob from one thread through the loop to the caller; returns the time to its last byte.
/// The file is in `directory`.
pub(crate) fn run_baseline(
    blob: &Blob,
    directory: &Path,
    hashed: HashThread,
    hashing: bool,
) -> Result<Duration> {
    let (back, front) = (listener()?, listener()?);
    let (upstream_address, at) = (back.local_addr()?, front.local_addr()?);
    let len = blob.pieces.iter().map(Bytes::len).sum();
    let relay_cpus = cpus_without_client().context("the client's CPUs")?;
    thread::scope(|scope| {
        let sender = scope.spawn(move || -> io::Result<()> {
            let (mut to, _) = back.accept()?;
            blob.pieces.iter().try_for_each(|piece| to.write_all(piece))
        });
        let relay = scope.spawn(move || {
            sched_setaffinity(None, &relay_cpus)
                .context("the baseline loop needs a CPU that the client does not use")?;
            relay_blob(&front, upstream_address, directory, hashed)
        });
        let started = Instant::now();
        let received = receive(at, len, hashing)?;
        let whole = started.elapsed();
        sender.join().map_err(|_| anyhow!("the sender panicked"))??;
        let relayed_digest = relay.join().map_err(|_| anyhow!("the loop panicked"))??;
        ensure!(relayed_digest == blob.digest, "the baseline loop received wrong bytes");
        ensure!(
            received.is_none_or(|digest| digest == relayed_digest),
            "the baseline loop forwarded wrong bytes"
        );
        Ok(whole)
    })
}

fn listener() -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("a port for the loop")
}

fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(to)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Receives as the client of the rows does, and hashes if that is measured.
fn receive(from: SocketAddr, len: usize, hashing: bool) -> Result<Option<Digest>> {
    let mut stream = connect(from)?;
    let (mut piece, mut received, mut hash) = (vec![0; PIECE_LEN], 0, sha256());
    while received < len {
        let count = stream.read(&mut piece)?;
        ensure!(count > 0, "the loop ended early");
        received += count;
        if hashing {
            hash.update(&piece[..count]);
        }
    }
    Ok(hashing.then(|| digest_from_hash(hash, received)))
}

/// The loop; returns the digest of the received bytes.
fn relay_blob(
    front: &TcpListener,
    upstream_address: SocketAddr,
    directory: &Path,
    hashed: HashThread,
) -> Result<Digest> {
    let (mut to, _) = front.accept()?;
    to.set_nodelay(true)?;
    let mut from = connect(upstream_address)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(directory, flags, Mode::from_raw_mode(0o600))?);
    match hashed {
        HashThread::RelayThread => {
            let (mut piece, mut len, mut hash) = (vec![0; PIECE_LEN], 0, sha256());
            // Ends with the sender's stream.
            loop {
                let count = from.read(&mut piece)?;
                if count == 0 {
                    return Ok(digest_from_hash(hash, len));
                }
                len += count;
                hash.update(&piece[..count]);
                file.write_all(&piece[..count])?;
                to.write_all(&piece[..count])?;
            }
        }
        HashThread::OwnThread => thread::scope(|scope| {
            let (full, filled) = sync_channel(PIECES_MAX);
            let (empty, emptied) = sync_channel(PIECES_MAX);
            for _ in 0..PIECES_MAX {
                empty.send(vec![0; PIECE_LEN])?;
            }
            let hasher = scope.spawn(move || hash_pieces(&filled, &empty));
            // Ends with the sender's stream.
            loop {
                let mut piece: Vec<u8> = emptied.recv()?;
                let count = from.read(&mut piece)?;
                if count == 0 {
                    drop(full);
                    return hasher.join().map_err(|_| anyhow!("the hasher panicked"))?;
                }
                file.write_all(&piece[..count])?;
                to.write_all(&piece[..count])?;
                full.send((piece, count))?;
            }
        }),
    }
}

fn hash_pieces(filled: &Receiver<(Vec<u8>, usize)>, empty: &SyncSender<Vec<u8>>) -> Result<Digest> {
    sched_setaffinity(None, &all_cpus()).context("binding to all CPUs")?;
    let (mut len, mut hash) = (0, sha256());
    // Ends with the loop.
    while let Ok((piece, count)) = filled.recv() {
        len += count;
        hash.update(&piece[..count]);
        // The receiver may be gone when the last pieces return.
        let _ = empty.send(piece);
    }
    Ok(digest_from_hash(hash, len))
}
