//! Tests of the faults of the proxy, with a TCP client and an echo server.

use ringforge_tests::{
    proxy::{Direction, Fault, FaultProxy},
    until,
};
use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

/// If nothing comes within this time, nothing is taken to come at all.
const QUIET_TIME: Duration = Duration::from_millis(200);
/// How long expected bytes may take.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a server that sends back what it gets. Its thread ends with the process.
fn start_echo_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            thread::spawn(move || {
                let mut other = stream.try_clone().unwrap();
                // Some tests reset the connection.
                let _ = std::io::copy(&mut stream, &mut other);
                let _ = other.shutdown(std::net::Shutdown::Write);
            });
        }
    });
    address
}

fn connect(proxy: &FaultProxy) -> TcpStream {
    let stream = TcpStream::connect(proxy.address()).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    stream
}

/// Sends bytes and reads as many back.
fn send_and_receive(stream: &mut TcpStream, bytes: &[u8]) -> Vec<u8> {
    stream.write_all(bytes).unwrap();
    let mut back = vec![0; bytes.len()];
    stream.read_exact(&mut back).unwrap();
    back
}

/// Reads until the connection ends. Returns how many bytes came, and whether it was reset.
fn read_to_end(stream: &mut TcpStream) -> (usize, bool) {
    let (mut len, mut buffer) = (0, vec![0; 64 << 10]);
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return (len, false),
            Ok(more) => len += more,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return (len, true),
            Err(error) => panic!("{error}"),
        }
    }
}

fn is_quiet(stream: &mut TcpStream) -> bool {
    stream.set_read_timeout(Some(QUIET_TIME)).unwrap();
    let read = stream.read(&mut [0]);
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    matches!(read, Err(error) if error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn without_a_fault_all_bytes_pass_and_are_counted() {
    let proxy = FaultProxy::start(start_echo_server());
    let mut stream = connect(&proxy);
    let bytes: Vec<u8> = (0..100_000_u32).map(|i| i.to_le_bytes()[0]).collect();
    assert_eq!(send_and_receive(&mut stream, &bytes), bytes);
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut stream), (0, false), "the end of the stream is forwarded");
    assert_eq!(proxy.connections(), 1);
    assert_eq!(
        (proxy.passed_bytes(Direction::ToTarget), proxy.passed_bytes(Direction::ToClient)),
        (100_000, 100_000)
    );
    until("the connection is closed", || proxy.open_connections() == 0);
}

#[test]
fn refuse_resets_connections_and_refuses_new_ones() {
    let proxy = FaultProxy::start(start_echo_server());
    let mut before = connect(&proxy);
    assert_eq!(send_and_receive(&mut before, b"before"), b"before");
    proxy.set(Fault::Refuse);
    let refused = TcpStream::connect(proxy.address()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(read_to_end(&mut before), (0, true));
    proxy.set(Fault::None);
    assert_eq!(send_and_receive(&mut connect(&proxy), b"after"), b"after");
}

#[test]
fn hang_forwards_nothing_and_keeps_connections_open() {
    let proxy = FaultProxy::start(start_echo_server());
    let mut before = connect(&proxy);
    assert_eq!(send_and_receive(&mut before, b"before"), b"before");
    proxy.set(Fault::Hang);
    let mut during = connect(&proxy);
    for stream in [&mut before, &mut during] {
        stream.write_all(b"kept").unwrap();
        assert!(is_quiet(stream));
    }
    assert_eq!(proxy.passed_bytes(Direction::ToTarget), 6);
    proxy.set(Fault::None);
    for stream in [&mut before, &mut during] {
        let mut kept = [0; 4];
        stream.read_exact(&mut kept).unwrap();
        assert_eq!(&kept, b"kept", "held bytes are forwarded after the fault");
    }
}

#[test]
fn reset_ends_open_and_new_connections() {
    let proxy = FaultProxy::start(start_echo_server());
    let mut before = connect(&proxy);
    assert_eq!(send_and_receive(&mut before, b"before"), b"before");
    proxy.set(Fault::Reset);
    assert_eq!(read_to_end(&mut before), (0, true));
    // The connection may be reset before connect returns.
    if let Ok(mut during) = TcpStream::connect(proxy.address()) {
        assert_eq!(read_to_end(&mut during), (0, true));
    }
    until("the connection was accepted", || proxy.connections() == 2);
}

#[test]
fn cut_after_resets_a_connection_after_the_given_bytes() {
    let proxy = FaultProxy::start(start_echo_server());
    proxy.set(Fault::CutAfter { bytes: 20_000 });
    for _ in 0..2 {
        let mut stream = connect(&proxy);
        // The connection may be reset during the write.
        let _ = stream.write_all(&[7; 30_000]);
        let (len, is_reset) = read_to_end(&mut stream);
        assert!(is_reset);
        assert!(len <= 20_000, "{len}");
    }
    assert_eq!(proxy.passed_bytes(Direction::ToClient), 40_000);
}

#[test]
fn slow_limits_the_rate_until_the_fault_is_cleared() {
    let proxy = FaultProxy::start(start_echo_server());
    proxy.set(Fault::Slow { bytes_per_second: 100 });
    let mut stream = connect(&proxy);
    let bytes = vec![7; 200_000];
    let mut writer = stream.try_clone().unwrap();
    let sent = thread::spawn(move || writer.write_all(&bytes));
    let mut first = [0];
    stream.read_exact(&mut first).unwrap();
    assert!(proxy.passed_bytes(Direction::ToClient) < 20_000, "the rate is limited");
    proxy.set(Fault::None);
    let mut rest = vec![0; 199_999];
    stream.read_exact(&mut rest).unwrap();
    sent.join().unwrap().unwrap();
}

#[test]
fn delay_adds_latency_and_loses_nothing() {
    let proxy = FaultProxy::start(start_echo_server());
    let latency = Duration::from_millis(50);
    proxy.set(Fault::Delay { latency });
    let mut stream = connect(&proxy);
    let started = std::time::Instant::now();
    assert_eq!(send_and_receive(&mut stream, &[7; 100_000]), [7; 100_000]);
    assert!(started.elapsed() >= 2 * latency, "a round trip has two delays");
}

#[test]
fn one_way_forwards_only_one_direction() {
    let proxy = FaultProxy::start(start_echo_server());
    let mut stream = connect(&proxy);
    assert_eq!(send_and_receive(&mut stream, b"before"), b"before");
    proxy.set(Fault::OneWay { direction: Direction::ToTarget });
    stream.write_all(b"there").unwrap();
    until("the target has got the bytes", || proxy.passed_bytes(Direction::ToTarget) == 11);
    assert!(is_quiet(&mut stream));
    assert_eq!(proxy.passed_bytes(Direction::ToClient), 6);
    proxy.set(Fault::None);
    let mut back = [0; 5];
    stream.read_exact(&mut back).unwrap();
    assert_eq!(&back, b"there");
}

#[test]
fn clients_are_reset_if_the_target_does_not_listen() {
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let proxy = FaultProxy::start(closed_port);
    assert_eq!(read_to_end(&mut connect(&proxy)), (0, true));
}
