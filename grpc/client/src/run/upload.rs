//! Uploads the blobs that a node does not have: small ones in batches, large ones in streams.

use crate::{node_client::NodeClient, progress::Progress};
use anyhow::{Context, anyhow, ensure};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, Tier},
};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// Requests at the same time; each holds a batch or a part of a large blob in memory.
const PARALLEL_REQUESTS: usize = 4;
/// Blobs from this size on are uploaded as streams, in bytes.
const LARGE_BYTES: u64 = 1 << 20;
/// Bytes to read of a large blob at a time.
const PIECE_BYTES: usize = 256 << 10;

/// Where the bytes of a blob are.
#[derive(Clone, Debug)]
pub(crate) enum BlobSource {
    Bytes(Bytes),
    File(PathBuf),
}

/// Blobs by digest.
pub(crate) type BlobSources = BTreeMap<Digest, BlobSource>;

/// What was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploadSummary {
    pub(crate) blobs: usize,
    pub(crate) bytes: u64,
    /// Includes the FindMissingBlobs call.
    pub(crate) duration: Duration,
}

/// Counts uploaded bytes for the progress bar.
struct UploadProgress {
    progress: Progress,
    sent: AtomicU64,
}

impl UploadProgress {
    fn add(&self, bytes: u64) {
        let before = self.sent.fetch_add(bytes, Ordering::Relaxed);
        self.progress.set_position(before + bytes);
    }
}

/// Several small blobs, or one large blob.
type UploadBatch = Vec<(Digest, BlobSource)>;

/// Uploads the blobs that the node does not have.
///
/// # Errors
/// One line: the call fails, or a file can't be read or has changed.
pub(crate) async fn upload(
    node: &NodeClient,
    mut blobs: BlobSources,
) -> anyhow::Result<UploadSummary> {
    let started_at = Instant::now();
    let digests = blobs.keys().copied().filter(|digest| !digest.is_empty()).collect();
    let missing = node.blobs.find_missing(digests).await;
    let missing = missing.with_context(|| format!("{}: finding missing blobs", node.address))?;
    let missing: UploadBatch =
        missing.into_iter().filter_map(|digest| blobs.remove_entry(&digest)).collect();
    let count = missing.len();
    let bytes: u64 = missing.iter().map(|(digest, _)| digest.size()).sum();
    let meter =
        Arc::new(UploadProgress { progress: Progress::new(bytes), sent: AtomicU64::new(0) });
    let jobs = split_into_batches(missing, node.blobs.properties().batch_bytes_max);
    stream::iter(jobs)
        .map(|job| send_batch(node, job, &meter))
        .buffer_unordered(PARALLEL_REQUESTS)
        .try_collect::<()>()
        .await?;
    Ok(UploadSummary { blobs: count, bytes, duration: started_at.elapsed() })
}

/// Puts small blobs together, as many as one message may hold.
fn split_into_batches(missing: UploadBatch, batch_bytes_max: u64) -> Vec<UploadBatch> {
    let is_small = |digest: &Digest| digest.size() < LARGE_BYTES.min(batch_bytes_max);
    let (small, large): (Vec<_>, Vec<_>) = missing.into_iter().partition(|blob| is_small(&blob.0));
    let batches =
        base::tier::batches::split_into_batches(small, |blob| blob.0.size(), batch_bytes_max);
    large.into_iter().map(|blob| vec![blob]).chain(batches).collect()
}

async fn send_batch(
    node: &NodeClient,
    job: UploadBatch,
    meter: &Arc<UploadProgress>,
) -> anyhow::Result<()> {
    match <[(Digest, BlobSource); 1]>::try_from(job) {
        Ok([(digest, source)]) if digest.size() >= LARGE_BYTES => {
            let name = source_name(digest, &source);
            let sent = node.blobs.write(digest, blob_stream(source, meter.clone())?).await;
            sent.with_context(|| format!("uploading {name} to {}", node.address))?;
        }
        Ok(one) => send_small_blobs(node, one.into(), meter).await?,
        Err(several) => send_small_blobs(node, several, meter).await?,
    }
    Ok(())
}

async fn send_small_blobs(
    node: &NodeClient,
    job: UploadBatch,
    meter: &Arc<UploadProgress>,
) -> anyhow::Result<()> {
    let names: Vec<String> =
        job.iter().map(|(digest, source)| source_name(*digest, source)).collect();
    let blobs = job.into_iter().map(|(digest, source)| Ok((digest, read_whole(digest, source)?)));
    let blobs: Vec<(Digest, Bytes)> = blobs.collect::<anyhow::Result<_>>()?;
    let bytes: u64 = blobs.iter().map(|(digest, _)| digest.size()).sum();
    let sent = node.blobs.write_many(blobs).await;
    let sent = sent.with_context(|| format!("uploading to {}", node.address))?;
    for (sent, name) in sent.into_iter().zip(names) {
        sent.with_context(|| format!("uploading {name} to {}", node.address))?;
    }
    meter.add(bytes);
    Ok(())
}

fn source_name(digest: Digest, source: &BlobSource) -> String {
    match source {
        BlobSource::Bytes(_) => digest.to_string(),
        BlobSource::File(path) => path.display().to_string(),
    }
}

fn read_whole(digest: Digest, source: BlobSource) -> anyhow::Result<Bytes> {
    match source {
        BlobSource::Bytes(bytes) => Ok(bytes),
        BlobSource::File(path) => {
            let mut bytes = Vec::new();
            let file = File::open(&path).with_context(|| path.display().to_string())?;
            // One byte more than expected: it shows that the file has grown, without reading all of
            // it.
            file.take(digest.size() + 1).read_to_end(&mut bytes)?;
            ensure!(digest.matches(&bytes), "{} changed during the upload", path.display());
            Ok(bytes.into())
        }
    }
}

/// A large blob in pieces. The node verifies its digest.
fn blob_stream(source: BlobSource, meter: Arc<UploadProgress>) -> anyhow::Result<BlobStream> {
    let path = match source {
        BlobSource::Bytes(bytes) => return Ok(stream::iter([Ok(bytes)]).boxed()),
        BlobSource::File(path) => path,
    };
    let file = File::open(&path).map_err(|error| anyhow!("{}: {error}", path.display()))?;
    let pieces = stream::try_unfold((file, meter), |(mut file, meter)| async move {
        let mut piece = vec![0; PIECE_BYTES];
        let read = file.read(&mut piece).map_err(BlobError::from)?;
        piece.truncate(read);
        meter.add(read as u64);
        Ok::<_, BlobError>((read > 0).then(|| (Bytes::from(piece), (file, meter))))
    });
    Ok(pieces.boxed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn small_blobs_go_together_and_large_ones_alone() {
        let blob = |length: usize| {
            let bytes = Bytes::from(vec![0; length]);
            (Digest::of(&bytes), BlobSource::Bytes(bytes))
        };
        let sizes = |jobs: Vec<UploadBatch>| -> Vec<Vec<u64>> {
            jobs.iter().map(|job| job.iter().map(|(digest, _)| digest.size()).collect()).collect()
        };
        let missing = [3, 4, 2 << 20, 5, 90].map(blob).to_vec();
        assert_eq!(
            sizes(split_into_batches(missing, 100)),
            [vec![2 << 20], vec![3, 4, 5], vec![90]]
        );
        let many = vec![blob(1); 4001];
        let counts: Vec<usize> = split_into_batches(many, 1 << 20).iter().map(Vec::len).collect();
        assert_eq!(counts, [4000, 1]);
        assert!(split_into_batches(Vec::new(), 100).is_empty());
    }

    #[test]
    fn a_file_that_changed_is_not_sent_as_what_it_was() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        fs::write(&path, "before").unwrap();
        let digest = Digest::of(b"before");
        assert_eq!(read_whole(digest, BlobSource::File(path.clone())).unwrap(), "before");
        fs::write(&path, "after, and more").unwrap();
        let error = read_whole(digest, BlobSource::File(path)).unwrap_err().to_string();
        assert!(error.contains("changed during the upload"), "{error}");
    }
}
