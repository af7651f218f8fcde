//! Lists the results that a node stores, a page at a time.

use crate::BuildContext;
use base::digest::{Digest, digest_from_proto};
use cache::{
    ACTION_RESULT_PARTS, Access, Cas, Result,
    action_cache::{ResultRecord, UnusableRecord, directly_referenced_blobs, reused_run},
};
use prost::Message;
use proto::node::{ListStoredResultsResponse, ListedResult, StoredResultsCursor};

/// A page ends with the result that makes it this large.
const PAGE_BYTES: usize = 2 << 20;
/// A page ends after this many records, so that a peer responds in time.
const PAGE_RECORDS: usize = 5_000;

/// The results that follow `cursor`. Reading them does not count as a use. May block.
pub async fn list_page(
    context: &BuildContext,
    cursor: StoredResultsCursor,
) -> Result<ListStoredResultsResponse> {
    let cache = &context.node.cache;
    let replica = cache.replica().for_background();
    let cas = cache.cas("", Access::Operator).for_other_threads();
    let (mut page, mut bytes, mut records) = (ListStoredResultsResponse::default(), 0, 0);
    for part in cursor.part..ACTION_RESULT_PARTS as u32 {
        let mut keys =
            replica.list_results(0..replica.shards(), part as usize..part as usize + 1).await?;
        keys.retain(|(key, _)| part > cursor.part || key[..] > cursor.after_key[..]);
        keys.sort_unstable();
        for (key, _) in keys {
            match replica.peek_result(key).await?.as_ref().map(ResultRecord::decode) {
                Some(Ok(record)) => {
                    let listed = describe(&cas, record).await;
                    bytes += listed.encoded_len();
                    page.results.push(listed);
                }
                Some(Err(UnusableRecord::Unnamed)) => page.unnamed += 1,
                Some(Err(UnusableRecord::NoResult)) | None => {}
            }
            records += 1;
            if bytes >= PAGE_BYTES || records >= PAGE_RECORDS {
                page.next = Some(StoredResultsCursor { part, after_key: key.to_vec() });
                return Ok(page);
            }
        }
    }
    match context.node.findings.recall_journal().read() {
        Ok(recalled) => page.recalled = recalled,
        Err(error) => tracing::error!(%error, "findings/recalled can't be read"),
    }
    Ok(page)
}

async fn describe(cas: &Cas, record: ResultRecord) -> ListedResult {
    let ResultRecord { instance, action, mut result, writer, time_ms } = record;
    // They can be inputs too: Bazel makes `test.xml` from a test's standard output.
    let streams = [result.stdout_digest.take(), result.stderr_digest.take()];
    let all = cas.action_cache().outputs(action.function(), &result).await.ok().flatten();
    let lacks_outputs = all.is_none();
    let direct = || directly_referenced_blobs(action.function(), &result).map(Vec::from_iter);
    let mut outputs = all.or_else(direct).unwrap_or_default();
    outputs.extend(
        streams.iter().filter_map(|one| digest_from_proto(action.function(), one.as_ref())),
    );
    // Empty files are everywhere, and carry nothing from their writer.
    outputs.retain(|output| !output.is_empty());
    ListedResult {
        instance_name: instance,
        action: action.to_string(),
        writer,
        time_ms,
        outputs: outputs.iter().map(Digest::hash_prefix).collect(),
        lacks_outputs,
        reused: reused_run(&result),
    }
}
