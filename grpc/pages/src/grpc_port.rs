//! Serves the requests for pages that the data cores receive on `server.listen`.

use crate::{
    http_server::{CONNECTION_WAIT, Port, StatusClient, StatusServer},
    login::OverTls,
    reply::{FRAME_BYTES_MAX, Reply},
};
use bytes::Bytes;
use config::StatusPageAccess;
use http::{Method, Response, header::CONTENT_LENGTH};
use http_body::Body;
use http_body_util::{BodyExt, Full};
use net::{
    auth::RequestHead,
    transport::page_gateway::{PageBody, PageCall, PageCalls},
};
use std::{rc::Rc, sync::Arc};
use tokio::{
    sync::{Semaphore, oneshot, watch},
    task::spawn_local,
    time::{Instant, timeout},
};

/// Requests that are answered concurrently, including downloads. Further ones wait in the gateway.
const REQUESTS_MAX: usize = 128;

pub struct GrpcPort {
    pub calls: PageCalls,
    pub access: StatusPageAccess,
    pub has_tls: bool,
}

impl GrpcPort {
    pub(crate) async fn serve(self, server: Rc<StatusServer>) {
        let slots = Arc::new(Semaphore::new(REQUESTS_MAX));
        while let Ok(slot) = slots.clone().acquire_owned().await
            && let Ok(PageCall { mut request, mut reply }) = self.calls.recv().await
        {
            let head = RequestHead::new(request.headers(), request.extensions());
            let Some(address) = head.client_address() else { continue };
            let deadline = watch::Sender::new(Instant::now());
            let client = StatusClient {
                address: address.ip(),
                port: Port::Grpc,
                access: self.access,
                deadline,
            };
            if self.has_tls {
                request.extensions_mut().insert(OverTls);
            }
            let server = server.clone();
            spawn_local(async move {
                let _slot = slot;
                let wants_body = request.method() != Method::HEAD;
                let page = server.answer_request(request.map(Full::new), &client);
                let page = tokio::select! {
                    page = client.before_deadline(page) => page,
                    () = reply.closed() => None,
                };
                send_reply(page?, wants_body, reply).await
            });
        }
    }
}

/// `None` if the body fails, or the client has left or stalls.
async fn send_reply(
    page: Reply,
    wants_body: bool,
    reply: oneshot::Sender<Response<PageBody>>,
) -> Option<()> {
    let (mut head, mut content) = page.into_parts();
    if let Some(size) = content.size_hint().exact() {
        head.headers.insert(CONTENT_LENGTH, size.into());
    }
    let (pieces, body) = PageBody::channel();
    reply.send(Response::from_parts(head, body)).ok()?;
    let send = async |piece| timeout(CONNECTION_WAIT, pieces.send(piece)).await.ok()?.ok();
    while wants_body && let Some(frame) = timeout(CONNECTION_WAIT, content.frame()).await.ok()? {
        for piece in frame.ok()?.into_data().ok()?.chunks(FRAME_BYTES_MAX) {
            // A copy, so that a stalled client keeps only this piece in memory.
            send(Some(Bytes::copy_from_slice(piece))).await?;
        }
    }
    send(None).await
}
