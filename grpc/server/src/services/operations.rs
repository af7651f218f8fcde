//! `google.longrunning.Operations`: lists, follows and cancels the executions of this node, and
//! forwards requests for operations of other nodes.

use crate::services::{ServiceContext, operation_stream::operation_without_outputs};
use backends::{execution_status::exec_status, peers::PeerConnection};
use futures_util::future::{Either, select};
use net::auth::RequestHead;
use proto::longrunning::{
    CancelOperationRequest, DeleteOperationRequest, GetOperationRequest, ListOperationsRequest,
    ListOperationsResponse, Operation, WaitOperationRequest, operations_client::OperationsClient,
    operations_server::Operations,
};
use protocol::connection::GrpcConnection;
use scheduler::OperationStage;
use std::{pin::pin, time::Duration};
use tonic::{Request, Response, Status};

/// Operations on one page. A client may ask for fewer.
const PAGE_OPERATIONS_MAX: usize = 1000;
/// WaitOperation waits this long at most, and if the client gives no timeout.
const WAIT_MAX: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(crate) struct OperationsService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Operations for OperationsService {
    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Response<ListOperationsResponse>, Status> {
        let request = request.into_inner();
        if !request.filter.is_empty() {
            return Err(Status::unimplemented("operations can't be filtered"));
        }
        let page_size = usize::try_from(request.page_size)
            .map_err(|_| Status::invalid_argument("page_size is negative"))?;
        let page =
            if page_size == 0 { PAGE_OPERATIONS_MAX } else { page_size.min(PAGE_OPERATIONS_MAX) };
        let states_or_error = self.context.executions()?.list_operations().await;
        let mut states = states_or_error.map_err(exec_status)?;
        states.sort_by(|a, b| a.name.cmp(&b.name));
        // A page token is the last name of the page before it. It stays valid when operations are
        // forgotten.
        states.retain(|state| *state.name > *request.page_token);
        let more = states.len() > page;
        states.truncate(page);
        let next_page_token = match states.last() {
            Some(last) if more => last.name.to_string(),
            _ => String::new(),
        };
        let mut operations = Vec::with_capacity(states.len());
        for state in &states {
            operations.push(operation_without_outputs(&self.context, state).await);
        }
        Ok(Response::new(ListOperationsResponse { operations, next_page_token }))
    }

    async fn get_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        if let Some((peers, connection)) = self.context.operation_node(&request.name, head)? {
            let mut client = remote_operations_client(&connection);
            return peers.call_peer(async move { client.get_operation(request).await }).await;
        }
        let watch = self.context.executions()?.watch_operation(&request.name).await;
        let watch = watch.map_err(exec_status)?;
        let state = watch.borrow().clone();
        Ok(Response::new(operation_without_outputs(&self.context, &state).await))
    }

    async fn delete_operation(
        &self,
        _: Request<DeleteOperationRequest>,
    ) -> Result<Response<()>, Status> {
        Err(Status::unimplemented(
            "operations can't be deleted; the node removes them automatically",
        ))
    }

    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Result<Response<()>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        if let Some((peers, connection)) = self.context.operation_node(&request.name, head)? {
            let mut client = remote_operations_client(&connection);
            return peers.call_peer(async move { client.cancel_operation(request).await }).await;
        }
        let cancelled = self.context.executions()?.cancel_operation(&request.name).await;
        cancelled.map_err(exec_status)?;
        Ok(Response::new(()))
    }

    async fn wait_operation(
        &self,
        request: Request<WaitOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        if let Some((peers, connection)) = self.context.operation_node(&request.name, head)? {
            let mut client = remote_operations_client(&connection);
            return peers.call_peer(async move { client.wait_operation(request).await }).await;
        }
        let timeout = request.timeout.map(Duration::try_from);
        let wait = match timeout {
            Some(Ok(timeout)) => timeout.min(WAIT_MAX),
            Some(Err(_)) => return Err(Status::invalid_argument("timeout is negative")),
            None => WAIT_MAX,
        };
        let watch = self.context.executions()?.watch_operation(&request.name).await;
        let mut watch = watch.map_err(exec_status)?;
        {
            let done = pin!(watch.wait_for(|state| state.stage == OperationStage::Completed));
            match select(done, pin!(self.context.sleep(wait))).await {
                Either::Left(_) | Either::Right(_) => {}
            }
        }
        let state = watch.borrow().clone();
        Ok(Response::new(operation_without_outputs(&self.context, &state).await))
    }
}

/// The Operations service of another node.
fn remote_operations_client(connection: &PeerConnection) -> OperationsClient<GrpcConnection> {
    OperationsClient::new(connection.connection.clone()).max_decoding_message_size(usize::MAX)
}
