//! Random header blocks and frames, many of them damaged. `scripts/soak http2` tries them for long.
//!
//! The `h2` crate's server decodes the same header blocks and has to find the same headers. Frames
//! must lead to the same end however their bytes are cut, and never to a panic.

use super::{
    config,
    h2_client::Random,
    raw_frames::{frame, request_block, split_frames},
    serve,
};
use crate::{ConnectionError, Decoder, ErrorCode, frame::*, hpack::field::FieldName};
use http::{Method, header::CONTENT_LENGTH};
use std::{
    env,
    time::{Duration, Instant},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Seeds that are tried unless `HTTP2_FUZZ_SECONDS` says how long to go on.
const SEEDS: u64 = 1000;
/// So small that some replies fill the pipe.
const PIPE_BYTES: usize = 10_000;

/// Prints the seed of a test that fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}: try it alone with HTTP2_FUZZ_FIRST={0}", self.0);
        }
    }
}

async fn for_each_seed(test: impl AsyncFn(Random)) {
    let number = |name| env::var(name).ok().map(|value| value.parse::<u64>().expect(name));
    let first = number("HTTP2_FUZZ_FIRST").unwrap_or(0);
    let end =
        number("HTTP2_FUZZ_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let mut tried = 0;
    while end.map_or(tried < SEEDS, |end| Instant::now() < end) {
        let seed = Seed(first + tried);
        test(Random(seed.0)).await;
        tried += 1;
    }
    println!("{tried} seeds from {first} on");
}

/// Flips, removes, repeats or inserts a few bytes.
fn damage(random: &mut Random, bytes: &mut Vec<u8>) {
    for _ in 0..=random.below(3) {
        if bytes.is_empty() {
            return;
        }
        let at = random.below(bytes.len());
        let end = (at + 1 + random.below(8)).min(bytes.len());
        match random.below(5) {
            0 => bytes[at] ^= 1 << random.below(8),
            1 => bytes[at] = [0, 0x7f, 0x80, 0xff][random.below(4)],
            2 => drop(bytes.drain(at..end)),
            3 => bytes.extend_from_within(at..end),
            _ => bytes.insert(at, random.below(256) as u8),
        }
    }
}

/// Appends an integer whose first byte begins with `first` (RFC 7541, 5.1).
fn push_integer(block: &mut Vec<u8>, (first, bits): (u8, u32), value: usize) {
    let mask = (1 << bits) - 1;
    if value < mask {
        return block.push(first | value as u8);
    }
    block.push(first | mask as u8);
    let mut rest = value - mask;
    while rest >= 128 {
        block.push(rest as u8 | 128);
        rest >>= 7;
    }
    block.push(rest as u8);
}

fn push_random_text(random: &mut Random, block: &mut Vec<u8>) {
    /// The letters with the codes 0 to 9, of 5 bits each (RFC 7541, appendix B).
    const SHORTEST: &[u8; 10] = b"012aceiost";
    let length = [1, 3, 20, 200][random.below(4)];
    let letters = (0..length).map(|_| random.below(SHORTEST.len()));
    let letters: Vec<usize> = letters.collect();
    if random.below(2) == 0 {
        push_integer(block, (0, 7), length);
        return block.extend(letters.iter().map(|letter| SHORTEST[*letter]));
    }
    let bits = letters.iter().flat_map(|letter| (0..5).rev().map(move |bit| (letter >> bit) & 1));
    let bits: Vec<usize> = bits.collect();
    let bytes = bits.chunks(8).map(|bits| {
        (0..8).fold(0, |byte, at| (byte << 1) | bits.get(at).map_or(1, |bit| *bit as u8))
    });
    push_integer(block, (0x80, 7), bytes.len());
    block.extend(bytes);
}

/// The headers of a request, most of them valid. `sent` counts what can be named by its index.
fn random_block(random: &mut Random, sent: &mut usize) -> Vec<u8> {
    let mut block = Vec::new();
    if random.below(10) == 0 {
        push_integer(&mut block, (0x20, 5), [0, 100, 4096, 4097][random.below(4)]);
    }
    block.extend_from_slice(b"\x83\x86\x84"); // POST http /
    for _ in 0..random.below(12) {
        let index = match random.below(3) {
            0 if *sent > 0 => 62 + random.below(9.min(*sent)),
            // Without `content-length` and `transfer-encoding`, which have rules of their own.
            _ => [15 + random.below(13), 29 + random.below(28)][random.below(2)],
        };
        let (first, bits) = [(0, 4), (0x10, 4), (0x40, 6), (0x40, 6), (0x80, 7)][random.below(5)];
        if first == 0x80 {
            push_integer(&mut block, (first, bits), index);
            continue;
        }
        let has_name = random.below(2) == 0;
        push_integer(&mut block, (first, bits), if has_name { 0 } else { index });
        if has_name {
            push_random_text(random, &mut block);
        }
        push_random_text(random, &mut block);
        *sent += usize::from(first == 0x40);
    }
    if random.below(20) == 0 {
        damage(random, &mut block);
    }
    block
}

/// Sorted, because the `http` crate keeps equal names together.
type Headers = Vec<(String, Vec<u8>)>;

/// The headers that `h2` finds in each valid request; `None` if it gives up the connection.
async fn decode_by_h2(blocks: &[Vec<u8>]) -> Option<Vec<Headers>> {
    const LAST_PATH: &str = "/index.html";
    let (mut near, far) = tokio::io::duplex(1 << 20);
    near.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
    let last = b"\x83\x86\x85".to_vec();
    for (block, stream) in blocks.iter().chain([&last]).zip((1..).step_by(2)) {
        near.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, stream, block)).await.unwrap();
    }
    let mut server = h2::server::handshake(far).await.unwrap();
    let mut found = Vec::new();
    loop {
        let (request, _) = server.accept().await?.ok()?;
        if request.uri().path() == LAST_PATH {
            return Some(found);
        }
        let headers = request.headers().iter();
        let mut headers: Headers =
            headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
        headers.sort();
        found.push(headers);
    }
}

/// The same by this crate. The flag tells whether a request breaks rules about the headers
/// themselves, which `h2` checks elsewhere.
fn decode(blocks: &[Vec<u8>]) -> (Option<Vec<Headers>>, bool) {
    let mut decoder = Decoder::default();
    let (mut found, mut is_malformed) = (Vec::new(), false);
    for block in blocks {
        let mut fields = Vec::new();
        if decoder.decode(block, &mut fields, usize::MAX).is_err() {
            return (None, is_malformed);
        }
        let mut headers = Headers::new();
        for (at, field) in fields.iter().enumerate() {
            let value = field.value.as_bytes();
            match &field.name {
                FieldName::Method if at == 0 && Method::from_bytes(value).is_ok() => {}
                FieldName::Scheme if at == 1 => {}
                FieldName::Path if at == 2 && value == b"/" => {}
                FieldName::Header(name) if at > 2 && name != CONTENT_LENGTH => {
                    headers.push((name.to_string(), value.to_vec()));
                }
                _ => is_malformed = true,
            }
        }
        is_malformed |= fields.len() < 3;
        headers.sort();
        found.push(headers);
    }
    (Some(found), is_malformed)
}

#[tokio::test(flavor = "current_thread")]
async fn header_blocks_are_decoded_as_by_h2() {
    for_each_seed(async |mut random| {
        let mut sent = 0;
        let blocks: Vec<_> = (0..8).map(|_| random_block(&mut random, &mut sent)).collect();
        let (found, is_malformed) = decode(&blocks);
        if !is_malformed {
            assert_eq!(found, decode_by_h2(&blocks).await, "{blocks:x?}");
        }
    })
    .await;
}

/// A conversation that is valid, unless it is damaged or uses a stream in a wrong way.
fn random_frames(random: &mut Random) -> Vec<u8> {
    let mut bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let mut last_stream = 1;
    for _ in 0..random.below(60) {
        let stream = 1 + 2 * random.below(last_stream as usize / 2 + 1) as u32;
        let payload = vec![random.below(256) as u8; [0, 1, 100, 1000, 3000][random.below(5)]];
        let number = [0, 1, 1000, 1 << 20, u32::MAX >> 1][random.below(5)].to_be_bytes();
        let end = if random.below(3) == 0 { END_STREAM } else { 0 };
        let path = ["/stream", "/whole", "/at-once", "/never"][random.below(4)];
        bytes.extend(match random.below(16) {
            0..6 => {
                last_stream += 2;
                frame(HEADERS, END_HEADERS | end, last_stream, &request_block(path))
            }
            6..11 => frame(DATA, end, stream, &payload),
            11 => frame(WINDOW_UPDATE, 0, [0, stream][random.below(2)], &number),
            12 => frame(SETTINGS, 0, 0, &[&[0, random.below(7) as u8], &number[..]].concat()),
            13 => frame(RST_STREAM, 0, stream, &number),
            14 => frame(PING, 0, 0, b"12345678"),
            _ => frame(random.below(20) as u8, random.below(256) as u8, stream, &payload),
        });
    }
    if random.below(2) == 0 {
        damage(random, &mut bytes);
    }
    bytes
}

/// The code and the reason of a connection error.
type Refusal = (ErrorCode, &'static str);

/// Sends these bytes in pieces. Returns what the server sends, and its reason for giving up.
async fn exchange(bytes: &[u8], pieces: &[usize], pipe: usize) -> (Vec<u8>, Option<Refusal>) {
    let (near, far) = tokio::io::duplex(pipe);
    let (mut replies, mut requests) = tokio::io::split(near);
    let send = async move {
        let (mut rest, mut lengths) = (bytes, pieces.iter().cycle());
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(*lengths.next().unwrap()));
            if requests.write_all(now).await.is_err() {
                return; // the server has given up
            }
            rest = later;
        }
        let _ = requests.shutdown().await;
    };
    let receive = async move {
        let mut received = Vec::new();
        replies.read_to_end(&mut received).await.unwrap();
        received
    };
    let ((), received, ended) = tokio::join!(send, receive, serve(far, config()));
    let refusal = match ended {
        Err(ConnectionError::Refused { code, reason }) => Some((code, reason)),
        _ => None,
    };
    (received, refusal)
}

#[tokio::test(flavor = "current_thread")]
async fn frames_lead_to_the_same_end_however_they_arrive() {
    for_each_seed(async |mut random| {
        let bytes = random_frames(&mut random);
        let pieces: Vec<_> = (0..9).map(|_| 1 + [3, 50, 20_000][random.below(3)]).collect();
        let (mut received, at_once) = exchange(&bytes, &[usize::MAX], PIPE_BYTES).await;
        // The server echoes bodies. All else that it sends is short.
        assert!(received.len() < 2 * bytes.len() + 10_000);
        if received.len() >= PIPE_BYTES {
            // After an error or the client's close, the server does not wait to finish a frame.
            received = exchange(&bytes, &[usize::MAX], 1 << 20).await.0;
        }
        split_frames(&received); // whole frames
        let (received, in_pieces) = exchange(&bytes, &pieces, PIPE_BYTES).await;
        assert!(received.len() < 2 * bytes.len() + 10_000);
        // A reply that has ended meanwhile closes its stream, and frames for it are an error then.
        // Likewise, data that was sent meanwhile can keep a window from overflowing.
        let ends = [at_once, in_pieces];
        let depends_on_replies = |(code, reason): &Refusal| {
            *code == ErrorCode::StreamClosed || *reason == "flow-control window overflow"
        };
        let [one, other] = ends.map(|end| end.map(|(code, _)| code));
        let is_same = one == other || ends.iter().flatten().any(depends_on_replies);
        assert!(is_same, "{ends:?}, {pieces:?}");
    })
    .await;
}
