//! The service that handles a connection's requests.

use crate::{
    hpack::encode::HeaderBlock,
    request::{Head, VaryingValues},
    request_body::RequestBody,
};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use http_body::Body;
use std::rc::Rc;

/// Answers requests.
pub trait Service: 'static {
    /// The body of a reply that is sent while it is made.
    type Body: Body<Data = Bytes> + Unpin + 'static;

    /// Answers a request whose body is read while it arrives.
    fn call(
        &self,
        request: http::Request<RequestBody>,
    ) -> LocalBoxFuture<'static, http::Response<Self::Body>>;

    /// Sees each new head once, however many requests share it, and may add to it what they all
    /// need. Returns which of them [`Self::call_whole`] serves.
    fn prepare(&self, head: &mut Head) -> WholeRequests;

    /// Answers a request that has arrived whole.
    fn call_whole(&self, request: WholeRequest) -> LocalBoxFuture<'static, Reply<Self::Body>>;
}

/// Which requests [`Service::call_whole`] gets. All others go to [`Service::call`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WholeRequests {
    /// None.
    #[default]
    Never,
    /// Those whose body has at most so many bytes, and has arrived before
    /// [`stream_waiting`](crate::Connection::stream_waiting) is called.
    UpTo(usize),
}

/// A request with its whole body.
pub struct WholeRequest {
    /// The headers but for the varying ones.
    pub head: Rc<Head>,
    /// The headers that differ between requests.
    pub varying: VaryingValues,
    /// The body.
    pub body: Bytes,
}

/// The reply to a request that has arrived whole.
pub enum Reply<B> {
    /// It is complete.
    Whole(WholeReply),
    /// Its body is made while it is sent.
    Streamed(http::Response<B>),
}

/// A reply whose parts are all there.
#[derive(Debug, Clone)]
pub struct WholeReply {
    /// The headers.
    pub headers: HeaderBlock,
    /// The first piece of the body.
    pub first: Bytes,
    /// The others.
    pub rest: Vec<Bytes>,
    /// `None` for a reply that ends with its headers, or with its body if it has one.
    pub trailers: Option<HeaderBlock>,
}
