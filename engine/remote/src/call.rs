//! Performs one call: admission, attempts, a hedge for a slow attempt, and retries.

use crate::{
    call_gate::{AbandonReason, CallGate, CallPermit},
    call_policy::CallKind,
};
use base::tier::{Tier, TierError, TierResult, transfer_time};
use futures_util::future::{BoxFuture, Either, select};
use std::{future::Future, pin::pin, sync::Arc};
use tokio::time::{Instant, sleep};

/// An answer, with the permit of its call. A stream holds the permit until its end.
pub(crate) type PermittedAnswer<T> = (T, CallPermit);

/// Why an attempt failed.
struct AttemptFailure {
    error: TierError,
    /// False where the call was not admitted.
    reached_upstream: bool,
}

impl CallGate {
    /// Makes a call that carries `bytes` of blobs, and repeats it while the policy allows that.
    /// `call` has to be idempotent.
    pub(crate) async fn call<'a, T: Send>(
        self: &'a Arc<Self>,
        (kind, bytes): (CallKind, u64),
        call: impl Fn(&'a dyn Tier) -> BoxFuture<'a, TierResult<T>> + Send + Sync,
    ) -> TierResult<PermittedAnswer<T>> {
        self.policy().count_call();
        let deadline = Instant::now() + self.config.timeout + transfer_time(bytes);
        let mut attempts = 0;
        let mut last = None;
        loop {
            let failure = match self.attempt(kind, deadline, &call).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if !failure.reached_upstream {
                // The tier's own error says more than that the circuit is open now.
                return Err(last.unwrap_or(failure.error));
            }
            attempts += 1;
            let left = deadline.saturating_duration_since(Instant::now());
            let pause = self.policy().spend_retry(&failure.error, attempts, left);
            let Some(pause) = pause else {
                return Err(failure.error);
            };
            last = Some(failure.error);
            sleep(pause).await;
        }
    }

    async fn attempt<'a, T: Send>(
        self: &'a Arc<Self>,
        kind: CallKind,
        deadline: Instant,
        call: &(impl Fn(&'a dyn Tier) -> BoxFuture<'a, TierResult<T>> + Send + Sync),
    ) -> Result<PermittedAnswer<T>, AttemptFailure> {
        let permit = self.admit(kind, deadline).await;
        let permit = permit.map_err(|error| AttemptFailure { error, reached_upstream: false })?;
        let client = &*self.client;
        let first = call_once(permit, call(client), self.wait_for_abandon(deadline));
        let start_second = || {
            let permit = self.admit_hedge(kind)?;
            Some(call_once(permit, call(client), self.wait_for_abandon(deadline)))
        };
        let hedge_delay = self.policy().hedge_delay(kind);
        let answer = match hedge_delay {
            None => first.await,
            Some(delay) => {
                let (answer, won) = call_hedged(first, sleep(delay), start_second).await;
                if won {
                    self.policy().count_hedge_won();
                }
                answer
            }
        };
        answer.map_err(|error| AttemptFailure { error, reached_upstream: true })
    }
}

/// Makes one attempt, until `abandon` ends.
pub(crate) async fn call_once<T>(
    mut permit: CallPermit,
    attempt: impl Future<Output = TierResult<T>>,
    abandon: impl Future<Output = AbandonReason>,
) -> TierResult<PermittedAnswer<T>> {
    let answer = {
        match select(pin!(attempt), pin!(abandon)).await {
            Either::Left((answer, _)) => Ok(answer),
            Either::Right((reason, _)) => Err(reason),
        }
    };
    match answer {
        Err(reason) => Err(permit.report_timeout(reason)),
        Ok(Ok(answer)) => {
            permit.record_first_answer();
            Ok((answer, permit))
        }
        Ok(Err(error)) => {
            if matches!(error, TierError::NotFound) {
                permit.record_first_answer();
            }
            permit.report_failure(&error);
            Err(error)
        }
    }
}

/// Waits for the first attempt. If it has not ended after `delay`, starts a second one where that
/// is allowed, and takes the first good answer. Returns whether that is the second attempt's.
async fn call_hedged<T, A, S>(
    first: A,
    delay: impl Future<Output = ()>,
    start_second: impl FnOnce() -> Option<S>,
) -> (TierResult<T>, bool)
where
    A: Future<Output = TierResult<T>>,
    S: Future<Output = TierResult<T>>,
{
    let mut first = pin!(first);
    if let Either::Left((answer, _)) = select(first.as_mut(), pin!(delay)).await {
        return (answer, false);
    }
    let Some(second) = start_second() else {
        return (first.await, false);
    };
    let mut second = pin!(second);
    match select(first.as_mut(), second.as_mut()).await {
        Either::Left((answer, _)) if is_final(&answer) => (answer, false),
        Either::Right((answer, _)) if is_final(&answer) => (answer, true),
        Either::Left((failed, second)) => match second.await {
            answer if is_final(&answer) => (answer, true),
            _ => (failed, false),
        },
        Either::Right((_, first)) => (first.await, false),
    }
}

/// Whether the other attempt could not give a better answer.
const fn is_final<T>(answer: &TierResult<T>) -> bool {
    match answer {
        Ok(_) => true,
        Err(error) => !error.is_outage() && !matches!(error, TierError::Corrupt(_)),
    }
}
