//! Tests of the executor with real threads and sockets, on all backends.

use super::*;
use crate::cpu_placement::allowed_cpus;
use futures_lite::future::{poll_once, yield_now};
use futures_util::future::{join, join_all, select};
use std::{
    cell::Cell,
    future::{pending, poll_fn},
    io::{IoSlice, Read, Write},
    os::unix::net::UnixStream,
    pin::pin,
};

fn on_each_backend(test: impl AsyncFnOnce() + Copy + Send + 'static) {
    on_backends(&IoBackend::ALL, test);
}

fn on_backends(backends: &[IoBackend], test: impl AsyncFnOnce() + Copy + Send + 'static) {
    for &backend in backends {
        spawn_executor("core", backend, None, async move || test().await).unwrap().join().unwrap();
    }
}

fn socket_pair() -> (CoreStream, UnixStream) {
    let (own, peer) = UnixStream::pair().unwrap();
    (CoreStream::new(own.into()).unwrap(), peer)
}

async fn read(stream: &mut CoreStream) -> Vec<u8> {
    let mut buffer = vec![0; 4096];
    let count = poll_fn(|cx| stream.poll_read(cx, &mut buffer)).await.unwrap();
    buffer[..count].to_vec()
}

async fn always_have_more_to_do() {
    loop {
        yield_now().await;
    }
}

#[test]
fn an_unavailable_cpu_is_an_error() {
    for (backend, cpu) in IoBackend::ALL.into_iter().flat_map(|b| [(b, 1000), (b, 100_000)]) {
        let cpus =
            CoreCpus { own: cpu, helpers: allowed_cpus().unwrap().numbers(), ..Default::default() };
        let started = spawn_executor("nowhere", backend, Some(cpus), || async {});
        assert!(started.is_err(), "{backend:?} on CPU {cpu}");
    }
}

#[test]
fn the_executor_and_its_blocking_threads_have_their_own_cpus() {
    let cpus = || allowed_cpus().unwrap().numbers();
    let allowed = cpus();
    let (own, last) = (allowed[0], allowed[allowed.len() - 1]);
    for (backend, helpers) in IoBackend::ALL.into_iter().zip([allowed, vec![last], vec![last]]) {
        let core = CoreCpus { own, helpers: helpers.clone(), ..Default::default() };
        let thread = spawn_executor("core", backend, Some(core), move || async move {
            (cpus(), run_blocking_for(0, cpus).await)
        });
        assert_eq!(thread.unwrap().join().unwrap(), (vec![own], helpers), "{backend:?}");
    }
}

#[test]
fn ticks_sockets_and_threads_are_served_beside_a_task_that_is_always_ready() {
    on_each_backend(async || {
        let (mut stream, mut peer) = socket_pair();
        let work = async {
            next_tick().await;
            let sent = run_blocking_for(0, move || peer.write_all(b"hello").unwrap());
            assert_eq!(join(read(&mut stream), sent).await.0, b"hello");
        };
        let greedy = in_class(SchedulingClass::Requests, always_have_more_to_do());
        select(pin!(work), pin!(greedy)).await;
        assert!(busy_time() > Duration::ZERO);
    });
}

#[test]
fn an_executor_that_never_sleeps_serves_ticks_sockets_and_threads() {
    on_backends(&[IoBackend::IoUring, IoBackend::Epoll], async || {
        set_busy_poll(Duration::MAX);
        while busy_poll_time().is_zero() {
            next_tick().await;
        }
        let (mut stream, mut peer) = socket_pair();
        let sent = run_blocking_for(0, move || peer.write_all(b"hello").unwrap());
        assert_eq!(join(read(&mut stream), sent).await.0, b"hello");
        next_tick().await;
    });
}

#[test]
fn a_stream_that_expects_a_burst_still_gets_each_byte_and_the_end() {
    on_each_backend(async || {
        let (mut stream, mut peer) = socket_pair();
        // Before the first read, during the pause, long after it, and while a read waits.
        for (is_late, is_waiting) in [(false, false), (false, false), (true, false), (true, true)] {
            if is_waiting {
                assert!(poll_once(read(&mut stream)).await.is_none());
            }
            stream.expect_burst();
            stream.expect_burst();
            let send = async {
                if is_late {
                    next_tick().await;
                }
                peer.write_all(b"hello").unwrap();
            };
            assert_eq!(join(send, read(&mut stream)).await.1, b"hello");
        }
        stream.expect_burst();
        drop(peer);
        assert_eq!(read(&mut stream).await, b"");
    });
}

#[test]
fn a_time_slice_ends_and_the_next_poll_has_another_number() {
    assert_eq!((should_yield(), current_poll()), (false, None));
    on_each_backend(async || {
        let poll = current_poll();
        while !should_yield() {}
        assert_eq!(current_poll(), poll);
        yield_now().await;
        assert!(current_poll() > poll);
    });
}

#[test]
fn a_child_task_returns_its_output_and_is_dropped_with_its_future() {
    on_each_backend(async || {
        assert_eq!(in_class(SchedulingClass::Scrubbing, async { 7 }).await, 7);
        let (held, has_run) = (Rc::new(()), Rc::new(Cell::new(false)));
        let (in_child, runs) = (held.clone(), has_run.clone());
        let mut child = Box::pin(in_class(SchedulingClass::Eviction, async move {
            runs.set(true);
            pending::<()>().await;
            drop(in_child);
        }));
        while !has_run.get() {
            assert_eq!(poll_once(child.as_mut()).await, None);
            yield_now().await;
        }
        drop(child);
        assert_eq!(Rc::strong_count(&held), 1);
    });
    assert_eq!(futures_lite::future::block_on(in_class(SchedulingClass::Uploads, async { 7 })), 7);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "tests the function")]
fn unfinished_tasks_are_dropped_with_the_executor() {
    for backend in IoBackend::ALL {
        let (sender, mut receiver) = oneshot::channel::<()>();
        let main = async || spawn_task(async { (pending::<()>().await, drop(sender)) });
        spawn_executor("core", backend, None, main).unwrap().join().unwrap();
        assert_eq!(receiver.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}

/// A lost wakeup would not hang this test, because each tick ends a sleep. But there are too many
/// round trips for that to go unnoticed.
#[test]
fn executors_and_plain_threads_wake_each_other() {
    const ROUND_TRIPS: u32 = 20_000;
    for backend in IoBackend::ALL {
        let (to_echo, echo_inbox) = async_channel::bounded::<(u32, oneshot::Sender<u32>)>(4);
        let echo = spawn_executor("echo", backend, None, async move || {
            while let Ok((number, reply)) = echo_inbox.recv().await {
                reply.send(number).unwrap();
            }
        });
        let call = async move |to_echo: async_channel::Sender<_>| {
            for number in 0..ROUND_TRIPS {
                let (reply, echoed) = oneshot::channel();
                to_echo.send((number, reply)).await.unwrap();
                assert_eq!(echoed.await, Ok(number));
            }
        };
        let from_core = to_echo.clone();
        let core = spawn_executor("core", backend, None, async move || call(from_core).await);
        futures_lite::future::block_on(call(to_echo));
        core.unwrap().join().unwrap();
        echo.unwrap().join().unwrap();
    }
}

#[test]
fn a_large_stream_arrives_whole_with_backpressure() {
    on_each_backend(async || {
        let (mut sender, peer) = socket_pair();
        let mut receiver = CoreStream::new(peer.into()).unwrap();
        let sent: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
        let send = async {
            let mut rest = &sent[..];
            while !rest.is_empty() {
                let slices = [IoSlice::new(rest)];
                rest = &rest[poll_fn(|cx| sender.poll_write(cx, &slices)).await.unwrap()..];
            }
            sender.close_write().unwrap();
        };
        let receive = async {
            let mut received = Vec::new();
            while let piece = read(&mut receiver).await
                && !piece.is_empty()
            {
                received.extend(piece);
            }
            received
        };
        assert!(join(send, receive).await.1 == sent);
    });
}

#[test]
fn an_end_that_arrives_with_the_last_bytes_is_seen() {
    on_each_backend(async || {
        let (mut stream, mut peer) = socket_pair();
        assert_eq!(poll_once(read(&mut stream)).await, None);
        peer.write_all(b"last").unwrap();
        drop(peer);
        assert_eq!(read(&mut stream).await, b"last");
        assert_eq!(read(&mut stream).await, b"");
    });
}

#[test]
fn streams_that_are_dropped_while_they_wait_are_closed() {
    on_each_backend(async || {
        let closed = (0..20).map(async |round| {
            let (mut stream, mut peer) = socket_pair();
            assert_eq!(poll_once(read(&mut stream)).await, None);
            // Some polls have reached the kernel by then, and some have not.
            if round % 2 == 0 {
                next_tick().await;
            }
            drop(stream);
            run_blocking_for(0, move || peer.read(&mut [0]).unwrap()).await
        });
        assert_eq!(join_all(closed).await, [0; 20]);
    });
}

#[test]
fn each_ring_reads_and_writes_files_and_keeps_the_number_of_an_error() {
    on_backends(&[IoBackend::IoUring, IoBackend::Glommio], async || {
        let write = |position| FileOperation::Write { buffer: b"hello".to_vec(), position };
        let file = Rc::new(tempfile::tempfile().unwrap());
        let written = run_on_ring(file.clone(), write(2)).await;
        assert_eq!((written.result.unwrap(), &*written.buffer), (5, &b"hello"[..]));
        let read = FileOperation::Read { buffer: vec![7; 8], start: 1, position: 3 };
        let read = run_on_ring(file, read).await;
        assert_eq!((read.result.unwrap(), &read.buffer[..5]), (4, &b"\x07ello"[..]));
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let error = run_on_ring(full, write(0)).await.result.unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::NOSPC.raw_os_error()));
    });
}

#[test]
fn writes_count_as_in_flight_until_they_complete() {
    let test = async || {
        let (file, reactor) = (Rc::new(tempfile::tempfile().unwrap()), current().reactor.clone());
        let sync = start_on_ring(file.clone(), FileOperation::SyncData);
        assert!(!reactor.has_writes());
        let write = FileOperation::Write { buffer: vec![1], position: 0 };
        drop(start_on_ring(file.clone(), write));
        assert!(reactor.has_writes());
        let background = async move {
            while reactor.has_writes() {
                yield_now().await;
            }
        };
        in_class(SchedulingClass::Eviction, background).await;
        assert_eq!((sync.await.unwrap().result.unwrap(), file.metadata().unwrap().len()), (0, 1));
    };
    spawn_executor("core", IoBackend::IoUring, None, test).unwrap().join().unwrap();
}
