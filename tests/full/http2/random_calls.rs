//! Random valid calls by the `h2` crate's client: several callers on each connection, messages cut
//! into frames anywhere, calls that are given up. A model says what the node has to answer to each.

use crate::http2::{
    cache_node,
    calls::{FIND, READ, WRITE, blob_of_reply, read_request, write_reply, write_request},
};
use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header::CONTENT_TYPE};
use prost::Message;
use proto::{
    bytestream::ReadRequest,
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchReadBlobsResponse, BatchUpdateBlobsRequest,
        BatchUpdateBlobsResponse, Digest, FindMissingBlobsRequest, FindMissingBlobsResponse,
        batch_update_blobs_request,
    },
};
use ringforge_tests::{
    client::{digest, get_request, update_request},
    random_bytes,
    raw_http2::grpc_message,
};
use tokio::net::TcpStream;
use tonic::Code;

const UPDATE_BLOBS: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
const READ_BLOBS: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";
const GET_RESULT: &str = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
const UPDATE_RESULT: &str = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";

/// Each is a connection.
const SEEDS: std::ops::Range<u64> = 0..8;
/// On each connection, at the same time.
const CALLERS: u64 = 5;
/// Of each caller.
const CALLS: usize = 40;

/// Sizes of blobs: around frames and windows, and what caches mostly hold.
const BLOB_BYTES: [usize; 8] = [1, 90, 1000, 16_379, 16_384, 65_536, 70_001, 300_000];

/// A generator of numbers (SplitMix64), the same for the same seed.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % limit as u64).unwrap()
    }

    fn one_of<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

/// What the node has to answer.
#[derive(Debug)]
enum Expected {
    /// A status without a message.
    Refusal(Code),
    /// This message.
    Message(Vec<u8>),
    /// A FindMissingBlobsResponse with these hashes.
    Missing(Vec<String>),
    /// A BatchUpdateBlobsResponse that accepts so many blobs.
    Accepted(usize),
    /// A BatchReadBlobsResponse; `None` for blobs that the node does not have.
    Blobs(Vec<Option<Bytes>>),
    /// The messages of a read.
    Blob(Bytes),
    /// The caller resets the stream without waiting.
    GivenUp,
}

/// A caller that remembers what it has stored. Others store other blobs.
struct Caller {
    name: String,
    random: Random,
    stored: Vec<Bytes>,
    results: Vec<(Digest, ActionResult)>,
    /// Blobs and results that it has made up.
    made: usize,
}

impl Caller {
    fn new_blob(&mut self) -> Bytes {
        self.made += 1;
        let length = self.random.one_of(&BLOB_BYTES);
        // The name keeps short ones apart.
        let name = format!("{} {} ", self.name, self.made);
        [name.as_bytes(), &random_bytes(&name, length)].concat().into()
    }

    /// Blobs that the node has, and blobs that it does not have.
    fn some_blobs(&mut self) -> Vec<(Bytes, bool)> {
        let count = 1 + self.random.below(4);
        let mut choose = || {
            let is_stored = !self.stored.is_empty() && self.random.below(2) == 0;
            let blob = if is_stored { self.random.one_of(&self.stored) } else { self.new_blob() };
            (blob, is_stored)
        };
        (0..count).map(|_| choose()).collect()
    }

    /// A call that changes what the node has.
    fn next_write(&mut self) -> (&'static str, Vec<u8>, Expected) {
        match self.random.below(4) {
            0 => {
                let blobs: Vec<_> = (0..self.random.below(5)).map(|_| self.new_blob()).collect();
                let request = |blob: &Bytes| batch_update_blobs_request::Request {
                    digest: Some(digest(blob)),
                    data: blob.clone(),
                    compressor: 0,
                };
                let requests = blobs.iter().map(request).collect();
                let request = BatchUpdateBlobsRequest { requests, ..Default::default() };
                let expected = Expected::Accepted(blobs.len());
                self.stored.extend(blobs);
                (UPDATE_BLOBS, grpc_message(&request), expected)
            }
            1 => {
                let blob = self.new_blob();
                self.stored.push(blob.clone());
                (WRITE, write_request(&blob), Expected::Message(write_reply(&blob)))
            }
            2 => {
                // One bit is not what the digest says.
                let mut request = write_request(&self.new_blob());
                *request.last_mut().unwrap() ^= 1;
                (WRITE, request, Expected::Refusal(Code::InvalidArgument))
            }
            _ => {
                let action = digest(&self.new_blob());
                let result = ActionResult {
                    exit_code: i32::try_from(self.made).unwrap(),
                    stdout_raw: random_bytes(&self.name, self.random.below(2000)),
                    ..ActionResult::default()
                };
                let request = update_request(action.clone(), result.clone());
                let expected = Expected::Message(grpc_message(&result));
                self.results.push((action, result));
                (UPDATE_RESULT, grpc_message(&request), expected)
            }
        }
    }

    fn next_call(&mut self) -> (&'static str, Vec<u8>, Expected) {
        match self.random.below(10) {
            0 | 1 => {
                let blobs = self.some_blobs();
                let blob_digests = blobs.iter().map(|(blob, _)| digest(blob)).collect();
                let request = FindMissingBlobsRequest { blob_digests, ..Default::default() };
                let missing = blobs.iter().filter(|(_, is_stored)| !is_stored);
                let missing = missing.map(|(blob, _)| digest(blob).hash).collect();
                (FIND, grpc_message(&request), Expected::Missing(missing))
            }
            2 => {
                let blobs = self.some_blobs();
                let digests = blobs.iter().map(|(blob, _)| digest(blob)).collect();
                let request = BatchReadBlobsRequest { digests, ..Default::default() };
                let read = blobs.into_iter().map(|(blob, is_stored)| is_stored.then_some(blob));
                (READ_BLOBS, grpc_message(&request), Expected::Blobs(read.collect()))
            }
            3 | 4 => {
                let (blob, is_stored) = self.some_blobs().remove(0);
                let Digest { hash, size_bytes } = digest(&blob);
                let begin = self.random.below(blob.len());
                let end = begin + 1 + self.random.below(blob.len() - begin);
                let request = ReadRequest {
                    resource_name: format!("blobs/{hash}/{size_bytes}"),
                    read_offset: i64::try_from(begin).unwrap(),
                    read_limit: i64::try_from(end - begin).unwrap(),
                };
                let expected = if is_stored {
                    Expected::Blob(blob.slice(begin..end))
                } else {
                    Expected::Refusal(Code::NotFound)
                };
                (READ, grpc_message(&request), expected)
            }
            5 => {
                let known = (self.random.below(2) == 0).then(|| self.results.last().cloned());
                let (action, expected) = match known.flatten() {
                    Some((action, result)) => (action, Expected::Message(grpc_message(&result))),
                    None => (digest(&self.new_blob()), Expected::Refusal(Code::NotFound)),
                };
                let request = get_request(action);
                (GET_RESULT, grpc_message(&request), expected)
            }
            6 => {
                let blob = self.stored.last().cloned().unwrap_or_default();
                (READ, read_request(&digest(&blob)), Expected::GivenUp)
            }
            7 => ("/no.such.Service/Method", Vec::new(), Expected::Refusal(Code::Unimplemented)),
            _ => self.next_write(),
        }
    }

    /// Sends a request in random frames, and returns the status and the messages of its reply.
    async fn send(
        &mut self,
        connection: &SendRequest<Bytes>,
        (method, messages): (&str, Bytes),
        waits: bool,
    ) -> Result<(Code, Vec<u8>), h2::Error> {
        let random = &mut self.random;
        let request = Request::post(format!("http://localhost{method}"));
        let request = request.header(CONTENT_TYPE, "application/grpc").header("te", "trailers");
        // Some repeat, and so come from the header table.
        let value = "v".repeat(random.below(300));
        let request = request.header(format!("x-{}", random.below(30)), value).body(()).unwrap();
        let mut connection = connection.clone().ready().await?;
        let (reply, mut body) = connection.send_request(request, false)?;
        let mut rest = messages;
        while !rest.is_empty() {
            let length = random.one_of(&[1, 5, 100, 20_000, 1 << 20]).min(rest.len());
            // The node may have refused the call already, and reset the stream.
            if body.send_data(rest.split_to(length), false).is_err() {
                break;
            }
            if random.below(4) == 0 {
                tokio::task::yield_now().await;
            }
        }
        let _ = if random.below(5) == 0 {
            let trailer = HeaderValue::from_static("1");
            body.send_trailers(HeaderMap::from_iter([("x-trailer".parse().unwrap(), trailer)]))
        } else {
            body.send_data(Bytes::new(), true)
        };
        if !waits {
            return Ok((Code::Cancelled, Vec::new()));
        }
        let (head, mut body) = reply.await?.into_parts();
        assert_eq!(head.status, StatusCode::OK);
        assert_eq!(head.headers[CONTENT_TYPE], "application/grpc");
        let mut received = Vec::new();
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            received.extend_from_slice(&data);
        }
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        Ok((Code::from_bytes(trailers["grpc-status"].as_bytes()), received))
    }

    async fn run(mut self, connection: SendRequest<Bytes>) {
        for n in 0..CALLS {
            let (method, messages, expected) = self.next_call();
            let waits = !matches!(expected, Expected::GivenUp);
            let reply = self.send(&connection, (method, messages.into()), waits).await;
            let what = format!("{}, call {n}: {method}", self.name);
            let (code, reply) = reply.unwrap_or_else(|error| panic!("{what}: {error}"));
            check(&what, expected, (code, &reply));
        }
    }
}

/// Decodes the only message of a reply.
fn decode<M: Message + Default>(reply: &[u8]) -> M {
    M::decode(&reply[5..]).unwrap()
}

fn check(what: &str, expected: Expected, (code, reply): (Code, &[u8])) {
    let expected_code = match expected {
        Expected::Refusal(code) => code,
        Expected::GivenUp => Code::Cancelled,
        _ => Code::Ok,
    };
    assert_eq!(code, expected_code, "{what}");
    match expected {
        Expected::Refusal(_) | Expected::GivenUp => assert!(reply.is_empty(), "{what}"),
        Expected::Message(message) => assert!(reply == message, "{what}: {reply:?}"),
        Expected::Blob(blob) => assert!(blob_of_reply(reply) == blob, "{what}"),
        Expected::Missing(mut hashes) => {
            let found = decode::<FindMissingBlobsResponse>(reply).missing_blob_digests;
            let mut found: Vec<_> = found.into_iter().map(|digest| digest.hash).collect();
            found.sort();
            hashes.sort();
            assert_eq!(found, hashes, "{what}");
        }
        Expected::Accepted(count) => {
            let responses = decode::<BatchUpdateBlobsResponse>(reply).responses;
            assert_eq!(responses.len(), count, "{what}");
            let is_accepted =
                |status: Option<proto::rpc::Status>| status.is_none_or(|s| s.code == 0);
            assert!(responses.into_iter().all(|blob| is_accepted(blob.status)), "{what}");
        }
        Expected::Blobs(blobs) => {
            let responses = decode::<BatchReadBlobsResponse>(reply).responses;
            assert_eq!(responses.len(), blobs.len(), "{what}");
            for (response, blob) in responses.into_iter().zip(blobs) {
                let code = response.status.unwrap_or_default().code;
                let expected_code = if blob.is_some() { Code::Ok } else { Code::NotFound };
                assert_eq!(code, expected_code as i32, "{what}");
                assert!(response.data == blob.unwrap_or_default(), "{what}");
            }
        }
    }
}

#[tokio::test]
async fn random_calls_get_the_replies_that_a_model_expects() {
    let node = cache_node(&[]);
    for seed in SEEDS {
        let random = &mut Random(seed);
        let mut settings = h2::client::Builder::new();
        settings.initial_window_size(random.one_of(&[1000, 65_535, 1 << 20]));
        settings.initial_connection_window_size(random.one_of(&[65_535, 1 << 24]));
        settings.max_frame_size(random.one_of(&[16_384, 100_000, 1 << 20]));
        settings.header_table_size(random.one_of(&[0, 100, 4096, 65_536]));
        let socket = TcpStream::connect(node.address()).await.unwrap();
        let (sender, connection) = settings.handshake(socket).await.unwrap();
        let connection = tokio::spawn(connection);
        let callers = (0..CALLERS).map(|number| {
            let caller = Caller {
                name: format!("seed {seed}, caller {number}"),
                random: Random((seed << 32) | number),
                stored: Vec::new(),
                results: Vec::new(),
                made: 0,
            };
            caller.run(sender.clone())
        });
        join_all(callers).await;
        drop(sender);
        connection.await.unwrap().unwrap();
    }
}
