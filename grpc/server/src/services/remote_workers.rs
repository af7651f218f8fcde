//! `buildbarn.remoteworker.OperationQueue`: checks the call of a remote worker's thread, and passes
//! it to the queue's owner.

use crate::services::ServiceContext;
use backends::{execution_status::exec_status, peers::remote_workers::QueueOwner};
use base::digest::DigestFunction;
use net::auth::RequestHead;
use prost::Message;
use proto::{
    node::{WorkerCall, WorkerOffer},
    remote_worker::{
        CurrentState, SynchronizeRequest, SynchronizeResponse, current_state::WorkerState,
        operation_queue_server::OperationQueue,
    },
};
use protocol::{error_status::retryable_status, reapi::parse_digest};
use std::collections::BTreeMap;
use tonic::{Code, Request, Response, Status};

/// Begins the name of each worker, and of no node.
pub(super) const WORKER_PREFIX: &str = "worker:";
/// The key by which `bb_worker` tells its threads apart.
const THREAD_KEY: &str = "thread";
/// Bytes of all keys and values of a worker's ID.
const ID_BYTES_MAX: usize = 256;
const PLATFORM_BYTES_MAX: usize = 4096;

#[derive(Clone)]
pub(crate) struct RemoteWorkerService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl OperationQueue for RemoteWorkerService {
    async fn synchronize(
        &self,
        request: Request<SynchronizeRequest>,
    ) -> Result<Response<SynchronizeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = self.authorize(RequestHead::of(&metadata, &extensions), request)?;
        let executions = self.context.executions.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this node has no queue; name the worker's pool in cluster.pools",
            )
        })?;
        let owner = QueueOwner::find(executions, self.context.peering.as_ref())?;
        let mut closing = self.context.closing.clone();
        tokio::select! {
            biased;
            response = owner.synchronize(call) => response.map(Response::new),
            // Without a desired state the thread goes on as it is. It calls again now.
            () = owner.changed() => Ok(Response::new(SynchronizeResponse {
                next_synchronization_at: Some(Default::default()),
                desired_state: None,
            })),
            _ = closing.wait_for(|closing| *closing) => {
                Err(retryable_status(Code::Unavailable, "the node stops".to_owned()))
            }
        }
    }
}

impl RemoteWorkerService {
    fn authorize(
        &self,
        head: RequestHead<'_>,
        request: SynchronizeRequest,
    ) -> Result<WorkerCall, Status> {
        let platform = request.platform.unwrap_or_default();
        let has_control = |text: &String| text.contains(char::is_control);
        if platform.encoded_len() > PLATFORM_BYTES_MAX
            || platform
                .properties
                .iter()
                .any(|one| has_control(&one.name) || has_control(&one.value))
        {
            return Err(Status::invalid_argument(format!(
                "a worker's platform must have at most {PLATFORM_BYTES_MAX} bytes, and no control \
                 characters"
            )));
        }
        let pool = action::worker_offer::worker_pool(&platform).map_err(exec_status)?;
        let caller = head.caller()?;
        let is_restricted = self.context.authenticator.is_pool_restricted(pool);
        let granted_instances = match self.context.authenticator.is_enforced() {
            true => {
                caller.worker_instances(pool).map_err(|why| self.context.denial_status(&why))?
            }
            false => vec!["*".to_owned()],
        };
        let instance_prefix = request.instance_name_prefix;
        ServiceContext::check_instance_name(&instance_prefix)?;
        check_state(request.current_state.as_ref())?;
        let name = worker_name(&request.worker_id)?;
        let thread = request.worker_id.get(THREAD_KEY).map_or("", String::as_str);
        Ok(WorkerCall {
            name,
            caller: caller.to_string(),
            offer: Some(WorkerOffer {
                platform: Some(platform),
                instance_prefix,
                granted_instances,
                is_restricted,
            }),
            thread: format!("{}/{thread}", request.size_class),
            state: request.current_state,
            prefers_idle: request.prefer_being_idle,
        })
    }
}

/// The prefix, and the values of the ID without the thread.
fn worker_name(id: &BTreeMap<String, String>) -> Result<String, Status> {
    let values = id.iter().filter(|(key, _)| *key != THREAD_KEY).map(|(_, value)| value.as_str());
    let name = values.collect::<Vec<_>>().join("/");
    let bytes: usize = id.iter().map(|(key, value)| key.len() + value.len() + 1).sum();
    if name.is_empty() || bytes > ID_BYTES_MAX || name.contains(char::is_control) {
        return Err(Status::invalid_argument(format!(
            "workerId must name the machine, such as {{hostname: 'mac-1'}}, in at most \
             {ID_BYTES_MAX} bytes and without control characters"
        )));
    }
    Ok(format!("{WORKER_PREFIX}{name}"))
}

fn check_state(state: Option<&CurrentState>) -> Result<(), Status> {
    match state.and_then(|state| state.worker_state.as_ref()) {
        Some(WorkerState::Idle(())) => Ok(()),
        Some(WorkerState::Executing(executing)) if executing.execution_state.is_some() => {
            // The hashes of all supported functions look alike.
            parse_digest(executing.action_digest.as_ref(), DigestFunction::default()).map(drop)
        }
        _ => Err(Status::invalid_argument("current_state is missing or incomplete")),
    }
}
