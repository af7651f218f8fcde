//! Tests of the reply checks, without a server.

use proto::rpc;

use crate::call::*;

fn message(message: &impl Message) -> RpcReply {
    RpcReply::Message(Bytes::from(message.encode_to_vec()))
}

fn check(expect: &ExpectedReply, reply: RpcReply, want: Result<u64, &str>) {
    match (expect.check(reply, true), want) {
        (Ok(bytes), Ok(want)) => assert_eq!(bytes, want),
        (Err(error), Err(want)) => {
            let error = error.to_string();
            assert!(error.contains(want), "'{error}' does not say '{want}'");
        }
        (got, want) => panic!("got {got:?}, not {want:?}"),
    }
}

fn status(code: i32) -> Option<rpc::Status> {
    Some(rpc::Status { code, message: "because".to_owned(), details: Vec::new() })
}

#[test]
fn a_stream_counts_with_the_right_length_and_the_right_bytes_only() {
    let expect = ExpectedReply::Stream(digest_of(b"hello world"));
    let stream = |text: &'static str| {
        let (front, back) = text.split_at(text.len() / 2);
        let pieces = vec![Bytes::from(front), Bytes::from(back)];
        RpcReply::Stream { len: text.len() as u64, pieces }
    };
    check(&expect, stream("hello world"), Ok(11));
    check(&expect, stream("hello"), Err("5 of 11 bytes"));
    check(&expect, stream("jello world"), Err("do not match"));
    check(&expect, RpcReply::Message(Bytes::new()), Err("unexpected response type"));
}

#[test]
fn a_compressed_stream_counts_as_it_came_if_it_has_the_right_content() {
    let expect = ExpectedReply::CompressedStream(digest_of(b"hello world"));
    let stream = |text: &[u8]| {
        let bytes = Bytes::from(zstd::encode_all(text, 1).unwrap());
        (bytes.len() as u64, RpcReply::Stream { len: bytes.len() as u64, pieces: vec![bytes] })
    };
    let (len, reply) = stream(b"hello world");
    check(&expect, reply, Ok(len));
    check(&expect, stream(b"jello world").1, Err("do not match"));
}

#[test]
fn every_blob_of_a_batch_must_be_stored() {
    let response = |code| reapi::batch_update_blobs_response::Response {
        status: status(code),
        ..Default::default()
    };
    let reply = |codes: &[i32]| {
        let responses = codes.iter().map(|&code| response(code)).collect();
        message(&reapi::BatchUpdateBlobsResponse { responses })
    };
    let expect = ExpectedReply::Stored { count: 2 };
    check(&expect, reply(&[0, 0]), Ok(0));
    check(&expect, reply(&[0]), Err("1 of 2 blobs"));
    check(&expect, reply(&[0, 8]), Err("code 8: because"));
}

#[test]
fn every_blob_of_a_batch_must_come_back_whole() {
    let reply = |bytes: &'static [u8], code| {
        message(&reapi::BatchReadBlobsResponse {
            responses: vec![reapi::batch_read_blobs_response::Response {
                digest: Some(digest_of(b"abc")),
                data: Bytes::from_static(bytes),
                status: status(code),
                ..Default::default()
            }],
        })
    };
    let expect = ExpectedReply::Blobs { count: 1, len: 3 };
    check(&expect, reply(b"abc", 0), Ok(3));
    check(&expect, reply(b"abd", 0), Err("wrong bytes"));
    check(&expect, reply(b"ab", 0), Err("2 of 3 bytes"));
    check(&expect, reply(b"", 5), Err("code 5: because"));
}

#[test]
fn the_number_of_missing_blobs_must_be_right() {
    let digest = digest_of(b"abc");
    let reply = |count| reapi::FindMissingBlobsResponse {
        missing_blob_digests: vec![digest.clone(); count],
    };
    let expect = ExpectedReply::Missing { count: 3, encoded_len: reply(3).encoded_len() };
    check(&expect, message(&reply(3)), Ok(0));
    check(&expect, message(&reply(2)), Err("2 missing blobs, expected 3"));
    let shallow = expect.check(message(&reply(2)), false);
    assert!(shallow.is_err(), "another length is decoded even when not asked to");
}

#[test]
fn an_execution_counts_if_the_program_ran_and_ended_well() {
    let reply = |response: reapi::ExecuteResponse| {
        message(&longrunning::Operation {
            done: true,
            result: Some(longrunning::operation::Result::Response(prost_types::Any {
                type_url: String::new(),
                value: response.encode_to_vec(),
            })),
            ..Default::default()
        })
    };
    let ended = |exit_code| reapi::ExecuteResponse {
        result: Some(reapi::ActionResult { exit_code, ..Default::default() }),
        ..Default::default()
    };
    let cached = reapi::ExecuteResponse { cached_result: true, ..ended(0) };
    let refused = reapi::ExecuteResponse { status: status(9), ..Default::default() };
    check(&ExpectedReply::ExecutedRemotely, reply(ended(0)), Ok(0));
    check(&ExpectedReply::ExecutedRemotely, reply(ended(1)), Err("exited with status 1"));
    check(&ExpectedReply::ExecutedRemotely, reply(cached), Err("a cached result"));
    check(&ExpectedReply::ExecutedRemotely, reply(refused), Err("code 9: because"));
    check(
        &ExpectedReply::ExecutedRemotely,
        reply(reapi::ExecuteResponse::default()),
        Err("no action result"),
    );
    check(
        &ExpectedReply::ExecutedRemotely,
        message(&longrunning::Operation::default()),
        Err("before its operation"),
    );
}

#[test]
fn other_replies_are_checked_too() {
    let committed = |committed_size| message(&bytestream::WriteResponse { committed_size });
    check(&ExpectedReply::Committed(7), committed(7), Ok(0));
    check(&ExpectedReply::Committed(7), committed(6), Err("6 of 7 bytes"));
    let outputs = |count| {
        let output_files = vec![reapi::OutputFile::default(); count];
        message(&reapi::ActionResult { output_files, ..Default::default() })
    };
    check(&ExpectedReply::Outputs(2), outputs(2), Ok(0));
    check(&ExpectedReply::Outputs(2), outputs(1), Err("1 of 2 output files"));
    let empty = message(&reapi::ServerCapabilities::default());
    check(&ExpectedReply::Capabilities, empty, Err("no cache capabilities"));
}
