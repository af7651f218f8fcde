//! Runs work that may block, for callers on any thread.

use tokio::{runtime::Handle, task::spawn_blocking};

/// Runs `work` on a blocking thread of `runtime`, to its end even if the caller goes
/// away. `None` if the node stops.
pub async fn run_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    // A thread inherits the CPUs of the one that starts it, which must not be a data core.
    runtime.spawn(async { spawn_blocking(work).await }).await.flatten().ok()
}
