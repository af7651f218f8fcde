//! The entry points that write, and how to read back what each has written.

use crate::matrix::{
    content::{LARGE, SMALL, checksum, output_of, result_with, text},
    table::Outcome,
    target::Target,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    asset::{PushBlobRequest, push_client::PushClient},
    reapi::{ActionResult, Digest, compressor::Value as Compressor},
};
use ringforge_tests::{
    action::Job,
    client::digest,
    is_root,
    origin::{Origin, OriginResponse},
};
use std::fs;

/// An entry point that writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    BatchUpdateBlobs,
    BatchUpdateBlobsZstd,
    Write,
    WriteZstd,
    SpliceBlob,
    UpdateActionResult,
    HttpPutCas,
    HttpPutCasWithoutLength,
    HttpPutAc,
    HttpPutRaw,
    HttpPutRawWithoutLength,
    Turborepo,
    Download,
    DownloadWithChecksum,
    PushBlob,
    ActionOutput,
    ActionOutputDirectory,
    ActionStdout,
    FailedActionOutput,
    DoNotCacheActionOutput,
    CommandRunInput,
}

use Writer::*;

const ALL: [Writer; 21] = [
    BatchUpdateBlobs,
    BatchUpdateBlobsZstd,
    Write,
    WriteZstd,
    SpliceBlob,
    UpdateActionResult,
    HttpPutCas,
    HttpPutCasWithoutLength,
    HttpPutAc,
    HttpPutRaw,
    HttpPutRawWithoutLength,
    Turborepo,
    Download,
    DownloadWithChecksum,
    PushBlob,
    ActionOutput,
    ActionOutputDirectory,
    ActionStdout,
    FailedActionOutput,
    DoNotCacheActionOutput,
    CommandRunInput,
];

impl Writer {
    pub(crate) const fn runs_action(self) -> bool {
        matches!(
            self,
            ActionOutput
                | ActionOutputDirectory
                | ActionStdout
                | FailedActionOutput
                | DoNotCacheActionOutput
                | CommandRunInput
        )
    }
}

/// Starts the server from which nodes download. `/SIZE/SEED` is that [`text`].
pub(crate) fn start_origin() -> Origin {
    Origin::start(|request| {
        let (size, seed) = request.path[1..].split_once('/').unwrap();
        OriginResponse::new(200, text(seed, size.parse().unwrap()))
    })
}

/// One entry point with one blob to write.
pub(crate) struct Upload {
    pub(crate) writer: Writer,
    /// Unique to the upload, and valid as an instance name.
    pub(crate) name: String,
    pub(crate) blob: Bytes,
    url: String,
}

/// What a node has acknowledged.
pub(crate) struct Written<'a> {
    pub(crate) upload: &'a Upload,
    /// Further blobs that the response names.
    blobs: Vec<Digest>,
    /// The action whose result is cached.
    action: Option<Digest>,
}

impl Upload {
    /// A small and a large upload for each entry point; without root, none that need a sandbox.
    pub(crate) fn all(origin: &Origin) -> Vec<Self> {
        let has_sandbox = is_root();
        let writers = ALL.into_iter().filter(|writer| has_sandbox || !writer.runs_action());
        writers
            .flat_map(|writer| [SMALL, LARGE].map(|size| Self::new(writer, size, origin)))
            .collect()
    }

    fn new(writer: Writer, size: usize, origin: &Origin) -> Self {
        let name = format!("{writer:?}-{}", if size == SMALL { "small" } else { "large" });
        let blob = if writer.runs_action() {
            // What `yes NAME | head -c SIZE` prints.
            Bytes::from(format!("{name}\n").repeat(size / name.len() + 1)).slice(..size)
        } else {
            text(&name, size)
        };
        Self { writer, url: format!("http://{}/{size}/{name}", origin.address()), name, blob }
    }

    /// Writes the blob through the entry point.
    pub(crate) async fn write(&self, node: &Target) -> Outcome<Written<'_>> {
        let (blob, key) = (&self.blob, digest(&self.blob));
        let mut written = Written { upload: self, blobs: Vec::new(), action: None };
        let compressed = || zstd::encode_all(&blob[..], 1).map(Bytes::from);
        match self.writer {
            BatchUpdateBlobs => node.batch_update(key, blob.clone(), 0).await?,
            BatchUpdateBlobsZstd => {
                node.batch_update(key, compressed()?, Compressor::Zstd as i32).await?;
            }
            Write => node.write("blobs", &key, blob).await?,
            WriteZstd => node.write("compressed-blobs/zstd", &key, &compressed()?).await?,
            SpliceBlob => node.put_in_chunks(blob).await?,
            UpdateActionResult | HttpPutAc => {
                written.action = Some(self.put_blob_and_result(node).await?)
            }
            HttpPutCas | HttpPutRaw | Turborepo => node.http_put(&self.path(), blob).await?,
            HttpPutCasWithoutLength | HttpPutRawWithoutLength => {
                node.http_put_chunked(&self.path(), blob).await?;
            }
            Download | DownloadWithChecksum => {
                let checksum = (self.writer == DownloadWithChecksum).then(|| checksum(blob));
                let found = node.fetch_blob(&self.url, checksum.as_slice()).await?;
                ensure!(found == key, "the node downloaded another blob");
            }
            PushBlob => self.push(node).await?,
            CommandRunInput => self.run(node).await?,
            ActionOutput
            | ActionOutputDirectory
            | ActionStdout
            | FailedActionOutput
            | DoNotCacheActionOutput => return self.execute(node).await,
        }
        Ok(written)
    }

    fn path(&self) -> String {
        match self.writer {
            HttpPutRaw | HttpPutRawWithoutLength => format!("raw/{}", self.name),
            Turborepo => format!("v8/artifacts/{}?slug=web", digest(&self.blob).hash),
            _ => format!("cas/{}", digest(&self.blob).hash),
        }
    }

    fn pushed_uri(&self) -> String {
        format!("urn:test:{}", self.name)
    }

    async fn put_blob_and_result(&self, node: &Target) -> Outcome<Digest> {
        let (action, result) = (digest(self.name.as_bytes()), result_with(&self.blob));
        node.put(std::slice::from_ref(&self.blob)).await?;
        if self.writer == HttpPutAc {
            node.http_put(&format!("ac/{}", action.hash), &result.encode_to_vec()).await?;
        } else {
            node.put_result(&action, result).await?;
        }
        Ok(action)
    }

    async fn push(&self, node: &Target) -> Outcome {
        node.put(std::slice::from_ref(&self.blob)).await?;
        let request = PushBlobRequest {
            instance_name: node.instance.clone(),
            uris: vec![self.pushed_uri()],
            blob_digest: Some(digest(&self.blob)),
            ..Default::default()
        };
        PushClient::new(node.client.channel.clone()).push_blob(request).await?;
        Ok(())
    }

    async fn run(&self, node: &Target) -> Outcome {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("in"), &self.blob)?;
        let arguments = ["--input", directory.path().to_str().unwrap(), "--", "/bin/true"];
        let output = node.command("run", &arguments).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    async fn execute(&self, node: &Target) -> Outcome<Written<'_>> {
        let print = format!("yes {} | head -c {}", self.name, self.blob.len());
        let job = match self.writer {
            ActionOutputDirectory => Job::shell(&format!("mkdir -p out; {print} > out/file")),
            ActionStdout => Job::shell(&print),
            FailedActionOutput => Job::shell(&format!("{print} > out; echo failed >&2; exit 1")),
            DoNotCacheActionOutput => Job::shell(&format!("{print} > out")).do_not_cache(),
            _ => Job::shell(&format!("{print} > out")),
        };
        let job = job.outputs(&["out"]);
        node.put(&job.blobs()).await?;
        let result = node.execute(&job).await?.result.ok_or("no result")?;
        let has_failed = self.writer == FailedActionOutput;
        ensure!(result.exit_code == i32::from(has_failed), "exit code {}", result.exit_code);
        let action = (!has_failed && !job.action.do_not_cache).then(|| job.digest());
        Ok(Written { upload: self, blobs: named_blobs(result), action })
    }
}

fn named_blobs(result: ActionResult) -> Vec<Digest> {
    let tree = result.output_directories.first().and_then(|output| output.tree_digest.clone());
    [output_of(&result), tree, result.stdout_digest, result.stderr_digest]
        .into_iter()
        .flatten()
        .collect()
}

impl Written<'_> {
    /// Fails unless the node serves everything that was written.
    pub(crate) async fn read_back(&self, node: &Target) -> Outcome {
        let upload = self.upload;
        match upload.writer {
            HttpPutRaw | HttpPutRawWithoutLength | Turborepo => {
                ensure!(node.http_get(&upload.path()).await? == upload.blob, "another entry");
                return Ok(());
            }
            _ => node.expect_present(std::slice::from_ref(&upload.blob)).await?,
        }
        node.expect_readable(&upload.blob).await?;
        let missing = node.find_missing(self.blobs.clone()).await?;
        ensure!(missing.is_empty(), "the response names missing blobs: {missing:?}");
        if let Some(action) = &self.action {
            ensure!(node.get_result(action).await?.is_some(), "the action result is a miss");
        }
        if upload.writer == PushBlob {
            let found = node.fetch_blob(&upload.pushed_uri(), &[]).await?;
            ensure!(found == digest(&upload.blob), "FetchBlob returns another blob");
        }
        Ok(())
    }
}
