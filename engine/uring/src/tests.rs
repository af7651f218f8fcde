//! Tests of the ring on real files and sockets, with and without the flags of Linux 6.1.

use super::*;
use std::{
    fs::File,
    io::{Read, Write},
    os::unix::net::UnixStream,
    sync::Arc,
};

const POLLIN: u32 = 1;

fn rings() -> [Ring<usize>; 2] {
    [Ring::new().unwrap(), Ring::for_old_kernels().unwrap()]
}

fn wait_for(ring: &mut Ring<usize>, count: usize) -> Vec<(usize, Completion)> {
    let mut completed = Vec::new();
    while completed.len() < count {
        ring.enter(true, |token, completion| completed.push((token, completion))).unwrap();
    }
    completed
}

fn run(ring: &mut Ring<usize>, file: &Arc<File>, operation: FileOperation) -> Completion {
    ring.start(Box::new(file.clone()), operation, 0);
    wait_for(ring, 1).remove(0).1
}

#[test]
fn a_sleep_counts_as_iowait_only_while_a_read_is_in_flight() {
    for mut ring in rings() {
        let is_iowait = |ring: &Ring<usize>| !ring.enter_flags().contains(EnterFlags::NO_IOWAIT);
        let lacks_flag = !ring.ring.params().is_feature_no_iowait();
        let (socket, _peer) = UnixStream::pair().unwrap();
        ring.poll(socket.as_fd(), POLLIN, 0);
        assert_eq!(is_iowait(&ring), lacks_flag);
        let read = FileOperation::Read { buffer: vec![0], start: 0, position: 0 };
        ring.start(Box::new(tempfile::tempfile().unwrap()), read, 1);
        assert!(is_iowait(&ring));
        wait_for(&mut ring, 1);
        assert_eq!(is_iowait(&ring), lacks_flag);
    }
}

#[test]
fn only_a_write_counts_as_one_and_only_until_it_completes() {
    for mut ring in rings() {
        for (operation, is_write) in [
            (FileOperation::Write { buffer: vec![0], position: 0 }, true),
            (FileOperation::Read { buffer: vec![0], start: 0, position: 0 }, false),
            (FileOperation::SyncData, false),
        ] {
            ring.start(Box::new(tempfile::tempfile().unwrap()), operation, 0);
            assert_eq!(ring.has_writes(), is_write);
            wait_for(&mut ring, 1);
            assert!(!ring.has_writes());
        }
    }
}

#[test]
fn written_bytes_are_read_back_and_errors_return_the_buffer() {
    for mut ring in rings() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let write = FileOperation::Write { buffer: b"hello".to_vec(), position: 2 };
        assert_eq!(run(&mut ring, &file, write).result.unwrap(), 5);
        assert_eq!(run(&mut ring, &file, FileOperation::SyncData).result.unwrap(), 0);
        let read = FileOperation::Read { buffer: vec![9; 7], start: 1, position: 3 };
        let read = run(&mut ring, &file, read);
        assert_eq!((read.result.unwrap(), &read.buffer[..]), (4, &b"\x09ello\x09\x09"[..]));
        let read_only = Arc::new(File::open("/dev/null").unwrap());
        let write = FileOperation::Write { buffer: b"kept".to_vec(), position: 0 };
        let refused = run(&mut ring, &read_only, write);
        assert!(refused.result.is_err() && refused.buffer == b"kept");
    }
}

#[test]
fn more_operations_than_the_queues_hold_complete_once_each() {
    for mut ring in rings() {
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let count = 5 * ENTRIES as usize;
        (0..count).for_each(|token| _ = ring.poll(socket.as_fd(), POLLIN, token));
        (0..5).for_each(|_| ring.enter(false, |_, _| panic!("nothing has arrived")).unwrap());
        peer.write_all(b"x").unwrap();
        let mut tokens: Vec<_> = wait_for(&mut ring, count).iter().map(|done| done.0).collect();
        tokens.sort_unstable();
        assert!(tokens.into_iter().eq(0..count));
    }
}

#[test]
fn a_cancelled_poll_releases_its_socket() {
    for mut ring in rings() {
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let poll = ring.poll(socket.as_fd(), POLLIN, 1);
        ring.enter(false, |_, _| panic!("nothing has arrived")).unwrap();
        ring.cancel(poll);
        drop(socket);
        assert!(wait_for(&mut ring, 1)[0].1.result.is_err());
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn a_late_cancellation_does_not_hit_the_next_poll() {
    for mut ring in rings() {
        let (socket, mut peer) = UnixStream::pair().unwrap();
        peer.write_all(b"x").unwrap();
        let completed = ring.poll(socket.as_fd(), POLLIN, 1);
        wait_for(&mut ring, 1);
        ring.poll(peer.as_fd(), POLLIN, 2);
        ring.cancel(completed);
        ring.enter(false, |_, _| panic!("nothing has arrived")).unwrap();
        (&socket).write_all(b"y").unwrap();
        assert!(wait_for(&mut ring, 1)[0].1.result.is_ok());
    }
}

#[test]
fn operations_with_a_limited_wait_are_cancelled_only_if_they_stall() {
    for mut ring in rings() {
        let (stalled, _writer) = std::io::pipe().unwrap();
        let (stalled, zeros) = (Arc::new(stalled), Arc::new(File::open("/dev/zero").unwrap()));
        let read = || FileOperation::Read { buffer: vec![1], start: 0, position: u64::MAX };
        // The odd entry puts one pair at the end of the submission queue.
        ring.start(Box::new(zeros.clone()), read(), 0);
        for _ in 0..ENTRIES / 2 {
            ring.start(Box::new(stalled.clone()), read(), 1);
            ring.limit_wait();
        }
        ring.start(Box::new(zeros), read(), 0);
        ring.limit_wait();
        for (token, completion) in wait_for(&mut ring, ENTRIES as usize / 2 + 2) {
            assert_eq!(completion.result.is_err(), token == 1, "{completion:?}");
        }
    }
}

#[test]
fn reads_that_stall_do_not_hold_back_other_completions() {
    for mut ring in rings() {
        let (stalled, _writer) = std::io::pipe().unwrap();
        let (stalled, zeros) = (Arc::new(stalled), Arc::new(File::open("/dev/zero").unwrap()));
        let read = || FileOperation::Read { buffer: vec![1], start: 0, position: u64::MAX };
        for _ in 0..2 * COALESCED_READS_MIN {
            ring.start(Box::new(stalled.clone()), read(), 9);
        }
        for _ in 0..3 {
            assert_eq!(run(&mut ring, &zeros, read()).buffer, [0]);
            assert!(ring.should_coalesce());
        }
        ring.enter(true, |_, _| panic!("nothing has arrived")).unwrap();
        assert!(!ring.should_coalesce(), "a stalled disk causes no further wakeups");
    }
}
