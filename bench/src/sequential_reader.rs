//! Reads small blobs one after the other, to see how long they take beside other work.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::timeout;

use load::{
    grpc_client::GrpcClient,
    operations::RequestSupply,
    request_loop::{LoopLimit, LoopOptions, LoopResult, run_requests},
    round::OVERTIME_MAX,
};

/// How often a reader looks whether it is to end.
pub(crate) const SLICE: Duration = Duration::from_millis(250);
/// The content of one in this many replies is hashed.
pub(crate) const VERIFY_EVERY: u64 = 64;
pub(crate) const HANGS: &str = "the server stopped responding";

pub(crate) struct SequentialReader {
    pub client: GrpcClient,
    pub supply: RequestSupply,
}

impl SequentialReader {
    /// Reads for `time`, or until `is_over`. What was measured since it was asked last does not
    /// count then.
    pub(crate) async fn read(
        &mut self,
        time: Duration,
        is_over: impl AsyncFn() -> Result<bool>,
    ) -> Result<LoopResult> {
        let clients = [self.client.clone()];
        let options = LoopOptions::closed(1, VERIFY_EVERY);
        let limit = LoopLimit { time: SLICE, ops: u64::MAX };
        let mut total = LoopResult::empty()?;
        while total.wall < time {
            let slice = run_requests(&clients, options, limit, &mut self.supply);
            let slice = timeout(OVERTIME_MAX, slice).await.context(HANGS)??;
            if is_over().await? {
                break;
            }
            total.add(&slice)?;
        }
        Ok(total)
    }
}
