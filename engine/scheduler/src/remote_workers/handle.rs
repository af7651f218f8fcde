//! The methods of [`Executions`] that reach this node's table of remote workers.

use crate::{handle::Executions, request::SchedulerRequest};
use action::ExecError;
use proto::{
    node::{WorkerAssignment, WorkerCall, WorkerListener, WorkerProgress, WorkerSummary},
    remote_worker::SynchronizeResponse,
};
use tokio::sync::{oneshot, watch};

impl Executions {
    /// Handles the call of a worker's thread. An idle thread waits here for an action.
    pub async fn synchronize_worker(
        &self,
        call: WorkerCall,
    ) -> Result<SynchronizeResponse, ExecError> {
        let (reply, response) = oneshot::channel();
        self.query(|queue| {
            queue.change_workers(|workers, time| workers.synchronize(call, reply, time));
            // Once a worker has its response, actions for its platform must be accepted.
            queue.publish_load();
        })
        .await?;
        response.await.map_err(|_| ExecError::Draining)?
    }

    /// Gives an action to a worker, and follows it. `Overloaded` if the worker has no free thread.
    pub async fn run_on_worker(
        &self,
        assignment: WorkerAssignment,
    ) -> Result<watch::Receiver<WorkerProgress>, ExecError> {
        let progress =
            self.query(|queue| queue.change_workers(|all, time| all.assign(assignment, time)));
        progress.await?.ok_or(ExecError::Overloaded)
    }

    /// The workers that call this node's queue.
    pub async fn list_workers(&self) -> Result<Vec<WorkerSummary>, ExecError> {
        self.query(|queue| queue.change_workers(|all, _| all.list())).await
    }

    /// Drains or resumes a worker. Returns the number of its actions; `None` for an unknown name.
    pub async fn drain_worker(
        &self,
        name: String,
        is_drained: bool,
    ) -> Result<Option<u32>, ExecError> {
        self.query(move |queue| {
            queue.change_workers(|all, time| all.drain(&name, is_drained, time))
        })
        .await
    }

    /// Stops following an action. It is cancelled unless another node follows it.
    pub async fn cancel_on_worker(&self, listener: WorkerListener) {
        let cancel: SchedulerRequest =
            Box::new(move |queue| queue.change_workers(|all, time| all.cancel(listener, time)));
        // A closed inbox means that the node stops.
        drop(self.requests.send(cancel).await);
    }
}
