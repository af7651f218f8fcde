//! Clients that send frames without end. The node may answer, wait or close the connection. It has
//! to serve others meanwhile, in bounded memory.

use crate::http2::{assert_serves, cache_node, calls::FIND};
use ringforge_tests::raw_http2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_BYTES, GOAWAY, HEADERS, INITIAL_WINDOW_SIZE,
    PADDED, PING, PRIORITY, RST_STREAM, RawConnection, SETTINGS, WINDOW_UPDATE, call_headers,
    header_block, push_frame, push_string, settings,
};
use std::{
    io::{self, ErrorKind, Write},
    net::{Shutdown, TcpStream},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

/// Frames that a client sends again and again. `n` counts the calls on a connection, from 0.
type Flood = fn(bytes: &mut Vec<u8>, n: u32);

/// What a client sends before the test goes on to the next flood, unless the node closes its
/// connection or takes no more.
const FLOOD_BYTES: usize = 4 << 20;
/// A flood is written in pieces of about this size.
const WRITE_BYTES: usize = 64 << 10;
/// If the node takes nothing for so long, it holds the client back.
const HELD_BACK: Duration = Duration::from_millis(200);
/// How much the node may grow over all floods.
const GROWTH_MAX: u64 = 256 << 20;
const CANCEL: &[u8] = &[0, 0, 0, 8];

static CALL: LazyLock<Vec<u8>> = LazyLock::new(|| header_block(&call_headers(FIND)));
/// A header that fills most of the table, and 12,000 references to it.
static REPEATED: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
    let mut entry = vec![0x40];
    push_string(&mut entry, "x");
    push_string(&mut entry, &"x".repeat(4000));
    [[&**CALL, &entry].concat(), [&**CALL, &[0x80 | 62; 12_000]].concat()]
});

/// The `n`th stream of a client.
const fn stream(n: u32) -> u32 {
    2 * n + 1
}

const FLOODS: &[(&str, Flood)] = &[
    ("streams that the client resets at once", |bytes, n| {
        push_frame(bytes, (HEADERS, END_HEADERS, stream(n)), &CALL);
        push_frame(bytes, (RST_STREAM, 0, stream(n)), CANCEL);
    }),
    ("streams that the node has to reset", |bytes, n| {
        push_frame(bytes, (HEADERS, END_HEADERS, stream(n)), &CALL);
        push_frame(bytes, (WINDOW_UPDATE, 0, stream(n)), &[0; 4]);
    }),
    ("streams that are never finished", |bytes, n| {
        push_frame(bytes, (HEADERS, END_HEADERS, stream(n)), &CALL);
    }),
    ("requests without a message", |bytes, n| {
        push_frame(bytes, (HEADERS, END_HEADERS | END_STREAM, stream(n)), &CALL);
    }),
    ("one header block without end", |bytes, n| {
        let kind = if n == 0 { HEADERS } else { CONTINUATION };
        let mut block = vec![0];
        push_string(&mut block, "x");
        push_string(&mut block, &"x".repeat(FRAME_BYTES - 10));
        push_frame(bytes, (kind, 0, 1), &block);
    }),
    ("empty CONTINUATION frames", |bytes, n| {
        let kind = if n == 0 { HEADERS } else { CONTINUATION };
        push_frame(bytes, (kind, 0, 1), &[]);
    }),
    ("header lists above the limit", |bytes, n| {
        let mut header = vec![0];
        push_string(&mut header, "x");
        push_string(&mut header, &"x".repeat(FRAME_BYTES / 2));
        push_frame(bytes, (HEADERS, 0, stream(n)), &[&**CALL, &header].concat());
        push_frame(bytes, (CONTINUATION, 0, stream(n)), &header);
        push_frame(bytes, (CONTINUATION, END_HEADERS, stream(n)), &header);
    }),
    ("one long header repeated by its index", |bytes, n| {
        let block = &REPEATED[usize::from(n > 0)];
        push_frame(bytes, (HEADERS, END_HEADERS | END_STREAM, stream(n)), block);
    }),
    ("SETTINGS", |bytes, _| push_frame(bytes, (SETTINGS, 0, 0), &[])),
    ("SETTINGS that change the windows of many streams", |bytes, n| {
        if n < 1000 {
            push_frame(bytes, (HEADERS, END_HEADERS, stream(n)), &CALL);
        }
        bytes.extend(settings(&[(INITIAL_WINDOW_SIZE, n % 2 * 1000)]));
    }),
    ("PING", |bytes, _| push_frame(bytes, (PING, 0, 0), b"12345678")),
    ("PRIORITY", |bytes, n| {
        push_frame(bytes, (PRIORITY, 0, stream(n)), &[0, 0, 0, 0, 1]);
    }),
    ("empty DATA", |bytes, n| {
        if n == 0 {
            push_frame(bytes, (HEADERS, END_HEADERS, 1), &CALL);
        }
        push_frame(bytes, (DATA, 0, 1), &[]);
    }),
    ("DATA that is only padding", |bytes, n| {
        if n == 0 {
            push_frame(bytes, (HEADERS, END_HEADERS, 1), &CALL);
        }
        push_frame(bytes, (DATA, PADDED, 1), &[0]);
    }),
    ("DATA of one byte", |bytes, n| {
        if n == 0 {
            push_frame(bytes, (HEADERS, END_HEADERS, 1), &CALL);
            // A message of 1 MiB begins, so that nothing can be decoded.
            push_frame(bytes, (DATA, 0, 1), &[0, 0, 0x10, 0, 0]);
        }
        push_frame(bytes, (DATA, 0, 1), &[0]);
    }),
    ("WINDOW_UPDATE", |bytes, _| push_frame(bytes, (WINDOW_UPDATE, 0, 0), &[0, 0, 0, 1])),
    ("RST_STREAM of a stream that has ended", |bytes, n| {
        if n == 0 {
            push_frame(bytes, (HEADERS, END_HEADERS, 1), &CALL);
        }
        push_frame(bytes, (RST_STREAM, 0, 1), CANCEL);
    }),
    ("GOAWAY", |bytes, _| push_frame(bytes, (GOAWAY, 0, 0), &[0; 8])),
    ("frames of an unknown type", |bytes, _| push_frame(bytes, (0xbe, 0xff, 1), &[0; 100])),
];

/// What a flooding client and the test tell each other.
#[derive(Default)]
struct Progress {
    /// Set by the test.
    stop: AtomicBool,
    /// Set by the client after [`FLOOD_BYTES`], or as soon as the node defends itself.
    has_flooded: AtomicBool,
}

/// Floods one connection after another until the test has seen enough. What the node sends is read,
/// or stays in the socket.
fn flood_until_stopped(port: u16, flood: Flood, reads: bool, progress: &Progress) {
    let mut sent = 0;
    while !progress.stop.load(Ordering::Relaxed) {
        let mut socket = RawConnection::http2(port).into_socket();
        socket.set_write_timeout(Some(HELD_BACK)).unwrap();
        let mut replies = socket.try_clone().unwrap();
        let reader = reads.then(|| thread::spawn(move || io::copy(&mut replies, &mut io::sink())));
        let mut bytes = Vec::new();
        let mut n = 0;
        while send_unless_stopped(&mut socket, &bytes, progress) {
            sent += bytes.len();
            if sent >= FLOOD_BYTES {
                progress.has_flooded.store(true, Ordering::Relaxed);
            }
            bytes.clear();
            while bytes.len() < WRITE_BYTES {
                flood(&mut bytes, n);
                n += 1;
            }
        }
        // Fails if the node has closed the connection. The reader ends in both cases.
        let _ = socket.shutdown(Shutdown::Both);
        if let Some(reader) = reader {
            let _ = reader.join().unwrap();
        }
    }
}

/// `false` if the test has seen enough, or the node has closed the connection.
fn send_unless_stopped(socket: &mut TcpStream, mut bytes: &[u8], progress: &Progress) -> bool {
    while !bytes.is_empty() {
        if progress.stop.load(Ordering::Relaxed) {
            return false;
        }
        match socket.write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) => {
                progress.has_flooded.store(true, Ordering::Relaxed);
                if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
                    return false;
                }
            }
        }
    }
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn floods_harm_nobody_else() {
    let node = cache_node(&[]);
    let client = node.client().await;
    assert_serves(&client, "before the floods").await;
    let before = node.peak_memory();
    for (name, flood) in FLOODS {
        // Two, so that one shares a core with the good client.
        let floods = [true, false].map(|reads| {
            let (port, flood, progress) = (node.port(), *flood, Arc::new(Progress::default()));
            let shared = progress.clone();
            let thread = thread::spawn(move || flood_until_stopped(port, flood, reads, &shared));
            (thread, progress)
        });
        let mut calls = 0;
        // A client that has panicked floods no more.
        let has_flooded = |(thread, progress): &(JoinHandle<()>, Arc<Progress>)| {
            progress.has_flooded.load(Ordering::Relaxed) || thread.is_finished()
        };
        while calls < 3 || !floods.iter().all(has_flooded) {
            assert_serves(&client, &format!("{name} {calls}")).await;
            calls += 1;
        }
        floods.iter().for_each(|(_, progress)| progress.stop.store(true, Ordering::Relaxed));
        floods.into_iter().for_each(|(thread, _)| thread.join().unwrap());
        // The kernel sums the current size approximately, so a later peak can be lower.
        let growth = node.peak_memory().saturating_sub(before);
        assert!(growth < GROWTH_MAX, "{name}: the node grew by {} MiB", growth >> 20);
    }
    assert_serves(&node.client().await, "after the floods").await;
    assert!(node.stop().success());
}
