//! Keeps the streams of Execute and WaitExecution from falling silent. Proxies and load balancers
//! cut a stream without messages, most of them after 60 s, and HTTP/2 pings do not count for that.

use futures_util::{
    future::{Either, select},
    stream::{self, BoxStream, StreamExt, TryStreamExt},
};
use proto::longrunning::Operation;
use std::{pin::pin, time::Duration};
use tonic::Status;

/// After this much silence the last operation is sent again.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// How long the response headers are withheld from a client that retries only until it has them.
pub(super) const WITHHOLD_TIME_MAX: Duration = Duration::from_secs(40);

pub(super) type OperationStream = BoxStream<'static, Result<Operation, Status>>;

/// Repeats the last operation whenever `operations` is silent. `sleep` is the timer.
pub(super) fn with_heartbeat<S: Future + Send>(
    operations: OperationStream,
    sleep: impl Fn(Duration) -> S + Send + 'static,
) -> OperationStream {
    let start = (operations, None::<Operation>, sleep);
    let repeated = stream::unfold(start, |(mut operations, last, sleep)| async move {
        let Some(last) = last else {
            let next = operations.next().await?;
            let last = unfinished(&next);
            return Some((next, (operations, last, sleep)));
        };
        let timer = pin!(sleep(HEARTBEAT_INTERVAL));
        let next = match select(operations.next(), timer).await {
            Either::Left((next, _)) => next?,
            Either::Right(_) => Ok(last),
        };
        let last = unfinished(&next);
        Some((next, (operations, last, sleep)))
    });
    repeated.boxed()
}

/// The operation, if it may be repeated.
fn unfinished(message: &Result<Operation, Status>) -> Option<Operation> {
    message.as_ref().ok().filter(|operation| !operation.done).cloned()
}

/// The stream that `start` returns, with a heartbeat. If `start` itself takes long, as while a
/// container image is pulled, the stream begins with `placeholder`.
///
/// # Errors
/// Those of a `start` that ends before the first heartbeat. Later ones end the stream.
pub(super) async fn start_with_heartbeat<S: Future + Send>(
    start: impl Future<Output = Result<OperationStream, Status>> + Send + 'static,
    placeholder: impl FnOnce() -> Operation,
    sleep: impl Fn(Duration) -> S + Send + 'static,
) -> Result<OperationStream, Status> {
    let timer = pin!(sleep(HEARTBEAT_INTERVAL));
    let operations = match select(Box::pin(start), timer).await {
        Either::Left((started, _)) => started?,
        Either::Right((_, start)) => {
            stream::iter([Ok(placeholder())]).chain(stream::once(start).try_flatten()).boxed()
        }
    };
    Ok(with_heartbeat(operations, sleep))
}

/// Like [`start_with_heartbeat`], but returns only when the operation is done, or when more silence
/// would risk the call. While the node `is_stopping` it stays silent, and so can still refuse the
/// call.
///
/// # Errors
/// Those of `start` and of its stream, until then.
pub(super) async fn start_withheld<S: Future + Send>(
    start: impl Future<Output = Result<OperationStream, Status>> + Send + 'static,
    placeholder: impl FnOnce() -> Operation,
    is_stopping: impl Fn() -> bool,
    sleep: impl Fn(Duration) -> S + Send + 'static,
) -> Result<OperationStream, Status> {
    let mut operations = stream::once(start).try_flatten().boxed();
    let mut last = None;
    let mut timer = Box::pin(sleep(WITHHOLD_TIME_MAX));
    while last.as_ref().is_none_or(|last: &Operation| !last.done) {
        let next = match select(operations.next(), &mut timer).await {
            Either::Left((next, _)) => Some(next),
            Either::Right(_) => None,
        };
        match next {
            Some(Some(next)) => last = Some(next?),
            None if is_stopping() => timer.set(sleep(WITHHOLD_TIME_MAX)),
            Some(None) | None => break,
        }
    }
    let first = stream::iter([Ok(last.unwrap_or_else(placeholder))]);
    Ok(with_heartbeat(first.chain(operations).boxed(), sleep))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    fn operation(name: &str) -> Operation {
        Operation { name: name.to_owned(), done: name == "done", ..Operation::default() }
    }

    /// Each message with the second at which it comes. The start takes `start_seconds`; then each
    /// of `updates` comes after its own delay.
    async fn timeline(
        start_seconds: u64,
        updates: Result<&'static [(u64, &'static str)], Status>,
    ) -> Vec<String> {
        let begun = Instant::now();
        let start = async move {
            sleep(Duration::from_secs(start_seconds)).await;
            let updates = stream::iter(updates?.iter().copied()).then(|(delay, name)| async move {
                sleep(Duration::from_secs(delay)).await;
                Ok(operation(name))
            });
            Ok(updates.boxed())
        };
        let describe = |message: Result<Operation, Status>| {
            let text = message.map_or_else(|status| status.message().to_owned(), |one| one.name);
            format!("{} {text}", begun.elapsed().as_secs())
        };
        match start_with_heartbeat(start, || operation("placeholder"), sleep).await {
            Ok(operations) => operations.map(describe).collect().await,
            Err(status) => vec![describe(Err(status))],
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_operation_is_repeated_until_the_end() {
        let updates = &[(0, "queued"), (25, "running"), (12, "done")];
        let expected =
            ["0 queued", "10 queued", "20 queued", "25 running", "35 running", "37 done"];
        assert_eq!(timeline(0, Ok(updates)).await, expected);
        assert_eq!(timeline(3, Ok(&[(0, "done")])).await, ["3 done"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_start_is_bridged_by_the_placeholder() {
        let expected = ["10 placeholder", "20 placeholder", "25 done"];
        assert_eq!(timeline(25, Ok(&[(0, "done")])).await, expected);
        let refused = || Err(Status::unavailable("refused"));
        assert_eq!(timeline(15, refused()).await, ["10 placeholder", "15 refused"]);
        assert_eq!(timeline(5, refused()).await, ["5 refused"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_withheld_call_can_be_refused_until_a_proxy_would_cut_it() {
        for (seconds, is_stopping, expected) in
            [(39, false, "refused"), (41, false, "queued"), (500, true, "refused")]
        {
            let refusal = stream::once(async move {
                sleep(Duration::from_secs(seconds)).await;
                Err(Status::unavailable("refused"))
            });
            let start =
                async { Ok(stream::iter([Ok(operation("queued"))]).chain(refusal).boxed()) };
            let placeholder = || operation("placeholder");
            let first = match start_withheld(start, placeholder, || is_stopping, sleep).await {
                Ok(mut operations) => operations.next().await.unwrap().unwrap().name,
                Err(status) => status.message().to_owned(),
            };
            assert_eq!(first, expected, "{seconds} s");
        }
    }
}
