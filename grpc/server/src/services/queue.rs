//! `ringforge.v1.Queue`: the calls of the nodes that take this one for the owner of the queue.

use crate::services::ServiceContext;
use backends::{
    execution_status::exec_status,
    peers::remote_workers::{ProgressStream, run_locally},
};
use futures_util::stream::{self, BoxStream, StreamExt};
use net::auth::RequestHead;
use proto::{
    node::{
        QueueReport, QueueUpdate, WorkerAssignment, WorkerCall, WorkerListener, queue_server::Queue,
    },
    remote_worker::SynchronizeResponse,
};
use scheduler::Executions;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone)]
pub(crate) struct QueueService {
    pub context: ServiceContext,
}

impl QueueService {
    /// The calling node, and this node's queue.
    fn accept<T>(&self, request: &Request<T>) -> Result<(Arc<str>, &Executions), Status> {
        let head = RequestHead::of(request.metadata(), request.extensions());
        let node_id = self.context.check_is_peer(head)?;
        let executions = self.context.executions.as_ref();
        Ok((node_id, executions.ok_or_else(|| Status::unimplemented("this node has no queue"))?))
    }
}

#[tonic::async_trait]
impl Queue for QueueService {
    async fn attach(
        &self,
        request: Request<Streaming<QueueReport>>,
    ) -> Result<Response<BoxStream<'static, Result<QueueUpdate, Status>>>, Status> {
        let (node_id, executions) = self.accept(&request)?;
        let reports = request.into_inner();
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

    async fn sync_worker(
        &self,
        request: Request<WorkerCall>,
    ) -> Result<Response<SynchronizeResponse>, Status> {
        let (_, executions) = self.accept(&request)?;
        let response = executions.synchronize_worker(request.into_inner()).await;
        response.map(Response::new).map_err(exec_status)
    }

    async fn run_on_worker(
        &self,
        request: Request<WorkerAssignment>,
    ) -> Result<Response<ProgressStream>, Status> {
        let (_, executions) = self.accept(&request)?;
        run_locally(executions, request.into_inner()).await.map(Response::new)
    }

    async fn cancel_on_worker(
        &self,
        request: Request<WorkerListener>,
    ) -> Result<Response<()>, Status> {
        let (_, executions) = self.accept(&request)?;
        executions.cancel_on_worker(request.into_inner()).await;
        Ok(Response::new(()))
    }
}
