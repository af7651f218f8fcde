//! `ringforge.v1.Queue`: the sessions of the nodes that take this one for the owner of the queue.

use crate::services::ServiceContext;
use futures_util::stream::{self, BoxStream, StreamExt};
use net::{auth::RequestHead, protocol::error_status::exec_status};
use proto::node::{QueueReport, QueueUpdate, queue_server::Queue};
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone)]
pub(crate) struct QueueService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Queue for QueueService {
    async fn attach(
        &self,
        request: Request<Streaming<QueueReport>>,
    ) -> Result<Response<BoxStream<'static, Result<QueueUpdate, Status>>>, Status> {
        let (metadata, extensions, reports) = request.into_parts();
        let node_id = self.context.check_is_peer(RequestHead::of(&metadata, &extensions))?;
        let executions = self.context.executions.as_ref();
        let executions =
            executions.ok_or_else(|| Status::unimplemented("this node has no queue"))?;
        let session = executions.attach_member(node_id).await.map_err(exec_status)?;
        // The reports are read while the response waits for its next update.
        let updates = stream::unfold((session, reports), async |(mut session, mut reports)| {
            loop {
                tokio::select! {
                    biased;
                    update = session.outgoing.recv() => {
                        return Some((Ok(update?), (session, reports)));
                    }
                    report = reports.message() => {
                        session.incoming.report(report.ok()??.events).await;
                    }
                }
            }
        });
        Ok(Response::new(updates.boxed()))
    }
}
