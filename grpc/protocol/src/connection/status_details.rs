//! Removes malformed status details from responses: tonic panics where they are not base64, and a
//! panic would end the node. Reads from the details when a server wants to be called again.

use bytes::Bytes;
use futures_util::{TryFutureExt as _, future::MapOk};
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use prost::Message;
use proto::rpc;
use std::{
    error::Error,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{Status, body::Body, codegen::Service, metadata::MetadataMap};

/// The header or trailer with the details of a status.
pub(crate) const STATUS_DETAILS_HEADER: &str = "grpc-status-details-bin";

/// The longest pause that a server can ask for.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The details of a status.
pub fn details_of(status: &Status) -> Vec<prost_types::Any> {
    rpc::Status::decode(status.details()).unwrap_or_default().details
}

/// The pause that a server asks for (`google.rpc.RetryInfo`).
pub fn retry_delay(details: &[prost_types::Any]) -> Option<Duration> {
    let detail = details.iter().find(|any| any.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = rpc::RetryInfo::decode(&*detail.value).ok()?.retry_delay?;
    Duration::try_from(delay).ok().map(|delay| delay.min(RETRY_DELAY_MAX))
}

/// A connection whose responses have valid status details.
#[derive(Clone, Debug)]
pub struct ValidDetails<S>(pub S);

/// The body of a response, with valid status details in its trailers.
struct ValidDetailsBody(Body);

type ValidResponse = Response<Body>;

impl<S, B> Service<Request<Body>> for ValidDetails<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Response = ValidResponse;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<B>) -> ValidResponse>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(|response| remove_invalid_details(response.map(Body::new)))
    }
}

fn remove_invalid_details(mut response: ValidResponse) -> ValidResponse {
    remove_invalid_details_header(response.headers_mut());
    response.map(|body| Body::new(ValidDetailsBody(body)))
}

/// Removes status details that are not base64.
pub(crate) fn remove_invalid_details_header(headers: &mut HeaderMap) {
    if !headers.contains_key(STATUS_DETAILS_HEADER) {
        return;
    }
    let mut metadata = MetadataMap::from_headers(std::mem::take(headers));
    let malformed =
        metadata.get_all_bin(STATUS_DETAILS_HEADER).iter().any(|one| one.to_bytes().is_err());
    if malformed {
        metadata.remove_bin(STATUS_DETAILS_HEADER);
    }
    *headers = metadata.into_headers();
}

impl http_body::Body for ValidDetailsBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut polled = Pin::new(&mut self.0).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(trailers) = frame.trailers_mut()
        {
            remove_invalid_details_header(trailers);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, StreamBody};

    const DAMAGED: [&str; 8] = ["", "!", "A", "AB", "A=", "====", "QUJD====", "A B"];

    /// Whether tonic can decode these details.
    fn is_base64(details: &str) -> bool {
        MetadataMap::from_headers(HeaderMap::from_iter([(
            STATUS_DETAILS_HEADER.parse().unwrap(),
            details.parse().unwrap(),
        )]))
        .get_bin(STATUS_DETAILS_HEADER)
        .unwrap()
        .to_bytes()
        .is_ok()
    }

    #[tokio::test]
    async fn details_that_are_not_base64_are_removed_and_the_rest_stays() {
        for details in DAMAGED.into_iter().chain(["QUJD", "QUI", "QUI="]) {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-status", "14".parse().unwrap());
            headers.insert("grpc-message", "why".parse().unwrap());
            headers.insert(STATUS_DETAILS_HEADER, details.parse().unwrap());
            let frames = [
                Ok::<_, Status>(Frame::data(Bytes::from("data"))),
                Ok(Frame::trailers(headers.clone())),
            ];
            let body = Body::new(StreamBody::new(futures_util::stream::iter(frames)));
            let mut response = Response::new(body);
            *response.headers_mut() = headers;
            let (parts, body) = remove_invalid_details(response).into_parts();
            let whole = body.collect().await.unwrap();
            let trailers = whole.trailers().unwrap().clone();
            assert_eq!(whole.to_bytes(), "data");
            for headers in [parts.headers, trailers] {
                assert_eq!(
                    headers.contains_key(STATUS_DETAILS_HEADER),
                    is_base64(details),
                    "{details:?}"
                );
                let status = Status::from_header_map(&headers).unwrap();
                assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "why"));
            }
        }
    }
}
