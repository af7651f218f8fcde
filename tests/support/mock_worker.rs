//! One thread of a remote worker, which a test moves step by step.

use crate::client::digest;
use proto::{
    reapi::{ActionResult, Digest, ExecuteResponse, OutputFile, Platform, platform::Property},
    remote_worker::{
        CurrentState, SynchronizeRequest,
        current_state::{self, executing::ExecutionState},
        desired_state::{Executing, WorkerState},
        operation_queue_client::OperationQueueClient,
    },
};
use std::time::Duration;
use tonic::{Code, Request, Status, transport::Channel};

/// The pause after a call that has failed, or that has changed nothing.
const PAUSE: Duration = Duration::from_millis(100);

/// The platform of [`MockWorker::new`].
pub const MAC: [(&str, &str); 2] = [("OSFamily", "macos"), ("pool", "mac")];

/// Its methods panic where a node breaks the protocol.
#[derive(Clone)]
pub struct MockWorker {
    /// Its next call.
    pub request: SynchronizeRequest,
    /// The value of that header.
    pub authorization: Option<String>,
    client: OperationQueueClient<Channel>,
    action: Option<Digest>,
}

fn connect(address: &str) -> OperationQueueClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{address}")).expect("an address");
    OperationQueueClient::new(endpoint.connect_lazy())
}

/// A response with the output `out`, which the caller has to upload.
#[must_use]
pub fn response_with_output(content: &str) -> ExecuteResponse {
    let (path, digest) = ("out".to_owned(), Some(digest(content.as_bytes())));
    let output_files = vec![OutputFile { path, digest, ..OutputFile::default() }];
    let result = Some(ActionResult { output_files, ..ActionResult::default() });
    ExecuteResponse { result, ..ExecuteResponse::default() }
}

impl MockWorker {
    /// An idle worker of the platform [`MAC`].
    #[must_use]
    pub fn new(address: &str, hostname: &str) -> Self {
        let properties =
            MAC.map(|(name, value)| Property { name: name.into(), value: value.into() });
        let request = SynchronizeRequest {
            worker_id: [("hostname".to_owned(), hostname.to_owned())].into(),
            platform: Some(Platform { properties: properties.into() }),
            ..SynchronizeRequest::default()
        };
        let mut worker =
            Self { request, authorization: None, client: connect(address), action: None };
        worker.set_state(None);
        worker
    }

    /// Sends its further calls to another node.
    pub fn reconnect(&mut self, address: &str) {
        self.client = connect(address);
    }

    fn set_state(&mut self, execution_state: Option<ExecutionState>) {
        let action_digest = self.action.clone();
        let state = match execution_state {
            None => current_state::WorkerState::Idle(()),
            Some(_) => current_state::WorkerState::Executing(current_state::Executing {
                action_digest,
                execution_state,
            }),
        };
        self.request.current_state = Some(CurrentState { worker_state: Some(state) });
    }

    /// Makes one call.
    pub async fn call(&mut self) -> Result<Option<WorkerState>, Status> {
        let mut request = Request::new(self.request.clone());
        if let Some(value) = &self.authorization {
            request.metadata_mut().insert("authorization", value.parse().expect("a header"));
        }
        let response = self.client.synchronize(request).await?.into_inner();
        assert!(response.next_synchronization_at.is_some());
        Ok(response.desired_state.and_then(|state| state.worker_state))
    }

    /// Repeats its call until it is told to change its state.
    async fn next_order(&mut self) -> WorkerState {
        loop {
            match self.call().await {
                Ok(Some(order)) => return order,
                Ok(None) => {}
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Forgets its action, waits for the next one, and reports that it runs.
    pub async fn take_action(&mut self) -> Executing {
        self.set_state(None);
        loop {
            if let WorkerState::Executing(work) = self.next_order().await {
                self.action.clone_from(&work.action_digest);
                self.set_state(Some(ExecutionState::Running(())));
                assert_eq!(self.call().await.expect("a node"), None);
                return work;
            }
        }
    }

    /// Reports that its action runs, until it is told to stop.
    pub async fn run_until_cancelled(&mut self) {
        assert_eq!(self.next_order().await, WorkerState::Idle(()));
    }

    /// Reports the end of its action.
    pub async fn complete(&mut self, response: ExecuteResponse) {
        self.set_state(Some(ExecutionState::Completed(response)));
        assert_eq!(self.next_order().await, WorkerState::Idle(()));
    }
}
