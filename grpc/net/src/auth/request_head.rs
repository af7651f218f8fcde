//! What a request says about its caller: its headers, and what the connection added to it.

use crate::{
    auth::{caller::Caller, caller_limits::ClientConnection},
    tls::ClientCertificate,
};
use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderValue};
use protocol::reapi::{decode_binary_header, request_metadata_value};
use std::{net::SocketAddr, sync::Arc};
use tonic::{Status, metadata::MetadataMap};

/// The header by which one node signs its requests to another: `v1 FROM SECONDS SIGNATURE`.
pub const PEER_HEADER: &str = "ringforge-peer";

/// The header of a node's request for which no client waits: it leases no blobs.
pub const BACKGROUND_HEADER: &str = "ringforge-background";

/// The header of a node's request whose client takes no leases. Older nodes ignore it.
pub const UNLEASED_HEADER: &str = "ringforge-unleased";

/// A client may repeat the name of a read or written blob in this header; the two have to be equal
/// (REAPI, ByteStream headers).
pub const RESOURCE_NAME_HEADER: &str = "build.bazel.remote.execution.v2.resource-name";

/// Headers that few requests have, and for which each request is searched.
const RARE_HEADERS: [&str; 2] = [PEER_HEADER, RESOURCE_NAME_HEADER];

/// Whether a request has one of the headers for which [`RequestHead::with_rare_headers`] saves
/// the search.
pub fn has_rare_headers(headers: &HeaderMap) -> bool {
    RARE_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Learns the instance of a call. Only the service knows it, because it is in the message.
pub trait InstanceObserver: Send + Sync {
    fn observe_instance(&self, instance: &str);
}

/// Headers and extensions of one request.
#[derive(Clone, Copy)]
pub struct RequestHead<'a> {
    headers: &'a HeaderMap,
    extensions: &'a Extensions,
    caller: Option<&'a Caller>,
    /// The header with the RequestMetadata, if it is not among `headers`.
    metadata: Option<&'a HeaderValue>,
    may_have_rare_headers: bool,
    observer: Option<&'a dyn InstanceObserver>,
}

impl<'a> RequestHead<'a> {
    pub const fn new(headers: &'a HeaderMap, extensions: &'a Extensions) -> Self {
        Self {
            headers,
            extensions,
            caller: None,
            metadata: None,
            may_have_rare_headers: true,
            observer: None,
        }
    }

    pub const fn with_observer(self, observer: Option<&'a dyn InstanceObserver>) -> Self {
        Self { observer, ..self }
    }

    /// Reports the instance that the request names, whether or not the caller may use it.
    pub fn report_instance(self, instance: &str) {
        if let Some(observer) = self.observer {
            observer.observe_instance(instance);
        }
    }

    /// Passes on the result of [`has_rare_headers`], which saves the search where there are none.
    pub const fn with_rare_headers(self, may_have_rare_headers: bool) -> Self {
        Self { may_have_rare_headers, ..self }
    }

    /// The head of a request whose caller is not among its extensions.
    pub const fn with_caller(self, caller: Option<&'a Caller>) -> Self {
        Self { caller, ..self }
    }

    /// The head of a request whose RequestMetadata is not among its headers.
    pub const fn with_request_metadata(self, metadata: Option<&'a HeaderValue>) -> Self {
        Self { metadata, ..self }
    }

    /// The header with the RequestMetadata.
    pub fn request_metadata_value(self) -> Option<&'a HeaderValue> {
        self.metadata.or_else(|| request_metadata_value(self.headers))
    }

    /// The encoded RequestMetadata message.
    pub fn request_metadata(self) -> Option<Bytes> {
        decode_binary_header(self.request_metadata_value()?)
    }

    /// From the parts of a request that tonic has decoded.
    pub fn of(metadata: &'a MetadataMap, extensions: &'a Extensions) -> Self {
        let observer = extensions.get::<Arc<dyn InstanceObserver>>();
        Self::new(metadata.as_ref(), extensions).with_observer(observer.map(|shared| &**shared))
    }

    pub const fn headers(self) -> &'a HeaderMap {
        self.headers
    }

    pub const fn extensions(self) -> &'a Extensions {
        self.extensions
    }

    pub fn header(self, name: &str) -> Option<&'a HeaderValue> {
        self.headers.get(name)
    }

    /// The resource name that the client has repeated in a header.
    pub fn resource_name(self) -> Option<&'a HeaderValue> {
        if self.may_have_rare_headers { self.headers.get(RESOURCE_NAME_HEADER) } else { None }
    }

    /// The caller, which the router has authenticated.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the router did not. That would be a bug, and must not give access.
    pub fn caller(self) -> Result<&'a Caller, Status> {
        let caller = self.caller.or_else(|| self.extensions.get());
        caller.ok_or_else(|| Status::unauthenticated("the caller was not authenticated"))
    }

    /// What the node has added to all requests with these headers.
    pub fn extension<T: Send + Sync + 'static>(self) -> Option<&'a T> {
        self.extensions.get()
    }

    /// The client's certificate, if an authority of the settings has signed it.
    pub fn certificate(self) -> Option<&'a ClientCertificate> {
        self.extensions.get()
    }

    pub fn connection(self) -> Option<&'a ClientConnection> {
        self.extensions.get::<Arc<ClientConnection>>().map(|connection| &**connection)
    }

    /// `None` on a Unix socket.
    pub fn client_address(self) -> Option<SocketAddr> {
        self.connection()?.client_address
    }

    /// Whether the request has the header of a cluster node. The signature is not checked here.
    pub fn claims_to_be_peer(self) -> bool {
        self.may_have_rare_headers && self.headers.contains_key(PEER_HEADER)
    }

    /// Whether no client waits for this request of a node.
    pub fn is_background(self) -> bool {
        self.claims_to_be_peer() && self.headers.contains_key(BACKGROUND_HEADER)
    }

    /// Whether a node sends this request for a client that takes no leases.
    pub fn is_unleased(self) -> bool {
        self.claims_to_be_peer() && self.headers.contains_key(UNLEASED_HEADER)
    }
}
