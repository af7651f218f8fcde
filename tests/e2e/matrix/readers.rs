//! The entry points that read. A read can change the state of a blob, so each entry point gets its
//! own [`Sample`].

use crate::matrix::{
    content::{checksum, digest_text, output_of, result_with, text},
    table::Outcome,
    target::Target,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    asset::{PushBlobRequest, push_client::PushClient},
    bytestream::QueryWriteStatusRequest,
    reapi::{ActionResult, Digest, GetChunkMappingRequest, GetTreeRequest, OutputDirectory, Tree},
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    is_root,
};
use std::fs;

/// An entry point that reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    FindMissingBlobs,
    BatchReadBlobs,
    Read,
    ReadFromOffset,
    ReadZstd,
    QueryWriteStatus,
    GetTree,
    SplitBlob,
    GetChunkMapping,
    SpliceBlob,
    ResultWithFile,
    ResultWithTree,
    ResultWithStdout,
    HttpGetCas,
    HttpGetCasRange,
    HttpHeadCas,
    HttpGetAc,
    HttpHeadAc,
    HttpGetRaw,
    HttpHeadRaw,
    FetchByChecksum,
    FetchPushed,
    ActionInput,
    ActionInputRoot,
    ExecuteCached,
    PageCommand,
    PageStdout,
    PageDirectory,
    PageTree,
    CommandRun,
    CommandExplain,
    CommandDelete,
    CommandDeleteByOutput,
}

use Reader::*;

const ALL: [Reader; 33] = [
    FindMissingBlobs,
    BatchReadBlobs,
    Read,
    ReadFromOffset,
    ReadZstd,
    QueryWriteStatus,
    GetTree,
    SplitBlob,
    GetChunkMapping,
    SpliceBlob,
    ResultWithFile,
    ResultWithTree,
    ResultWithStdout,
    HttpGetCas,
    HttpGetCasRange,
    HttpHeadCas,
    HttpGetAc,
    HttpHeadAc,
    HttpGetRaw,
    HttpHeadRaw,
    FetchByChecksum,
    FetchPushed,
    ActionInput,
    ActionInputRoot,
    ExecuteCached,
    PageCommand,
    PageStdout,
    PageDirectory,
    PageTree,
    CommandRun,
    CommandExplain,
    CommandDelete,
    CommandDeleteByOutput,
];

impl Reader {
    /// All entry points; without root, those that need no sandbox.
    pub(crate) fn all() -> Vec<Self> {
        let has_sandbox = is_root();
        let needs_sandbox = |reader: Self| reader.runs_action() || reader.uses_execute();
        ALL.into_iter().filter(|&reader| has_sandbox || !needs_sandbox(reader)).collect()
    }

    /// Whether the node has to stage the blob as an input.
    pub(crate) const fn runs_action(self) -> bool {
        matches!(self, ActionInput | ActionInputRoot)
    }

    const fn uses_execute(self) -> bool {
        matches!(self, ExecuteCached | CommandRun)
    }

    /// Whether the request names a blob without its size, which an upstream needs.
    const fn lacks_size(self) -> bool {
        matches!(self, HttpGetCas | HttpGetCasRange | HttpHeadCas | FetchByChecksum)
    }
}

/// Where the blobs are, seen from the node that is asked for them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Local,
    Cluster,
    Upstream,
}

/// What one entry point reads: a blob of a given size, and the blobs and records that lead to it.
pub(crate) struct Sample {
    pub(crate) reader: Reader,
    /// The blob whose state is under test: a file, or a Directory, Tree or Command message.
    pub(crate) subject: Bytes,
    /// Unique to the sample. It is at the end of a text, and names a file or an argument.
    marker: String,
    job: Job,
    /// The cached result of the job; `None` if the job has to run.
    result: Option<ActionResult>,
}

/// A directory whose message has at least `size` bytes. Its first file is named `marker`.
fn directory(marker: &str, size: usize) -> InputTree {
    let mut directory = InputTree::new().file(marker, "");
    for (number, piece) in text(marker, size).chunks(3000).enumerate() {
        let target = str::from_utf8(piece).unwrap().replace('/', "_");
        directory = directory.symlink(&format!("z{number:05}"), &target);
    }
    directory
}

impl Sample {
    /// Samples with different values of `attempt` have no blob in common.
    pub(crate) fn new(reader: Reader, size: usize, attempt: usize) -> Self {
        let marker = format!("marker-{reader:?}-{size}-{attempt}");
        let file: Bytes = [&text(&marker, size)[..], marker.as_bytes()].concat().into();
        let mut job = Job::new(&["true", &marker]).outputs(&["out"]);
        let mut result = Some(result_with(&file));
        let subject = match reader {
            GetTree | PageDirectory | ActionInputRoot => {
                job = Job::shell("echo marker-*").inputs(directory(&marker, size));
                result = None;
                job.inputs.encoded()
            }
            ResultWithTree | PageTree => {
                let root = Some(directory(&marker, size).directory);
                let tree = Bytes::from(Tree { root, children: Vec::new() }.encode_to_vec());
                let (path, tree_digest) = ("out".to_owned(), Some(digest(&tree)));
                let output = OutputDirectory { path, tree_digest, ..Default::default() };
                result =
                    Some(ActionResult { output_directories: vec![output], ..Default::default() });
                tree
            }
            PageCommand | CommandExplain => {
                // Pages show only allowed variables.
                if reader == PageCommand {
                    job = job.variable("LANG", &marker);
                }
                job = job.variable("PADDING", str::from_utf8(&text(&marker, size)).unwrap());
                result = None;
                job.encoded_command()
            }
            ResultWithStdout | PageStdout => {
                job = Job::new(&["true"]).variable("SAMPLE", &digest(&file).hash);
                let stdout_digest = Some(digest(&file));
                result = Some(ActionResult { stdout_digest, ..Default::default() });
                file
            }
            ActionInput => {
                job = Job::shell("sha256sum in").inputs(InputTree::new().file("in", file.clone()));
                result = None;
                file
            }
            _ => file,
        };
        Self { reader, subject, marker, job, result }
    }

    pub(crate) fn digest(&self) -> Digest {
        digest(&self.subject)
    }

    /// Writes the sample through a node. `in_chunks`: the subject is uploaded by SpliceBlob.
    pub(crate) async fn store(&self, node: &Target, in_chunks: bool) -> Outcome {
        let mut blobs = self.job.blobs();
        blobs.retain(|blob| *blob != self.subject);
        node.put(&blobs).await?;
        let is_raw = matches!(self.reader, HttpGetRaw | HttpHeadRaw);
        if in_chunks {
            node.put_in_chunks(&self.subject).await?;
        } else if !is_raw {
            node.put(std::slice::from_ref(&self.subject)).await?;
        }
        if is_raw {
            node.http_put(&self.raw_path(), &self.subject).await?;
        }
        if self.reader == FetchPushed {
            let request = PushBlobRequest {
                uris: vec![self.uri()],
                blob_digest: Some(self.digest()),
                ..Default::default()
            };
            PushClient::new(node.client.channel.clone()).push_blob(request).await?;
        }
        match &self.result {
            Some(result) => node.put_result(&self.job.digest(), result.clone()).await,
            None => Ok(()),
        }
    }

    /// Reads the sample through its entry point, and checks what the node returns.
    pub(crate) async fn read(&self, node: &Target, place: Place) -> Outcome {
        if place == Place::Upstream && self.reader.lacks_size() {
            // The node learns the size from the action result, which Bazel gets first.
            self.http_get_result(node).await?;
        }
        let (subject, blob) = (&self.subject, self.digest());
        match self.reader {
            FindMissingBlobs => node.expect_present(std::slice::from_ref(subject)).await,
            BatchReadBlobs => same(&node.batch_read(&blob).await?, subject),
            Read => node.expect_readable(subject).await,
            ReadFromOffset => {
                let offset = subject.len() / 3;
                same(&node.read("blobs", &blob, offset).await?, &subject[offset..])
            }
            ReadZstd => {
                let compressed = node.read("compressed-blobs/zstd", &blob, 0).await?;
                same(&zstd::decode_all(&*compressed)?, subject)
            }
            QueryWriteStatus => self.query_write_status(node, place).await,
            GetTree => self.get_tree(node).await,
            SplitBlob => self.read_chunks(node, node.split(subject).await?).await,
            GetChunkMapping => self.read_chunks(node, self.chunk_mapping(node).await?).await,
            SpliceBlob => {
                let twice = subject.repeat(2);
                node.splice(&twice, &[subject.clone(), subject.clone()]).await?;
                node.expect_readable(&twice).await
            }
            ResultWithFile | ResultWithTree | ResultWithStdout => self.get_result(node).await,
            HttpGetCas => same(&node.http_get(&self.cas_path()).await?, subject),
            HttpGetCasRange => {
                let range = ["Range: bytes=1000-1999".to_owned()];
                let response = node.http("GET", &self.cas_path(), &range, b"").await?;
                same(&response.success()?.body, &subject[1000..2000])
            }
            HttpHeadCas => self.head(node, &self.cas_path()).await,
            HttpGetAc => self.http_get_result(node).await,
            HttpHeadAc => {
                Ok(node.http("HEAD", &self.ac_path(), &[], b"").await?.success().map(drop)?)
            }
            HttpGetRaw => same(&node.http_get(&self.raw_path()).await?, subject),
            HttpHeadRaw => self.head(node, &self.raw_path()).await,
            FetchByChecksum | FetchPushed => self.fetch(node).await,
            ActionInput => self.expect_stdout(node, &format!("{}  in\n", blob.hash)).await,
            ActionInputRoot => self.expect_stdout(node, &format!("{}\n", self.marker)).await,
            ExecuteCached => {
                ensure!(node.execute(&self.job).await?.cached_result, "the action ran again");
                Ok(())
            }
            PageCommand | PageStdout => self.page(node, "action", &self.job.digest()).await,
            PageDirectory => self.page(node, "directory", &blob).await,
            PageTree => self.page(node, "tree", &blob).await,
            CommandRun => self.run(node).await,
            CommandExplain => self.explain(node).await,
            CommandDelete => self.delete(node, &[&digest_text(&self.job.digest())]).await,
            CommandDeleteByOutput => self.delete(node, &["--output", &blob.hash]).await,
        }
    }

    async fn http_get_result(&self, node: &Target) -> Outcome {
        let result = ActionResult::decode(&*node.http_get(&self.ac_path()).await?)?;
        ensure!(output_of(&result) == Some(self.digest()), "another result: {result:?}");
        Ok(())
    }

    fn cas_path(&self) -> String {
        format!("cas/{}", self.digest().hash)
    }

    fn ac_path(&self) -> String {
        format!("ac/{}", self.job.digest().hash)
    }

    fn raw_path(&self) -> String {
        format!("raw/{}", self.marker)
    }

    fn uri(&self) -> String {
        format!("urn:test:{}", self.marker)
    }

    async fn query_write_status(&self, node: &Target, place: Place) -> Outcome {
        let resource_name = format!("uploads/u/blobs/{}", digest_text(&self.digest()));
        let request = QueryWriteStatusRequest { resource_name };
        let status = node.client.byte_stream.clone().query_write_status(request).await?;
        let status = status.into_inner();
        let is_whole = status.complete && status.committed_size == self.subject.len() as i64;
        // A node need not look elsewhere: after 0 the client uploads the blob, which is harmless.
        let starts_over = place != Place::Local && !status.complete && status.committed_size == 0;
        ensure!(is_whole || starts_over, "the blob is not reported as complete: {status:?}");
        Ok(())
    }

    async fn get_tree(&self, node: &Target) -> Outcome {
        let request = GetTreeRequest { root_digest: Some(self.digest()), ..Default::default() };
        let mut pages = node.client.cas.clone().get_tree(request).await?.into_inner();
        let page = pages.message().await?.ok_or("the stream is empty")?;
        ensure!(page.directories.first() == Some(&self.job.inputs.directory), "another directory");
        Ok(())
    }

    async fn chunk_mapping(&self, node: &Target) -> Outcome<Option<Vec<Digest>>> {
        let request =
            GetChunkMappingRequest { blob_digest: Some(self.digest()), ..Default::default() };
        let mut stream = node.client.cas.clone().get_chunk_mapping(request).await?.into_inner();
        let mut chunks = Vec::new();
        while let Some(message) = stream.message().await? {
            chunks.extend(message.chunk_digests);
        }
        Ok(Some(chunks))
    }

    async fn read_chunks(&self, node: &Target, chunks: Option<Vec<Digest>>) -> Outcome {
        let mut whole = Vec::new();
        for chunk in chunks.ok_or("NOT_FOUND")? {
            whole.extend(node.read("blobs", &chunk, 0).await?);
        }
        same(&whole, &self.subject)
    }

    async fn get_result(&self, node: &Target) -> Outcome {
        let found = node.get_result(&self.job.digest()).await?.ok_or("a cache miss")?;
        let stored = self.result.as_ref().unwrap();
        ensure!(found.output_files == stored.output_files, "other output files");
        ensure!(found.output_directories == stored.output_directories, "other directories");
        if self.reader == ResultWithStdout {
            return same(&found.stdout_raw, &self.subject);
        }
        node.expect_readable(&self.subject).await
    }

    async fn head(&self, node: &Target, path: &str) -> Outcome {
        let response = node.http("HEAD", path, &[], b"").await?.success()?;
        let length = response.header("content-length");
        ensure!(length == Some(&self.subject.len().to_string()), "Content-Length is {length:?}");
        Ok(())
    }

    async fn fetch(&self, node: &Target) -> Outcome {
        let by_checksum = (self.reader == FetchByChecksum).then(|| checksum(&self.subject));
        let found = node.fetch_blob(&self.uri(), by_checksum.as_slice()).await?;
        ensure!(found == self.digest(), "another blob: {found:?}");
        node.expect_readable(&self.subject).await
    }

    async fn expect_stdout(&self, node: &Target, expected: &str) -> Outcome {
        let result = node.execute(&self.job).await?.result.ok_or("no result")?;
        ensure!(result.stdout_digest == Some(digest(expected.as_bytes())), "it printed other text");
        Ok(())
    }

    async fn page(&self, node: &Target, kind: &str, of: &Digest) -> Outcome {
        let page = node.page(&format!("/{kind}/{}", digest_text(of))).await?;
        ensure!(page.contains(&self.marker), "the page does not show the blob");
        Ok(())
    }

    async fn run(&self, node: &Target) -> Outcome {
        let directory = tempfile::tempdir()?;
        let action = digest_text(&self.job.digest());
        let arguments = ["--action", &action, "--download", directory.path().to_str().unwrap()];
        let output = node.command("run", &arguments).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        same(&fs::read(directory.path().join("out"))?, &self.subject)
    }

    async fn explain(&self, node: &Target) -> Outcome {
        let other = Job::new(&["true", "another argument"]);
        node.put(&other.blobs()).await?;
        let actions = [&self.job, &other].map(|job| digest_text(&job.digest()));
        let output = node.command("explain", &[&actions[0], &actions[1]]).await?;
        let shows_argument = String::from_utf8_lossy(&output.stdout).contains(&self.marker);
        ensure!(shows_argument, "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    async fn delete(&self, node: &Target, arguments: &[&str]) -> Outcome {
        let output = node.command("delete", arguments).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        ensure!(node.get_result(&self.job.digest()).await?.is_none(), "it is still a hit");
        Ok(())
    }
}

fn same(read: &[u8], expected: &[u8]) -> Outcome {
    ensure!(read == expected, "got {} other bytes instead of {}", read.len(), expected.len());
    Ok(())
}
