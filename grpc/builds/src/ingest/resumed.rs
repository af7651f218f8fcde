//! What a stream that resumes has to know about its earlier events, which Bazel does not repeat.

use crate::BuildContext;
use proto::node::{InvocationName, InvocationSource};
use reports::{
    secrets::{Secrets, fingerprints::Fingerprints},
    summaries::source,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// For all queries of a stream together.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);

/// A stream often resumes just when the node indexes its builds, or moves them to another disk.
/// Without the answer, the rest of its console would be withheld for good.
async fn once_available<T, F: Future<Output = Result<T, Status>>>(
    started: Instant,
    query: impl Fn() -> F,
) -> Result<T, Status> {
    loop {
        match query().await {
            Err(status)
                if status.code() == Code::Unavailable && started.elapsed() < RETRY_TIME_MAX => {}
            outcome => return outcome,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Ignores the instances, because a stream that resumes may not name one.
pub(super) fn is_same_stream(one: &InvocationSource, other: &InvocationSource) -> bool {
    (&one.id, &one.caller, &one.build_id) == (&other.id, &other.caller, &other.build_id)
}

/// The instance in which an earlier stream began this invocation; empty if no node knows.
pub(super) async fn instance(
    context: &BuildContext,
    own: &InvocationSource,
    started: Instant,
) -> String {
    let name = InvocationName { id: own.id.clone(), instance_name: None };
    let is_same = |known: &InvocationSource| is_same_stream(known, own);
    let find = || context.find_replicas(name.clone(), false, is_same);
    let replicas = once_available(started, find).await;
    let replicas = replicas.map(|found| found.responses).unwrap_or_default();
    replicas.first().map(|(_, summary)| source(summary).instance_name.clone()).unwrap_or_default()
}

/// The values that the build has declared.
pub(super) async fn secrets(
    context: &BuildContext,
    own: &InvocationSource,
    started: Instant,
) -> Secrets {
    let stored =
        once_available(started, || context.fingerprints(&own.instance_name, &own.id)).await;
    let error = stored.as_ref().err().map_or("its first events are lost", |it| it.message());
    let stored = stored.clone().ok().flatten().unwrap_or_else(|| {
        tracing::warn!(build = own.id, error, "the rest of a console log is withheld");
        Fingerprints::unknown().into()
    });
    Secrets::new(&context.shown_variables, [Some(stored)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn only_an_unavailable_store_is_asked_again_and_not_forever() {
        for (code, failures, waited, expected) in [
            (Code::Unavailable, 3, Duration::ZERO, (true, 4)),
            (Code::Unavailable, u32::MAX, Duration::ZERO, (false, 101)),
            (Code::Unavailable, u32::MAX, RETRY_TIME_MAX, (false, 1)),
            (Code::DataLoss, 3, Duration::ZERO, (false, 1)),
        ] {
            let (calls, started) = (Cell::new(0), Instant::now());
            sleep(waited).await;
            let query = || async {
                let earlier = calls.replace(calls.get() + 1);
                if earlier < failures { Err(Status::new(code, "")) } else { Ok(()) }
            };
            let is_ok = once_available(started, query).await.is_ok();
            assert_eq!((is_ok, calls.get()), expected, "{code}");
        }
    }
}
