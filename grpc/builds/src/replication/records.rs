//! Copies a record of calls from one node to another.

use crate::{
    BuildContext,
    calls::BuildKey,
    io_status,
    nodes::{MESSAGE_BYTES_MAX, Node, RECORD_BYTES_MAX, calls_client, gap_status},
};
use proto::node::{BuildSummary, PutBuildRecordRequest};
use std::{io::Read, time::Duration};
use tonic::{Code, Status};

const COMPRESSION_LEVEL: i32 = 1;
const TIMEOUT: Duration = Duration::from_secs(30);

impl BuildContext {
    /// Fails only if the replica is at fault. A record that this node can't send is left out.
    pub(super) async fn send_record(&self, record: &BuildSummary, to: &Node) -> Result<(), Status> {
        let Node::Peer(to) = to else { return Ok(()) };
        let (own, record_id) = (record.clone(), record.record_id);
        let read = self.with_store(move |store| {
            let content = store.read_encoded(BuildKey::of(&own), record_id)?;
            let compressed =
                zstd::bulk::compress(&content, COMPRESSION_LEVEL).map_err(io_status)?;
            let fits = compressed.len() < MESSAGE_BYTES_MAX - 100;
            fits.then_some(compressed).ok_or_else(|| Status::out_of_range("it is too large"))
        });
        let outcome = match read.await {
            Ok(record) => {
                let request = PutBuildRecordRequest { record, record_id };
                let put = |peer| async { calls_client(peer).put_build_record(request).await };
                match self.node.peers.query(to, TIMEOUT, put).await.map_err(gap_status) {
                    Err(error) if error.code() != Code::InvalidArgument => return Err(error),
                    sent => sent.map(drop),
                }
            }
            Err(error) => Err(error),
        };
        if let Some(error) = outcome.err().filter(|error| error.code() != Code::NotFound) {
            let (build, error) = (&record.id, error.message());
            tracing::warn!(build, error, "the record of a build can't be replicated");
        }
        Ok(())
    }

    /// Stores what another node has sent with `PutBuildRecord`.
    pub async fn receive_record(&self, request: PutBuildRecordRequest) -> Result<(), Status> {
        self.with_store(move |store| {
            let mut content = Vec::new();
            let decoder = zstd::Decoder::with_buffer(&*request.record);
            decoder
                .and_then(|one| one.take(RECORD_BYTES_MAX as u64).read_to_end(&mut content))
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            store.save_replica(request.record_id, &content)
        })
        .await
    }
}
