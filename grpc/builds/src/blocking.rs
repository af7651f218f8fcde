//! Runs work that may block, for callers on any thread.

use tokio::{runtime::Handle, sync::oneshot, task::spawn_blocking};

/// Runs `work` on a blocking thread of `runtime`, to its end even if the caller goes
/// away. `None` if the node stops.
pub async fn run_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (reply, output) = oneshot::channel();
    spawn_job(runtime, Box::new(|| drop(reply.send(work()))));
    output.await.ok()
}

/// This is not generic, so that the runtime's tasks are compiled only once.
fn spawn_job(runtime: &Handle, job: Box<dyn FnOnce() + Send>) {
    // A thread inherits the CPUs of the one that starts it, which must not be a data core.
    runtime.spawn(async { drop(spawn_blocking(job)) });
}
