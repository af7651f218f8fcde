//! CPU time that no server can avoid on this machine: system calls that take a message, or that
//! move bytes between a socket, a file and memory. Each is measured bare.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use rustix::{
    thread::sched_setaffinity,
    time::{ClockId, clock_gettime},
};
use serde::Serialize;

use crate::{
    cpu_binding::cpus_without_client,
    machine::limits::{AlignedBuffer, PIECE_LEN},
};

/// Bytes that a measurement moves.
const TRANSFER_LEN: usize = 64 << 20;
const _: () = assert!(TRANSFER_LEN.is_multiple_of(PIECE_LEN));

/// The costs, in CPU time of one thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct CpuCosts {
    /// To receive a small message and to answer it, in microseconds.
    pub message_us: f64,
    /// To start `/bin/true` and wait for it, with its own time, in microseconds.
    pub exec_us: f64,
    /// To receive 10^9 bytes, in seconds.
    pub receive_s_per_gb: f64,
    /// To send as many.
    pub send_s_per_gb: f64,
    /// To write as many to a new file.
    pub write_s_per_gb: f64,
}

impl CpuCosts {
    /// Measures how dear bytes are. A file is made in `scratch`, and removed.
    pub(crate) fn measure(message_us: f64, exec_us: f64, scratch: &Path) -> Result<Self> {
        let (_, receive) = beside_server(receive_all, |mut client| Ok(write_all(&mut client)?))?;
        let (_, send) =
            beside_server(write_all::<TcpStream>, |mut client| Ok(receive_all(&mut client)?))?;
        // Microseconds a byte are thousands of seconds for 10^9 bytes.
        Ok(Self {
            message_us,
            exec_us,
            receive_s_per_gb: 1e3 * receive,
            send_s_per_gb: 1e3 * send,
            write_s_per_gb: 1e3 * measure_write(scratch).context("writing a file")?,
        })
    }
}

/// CPU time of the calling thread.
fn thread_cpu_time() -> Duration {
    // The clock begins with the thread, so it is never below zero.
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// What `step` costs the calling thread for each unit that it returns, in microseconds.
fn cpu_micros_each(step: impl FnOnce() -> io::Result<usize>) -> io::Result<f64> {
    let before = thread_cpu_time();
    let count = step()?;
    Ok(thread_cpu_time().saturating_sub(before).as_secs_f64() * 1e6 / count.max(1) as f64)
}

/// Runs `client` here and `server` on the CPUs that the client leaves. Returns the result of
/// `client`, and the server's CPU time for each unit that `server` counts, in microseconds.
pub(super) fn beside_server<T>(
    server: impl FnOnce(&mut TcpStream) -> io::Result<usize> + Send,
    client: impl FnOnce(TcpStream) -> Result<T>,
) -> Result<(T, f64)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    let (mut accepted, _) = listener.accept()?;
    socket.set_nodelay(true)?;
    accepted.set_nodelay(true)?;
    let server_cpus = cpus_without_client()?;
    thread::scope(|scope| {
        let serving = scope.spawn(move || {
            // Refused if the client is not bound: then the kernel chooses a CPU.
            let _ = sched_setaffinity(None, &server_cpus);
            cpu_micros_each(|| server(&mut accepted))
        });
        let result = client(socket);
        let cpu = serving.join().map_err(|_| anyhow!("the other thread panicked"))?;
        Ok((result?, cpu?))
    })
}

fn receive_all(socket: &mut TcpStream) -> io::Result<usize> {
    let mut buffer = AlignedBuffer::new(0);
    let mut received = 0;
    while received < TRANSFER_LEN {
        match socket.read(buffer.bytes())? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            len => received += len,
        }
    }
    Ok(received)
}

fn write_all<T: Write>(to: &mut T) -> io::Result<usize> {
    let mut buffer = AlignedBuffer::new(1);
    for _ in 0..TRANSFER_LEN / PIECE_LEN {
        to.write_all(buffer.bytes())?;
    }
    Ok(TRANSFER_LEN)
}

fn measure_write(scratch: &Path) -> io::Result<f64> {
    let path = scratch.join("written");
    let mut file = File::create_new(&path)?;
    let cost = cpu_micros_each(|| write_all(&mut file));
    fs::remove_file(&path)?;
    cost
}
