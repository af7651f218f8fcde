//! Calls of the fast path whose request has arrived whole: nearly all calls. Their headers are
//! shared, not copied, and most replies are written in one piece.

use crate::{
    metrics::GrpcCall,
    services::{
        fast_path,
        pipeline::{CallRequest, Route},
        router::{GrpcRouter, RouterBody, streamed_reply},
    },
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body_util::Either;
use http2::{HeaderBlock, WholeReply, WholeRequest};
use net::{
    auth::{Caller, RequestHead},
    protocol::{
        deadline::Deadline,
        grpc_reply::{Reply, reply_headers, reply_response, status_trailers},
    },
};
use std::sync::Arc;
use tonic::{Code, Status};

/// The headers and trailers of the most frequent replies.
pub(super) struct CommonBlocks {
    headers: HeaderBlock,
    trailers: HeaderBlock,
    miss: HeaderBlock,
}

fn status_block(status: &Status) -> HeaderBlock {
    HeaderBlock::headers(StatusCode::OK, &reply_headers(status_trailers(status)))
}

impl CommonBlocks {
    pub(super) fn new() -> Self {
        Self {
            headers: HeaderBlock::headers(StatusCode::OK, &reply_headers(HeaderMap::new())),
            trailers: HeaderBlock::trailers(&status_trailers(&Status::ok(""))),
            miss: status_block(&Status::not_found(fast_path::NO_RESULT)),
        }
    }
}

impl CallRequest for WholeRequest {
    type Served = Reply;
    type Reply = http2::Reply<RouterBody>;

    fn head(&self) -> RequestHead<'_> {
        let [_, metadata] = &self.varying;
        let head = RequestHead::new(&self.head.headers, &self.head.extensions);
        head.with_request_metadata(metadata.as_ref())
    }

    fn path(&self) -> &str {
        self.head.uri.path()
    }

    fn timeout(&self) -> Option<&HeaderValue> {
        let [timeout, _] = &self.varying;
        timeout.as_ref()
    }

    fn count_received(&self, call: &mut GrpcCall) {
        call.count_received(self.body.len());
    }

    async fn serve(
        mut self,
        router: &GrpcRouter,
        route: Route,
        caller: Option<Caller>,
        call: &GrpcCall,
    ) -> Result<Reply, Status> {
        let method = route.fast_path.expect("only calls of the fast path arrive whole");
        let body = std::mem::take(&mut self.body);
        let head =
            self.head().with_rare_headers(route.has_rare_headers).with_caller(caller.as_ref());
        let head = head.with_observer(call.observer());
        fast_path::serve_received(
            &router.byte_stream,
            head,
            method,
            call.build().map(Arc::as_ref),
            body,
        )
        .await
    }

    fn reply(
        router: &GrpcRouter,
        outcome: Result<Reply, Status>,
        deadline: Option<Deadline>,
        call: GrpcCall,
    ) -> Self::Reply {
        http2::Reply::Whole(match outcome {
            Ok(Reply::Message(message)) => {
                let (first, rest) = message.into_parts();
                call.end(Code::Ok, first.len() + rest.iter().map(Bytes::len).sum::<usize>());
                let CommonBlocks { headers, trailers, .. } = &router.blocks;
                WholeReply {
                    headers: headers.clone(),
                    first,
                    rest,
                    trailers: Some(trailers.clone()),
                }
            }
            Ok(stream) => {
                let reply = reply_response(stream).map(Either::Left);
                return http2::Reply::Streamed(streamed_reply(reply, deadline, call));
            }
            Err(status) => {
                call.end_with_status(&status);
                let headers = match (status.code(), status.message()) {
                    (Code::NotFound, fast_path::NO_RESULT) => router.blocks.miss.clone(),
                    _ => status_block(&status),
                };
                WholeReply { headers, first: Bytes::new(), rest: Vec::new(), trailers: None }
            }
        })
    }
}
