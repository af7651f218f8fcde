//! Tests of a connection, against a server that follows a script.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream as Socket},
    thread,
};

use super::*;
use crate::http2::headers::HeaderEncoder;

const OPENED_WINDOW: u32 = 100;

/// Reads a frame: its kind, whether it has flag 1, and its payload.
fn read_frame(socket: &mut Socket) -> (u8, bool, Vec<u8>) {
    let mut head = [0; frames::HEAD_LEN];
    socket.read_exact(&mut head).unwrap();
    let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
    socket.read_exact(&mut payload).unwrap();
    (head[3], head[4] & 1 != 0, payload)
}

/// Starts a server that takes one connection. `script` begins when a call has come.
fn serve(script: impl FnOnce(&mut Socket) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut preface = [0; frames::PREFACE.len()];
        socket.read_exact(&mut preface).unwrap();
        assert_eq!(preface, frames::PREFACE);
        let mut out = Vec::new();
        push_settings(&mut out, &[(frames::SETTING_WINDOW, 10)]);
        socket.write_all(&out).unwrap();
        while read_frame(&mut socket).0 != frames::HEADERS {}
        script(&mut socket);
    });
    address
}

fn headers(encoder: &mut HeaderEncoder, flags: u8, fields: &[(&str, &str)]) -> Vec<u8> {
    let (mut block, mut out) = (Vec::new(), Vec::new());
    for (name, value) in fields {
        encoder.encode(&mut block, name, value);
    }
    push_head(&mut out, block.len(), frames::HEADERS, frames::END_HEADERS | flags, 1);
    [out, block].concat()
}

/// Makes a call with a body of `len` bytes; returns the messages of its reply.
fn call(address: &str, len: usize) -> Result<Vec<Bytes>, CallFailure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connection =
            Http2Connection::open(address, Vec::new(), CallSpacing::Apart).await.unwrap();
        assert!(connection.is_usable());
        let body = VecDeque::from([Bytes::from(vec![1; len / 2]), vec![1; len - len / 2].into()]);
        let mut call = connection.call("/a", Vec::new(), body);
        let mut messages = Vec::new();
        while let Some(message) = call.next_message().await? {
            messages.push(message);
        }
        Ok(messages)
    })
}

#[test]
fn a_call_sends_as_much_as_the_server_takes() {
    let address = serve(|socket| {
        let (mut lens, mut is_last) = (Vec::new(), false);
        while !is_last {
            let (kind, has_ended, payload) = read_frame(socket);
            if kind == frames::DATA {
                is_last = has_ended;
                lens.push(payload.len());
                let mut out = Vec::new();
                push_number(&mut out, frames::WINDOW_UPDATE, 1, OPENED_WINDOW);
                socket.write_all(&out).unwrap();
            }
        }
        assert_eq!(lens, [10, 100, 90]);
        let mut encoder = HeaderEncoder::new(TABLE_SIZE);
        let mut out = headers(&mut encoder, 0, &[(":status", "200")]);
        for part in [&b"\0\0\0\0\x02a"[..], b"b\0\0\0\0\0"] {
            push_head(&mut out, part.len(), frames::DATA, 0, 1);
            out.extend_from_slice(part);
        }
        out.extend(headers(&mut encoder, frames::END_STREAM, &[("grpc-status", "0")]));
        // Byte by byte: frames come as the network cuts them.
        out.chunks(1).for_each(|byte| socket.write_all(byte).unwrap());
        // Until the client has closed the connection.
        let _ = socket.read_to_end(&mut Vec::new());
    });
    assert_eq!(call(&address, 200).unwrap(), [&b"ab"[..], b""]);
}

#[test]
fn a_call_that_fails_says_why() {
    let number = |kind, number| {
        let mut out = Vec::new();
        push_number(&mut out, kind, 1, number);
        out
    };
    let mut going_away = Vec::new();
    push_head(&mut going_away, 8, frames::GOAWAY, 0, 0);
    going_away.extend([0, 0, 0, 0, 0, 0, 0, 11]);
    let status = [(":status", "200"), ("grpc-status", "5"), ("grpc-message", "not%20here")];
    let refused = headers(&mut HeaderEncoder::new(TABLE_SIZE), frames::END_STREAM, &status);
    let cut = headers(&mut HeaderEncoder::new(TABLE_SIZE), frames::END_STREAM, &status[..1]);
    for (reply, code, part) in [
        (number(frames::RST_STREAM, 7), 14, "reset the call with code 7"),
        (going_away, 14, "closed the connection with code 11"),
        (refused, 5, "not here"),
        (cut, 2, "without a status"),
        (b"HTTP/1.1 400 Bad Request\r\n".to_vec(), 14, "does not speak HTTP/2"),
        (Vec::new(), 14, "connection is closed"),
    ] {
        let address = serve(move |socket| {
            socket.write_all(&reply).unwrap();
            socket.shutdown(std::net::Shutdown::Write).unwrap();
            let _ = socket.read_to_end(&mut Vec::new());
        });
        let failure = call(&address, 5).unwrap_err();
        assert_eq!(failure.code, code, "{failure:?}");
        assert!(failure.message.contains(part), "{failure:?}, not {part}");
    }
}
