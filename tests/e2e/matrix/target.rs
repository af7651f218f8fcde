//! One node as one caller sees it in one instance: gRPC, HTTP, commands, metrics and its disk.

use crate::matrix::{
    content::{KIB, cut, digest_text},
    table::Outcome,
};
use bytes::Bytes;
use proto::{
    asset::{FetchBlobRequest, Qualifier, fetch_client::FetchClient},
    bytestream::{ReadRequest, WriteRequest},
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, Digest, ExecuteRequest,
        ExecuteResponse, FindMissingBlobsRequest, GetActionResultRequest, SpliceBlobRequest,
        SplitBlobRequest, UpdateActionResultRequest, batch_update_blobs_request,
        chunking_function::Value as Chunking,
    },
    rpc,
};
use ringforge_tests::{
    action::Job,
    binary,
    client::{Client, digest},
    http::{self, Response},
};
use std::{
    path::PathBuf,
    process::{Command, Output},
};
use tokio::task::spawn_blocking;
use tonic::{Code, Request, Status};

/// Data in one message of ByteStream.Write.
const MESSAGE_BYTES: usize = 256 * KIB;

#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) client: Client,
    /// The gRPC port, as HOST:PORT.
    pub(crate) address: String,
    pub(crate) http: String,
    pub(crate) metrics: String,
    /// `store.directory`.
    pub(crate) store: PathBuf,
    pub(crate) instance: String,
    pub(crate) token: Option<&'static str>,
}

/// Turns the status of a batch entry or a response into an error.
pub(crate) fn check_status(status: Option<rpc::Status>) -> Result<(), Status> {
    match status.unwrap_or_default() {
        status if status.code == 0 => Ok(()),
        status => Err(Status::new(status.code.into(), status.message)),
    }
}

/// [`Target::metric`] on a page of metrics.
pub(crate) fn sum_of_series(page: &str, name: &str, label: &str) -> usize {
    let series = page.lines().filter_map(|line| line.strip_prefix(name));
    let series = series.filter(|rest| rest.starts_with([' ', '{']) && rest.contains(label));
    series.map(|rest| rest.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as usize).sum()
}

/// `None` for `NOT_FOUND`.
fn found<T>(response: Result<tonic::Response<T>, Status>) -> Result<Option<T>, Status> {
    match response {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        response => Ok(Some(response?.into_inner())),
    }
}

impl Target {
    pub(crate) fn in_instance(&self, instance: &str) -> Self {
        Self { instance: instance.to_owned(), ..self.clone() }
    }

    /// A request with the caller's token.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token {
            let value = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        request
    }

    /// A resource name, or an HTTP path without its first slash, in the instance.
    pub(crate) fn name(&self, rest: &str) -> String {
        format!("{}/{rest}", self.instance).trim_start_matches('/').to_owned()
    }

    pub(crate) async fn find_missing(&self, blob_digests: Vec<Digest>) -> Outcome<Vec<Digest>> {
        let instance_name = self.instance.clone();
        let request = FindMissingBlobsRequest { instance_name, blob_digests, ..Default::default() };
        let response = self.client.cas.clone().find_missing_blobs(self.request(request)).await?;
        Ok(response.into_inner().missing_blob_digests)
    }

    /// Fails unless FindMissingBlobs finds all blobs.
    pub(crate) async fn expect_present(&self, blobs: &[Bytes]) -> Outcome {
        let missing = self.find_missing(blobs.iter().map(|blob| digest(blob)).collect()).await?;
        ensure!(missing.is_empty(), "{} of {} blobs are missing", missing.len(), blobs.len());
        Ok(())
    }

    /// Fails unless ByteStream.Read returns the blob.
    pub(crate) async fn expect_readable(&self, blob: &[u8]) -> Outcome {
        let read = self.read("blobs", &digest(blob), 0).await?;
        ensure!(read == blob, "read {} other bytes instead of {}", read.len(), blob.len());
        Ok(())
    }

    /// ByteStream.Read. `kind` is `blobs` or `compressed-blobs/zstd`.
    pub(crate) async fn read(&self, kind: &str, blob: &Digest, offset: usize) -> Outcome<Vec<u8>> {
        let resource_name = self.name(&format!("{kind}/{}", digest_text(blob)));
        let request = ReadRequest { resource_name, read_offset: offset as i64, read_limit: 0 };
        let response = self.client.byte_stream.clone().read(self.request(request)).await?;
        let (mut stream, mut bytes) = (response.into_inner(), Vec::new());
        while let Some(message) = stream.message().await? {
            bytes.extend_from_slice(&message.data);
        }
        Ok(bytes)
    }

    pub(crate) async fn batch_read(&self, blob: &Digest) -> Outcome<Bytes> {
        let (instance_name, digests) = (self.instance.clone(), vec![blob.clone()]);
        let request = BatchReadBlobsRequest { instance_name, digests, ..Default::default() };
        let response = self.client.cas.clone().batch_read_blobs(self.request(request)).await?;
        let entry = response.into_inner().responses.pop().ok_or("the response is empty")?;
        check_status(entry.status)?;
        Ok(entry.data)
    }

    /// Uploads blobs, each with its own BatchUpdateBlobs.
    pub(crate) async fn put(&self, blobs: &[Bytes]) -> Outcome {
        for blob in blobs {
            self.batch_update(digest(blob), blob.clone(), 0).await?;
        }
        Ok(())
    }

    pub(crate) async fn batch_update(&self, blob: Digest, data: Bytes, compressor: i32) -> Outcome {
        let entry = batch_update_blobs_request::Request { digest: Some(blob), data, compressor };
        let (instance_name, requests) = (self.instance.clone(), vec![entry]);
        let request = BatchUpdateBlobsRequest { instance_name, requests, ..Default::default() };
        let response = self.client.cas.clone().batch_update_blobs(self.request(request)).await?;
        let entry = response.into_inner().responses.pop().ok_or("the response is empty")?;
        Ok(check_status(entry.status)?)
    }

    /// ByteStream.Write. `kind` is as for [`Self::read`].
    pub(crate) async fn write(&self, kind: &str, blob: &Digest, data: &Bytes) -> Outcome {
        let name = self.name(&format!("uploads/u/{kind}/{}", digest_text(blob)));
        let messages = (0..data.len()).step_by(MESSAGE_BYTES).map(|start| {
            let end = data.len().min(start + MESSAGE_BYTES);
            WriteRequest {
                resource_name: name.clone(),
                write_offset: start as i64,
                finish_write: end == data.len(),
                data: data.slice(start..end),
            }
        });
        let messages = tokio_stream::iter(messages.collect::<Vec<_>>());
        self.client.byte_stream.clone().write(self.request(messages)).await?;
        Ok(())
    }

    /// Uploads the chunks of a blob and splices them.
    pub(crate) async fn put_in_chunks(&self, blob: &Bytes) -> Outcome {
        let chunks = cut(blob);
        self.put(&chunks).await?;
        self.splice(blob, &chunks).await
    }

    pub(crate) async fn splice(&self, blob: &[u8], chunks: &[Bytes]) -> Outcome {
        let request = SpliceBlobRequest {
            instance_name: self.instance.clone(),
            blob_digest: Some(digest(blob)),
            chunk_digests: chunks.iter().map(|chunk| digest(chunk)).collect(),
            chunking_function: Chunking::FastCdc2020 as i32,
            ..Default::default()
        };
        self.client.cas.clone().splice_blob(self.request(request)).await?;
        Ok(())
    }

    /// The chunks of a blob; `None` if the node tells the client to read the whole blob.
    pub(crate) async fn split(&self, blob: &[u8]) -> Outcome<Option<Vec<Digest>>> {
        let request = SplitBlobRequest {
            instance_name: self.instance.clone(),
            blob_digest: Some(digest(blob)),
            chunking_function: Chunking::FastCdc2020 as i32,
            ..Default::default()
        };
        let response = self.client.cas.clone().split_blob(self.request(request)).await;
        Ok(found(response)?.map(|response| response.chunk_digests))
    }

    /// GetActionResult with inlined stdout; `None` for a miss.
    pub(crate) async fn get_result(&self, action: &Digest) -> Outcome<Option<ActionResult>> {
        let request = GetActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(action.clone()),
            inline_stdout: true,
            ..Default::default()
        };
        Ok(found(self.client.action_cache.clone().get_action_result(self.request(request)).await)?)
    }

    pub(crate) async fn put_result(&self, action: &Digest, result: ActionResult) -> Outcome {
        let request = UpdateActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(action.clone()),
            action_result: Some(result),
            ..Default::default()
        };
        self.client.action_cache.clone().update_action_result(self.request(request)).await?;
        Ok(())
    }

    /// Executes a job whose blobs are uploaded. The command may exit with any code.
    pub(crate) async fn execute(&self, job: &Job) -> Outcome<ExecuteResponse> {
        let request = ExecuteRequest { instance_name: self.instance.clone(), ..job.request() };
        let response = self.client.execute(request).await?;
        check_status(response.status.clone())?;
        Ok(response)
    }

    pub(crate) async fn fetch_blob(&self, uri: &str, qualifiers: &[Qualifier]) -> Outcome<Digest> {
        let request = FetchBlobRequest {
            instance_name: self.instance.clone(),
            uris: vec![uri.to_owned()],
            qualifiers: qualifiers.to_vec(),
            ..Default::default()
        };
        let mut client = FetchClient::new(self.client.channel.clone());
        let response = client.fetch_blob(self.request(request)).await?.into_inner();
        check_status(response.status)?;
        Ok(response.blob_digest.ok_or("the response has no digest")?)
    }

    /// A request to the HTTP cache. `path` is relative to the instance.
    pub(crate) async fn http(
        &self,
        method: &str,
        path: &str,
        headers: &[String],
        body: &[u8],
    ) -> Outcome<Response> {
        let token = self.token.map(|token| format!("Authorization: Bearer {token}"));
        let headers: Vec<String> = headers.iter().cloned().chain(token).collect();
        let line = format!("{method} /{}", self.name(path));
        Ok(http::request(&self.http, &line, &headers, body).await?)
    }

    pub(crate) async fn http_get(&self, path: &str) -> Outcome<Vec<u8>> {
        Ok(self.http("GET", path, &[], b"").await?.success()?.body)
    }

    pub(crate) async fn http_put(&self, path: &str, body: &[u8]) -> Outcome {
        let length = format!("Content-Length: {}", body.len());
        self.http("PUT", path, &[length], body).await?.success()?;
        Ok(())
    }

    /// A PUT without Content-Length.
    pub(crate) async fn http_put_chunked(&self, path: &str, body: &[u8]) -> Outcome {
        let encoding = "Transfer-Encoding: chunked".to_owned();
        self.http("PUT", path, &[encoding], &http::chunked(body)).await?.success()?;
        Ok(())
    }

    /// A page of the metrics port.
    pub(crate) async fn page(&self, path: &str) -> Outcome<String> {
        let response = http::request(&self.metrics, &format!("GET {path}"), &[], b"").await?;
        ensure!(response.status == 200, "the page has status {}", response.status);
        Ok(String::from_utf8(response.body)?)
    }

    /// The sum of the series of a metric whose labels contain `label`.
    pub(crate) async fn metric(&self, name: &str, label: &str) -> usize {
        sum_of_series(&self.page("/metrics").await.unwrap(), name, label)
    }

    /// How many blobs and action cache records the node itself stores.
    pub(crate) async fn stored_items(&self) -> usize {
        self.stored_blobs().await + self.metric("ringforge_core_results", "").await
    }

    pub(crate) async fn stored_blobs(&self) -> usize {
        self.metric("ringforge_core_blobs", "").await
    }

    /// Runs a subcommand of `ringforge` against the node.
    pub(crate) async fn command(&self, subcommand: &str, arguments: &[&str]) -> Outcome<Output> {
        let mut command = Command::new(binary());
        command.args([subcommand, "--node", &self.address, "--instance", &self.instance]);
        command.args(arguments);
        Ok(spawn_blocking(move || command.output()).await??)
    }

    /// Whether the blob has an uncompressed file. Unlike a request, this renews no lease.
    pub(crate) fn has_file(&self, blob: &Digest) -> bool {
        self.cas_path(blob).exists()
    }

    pub(crate) fn has_compressed_file(&self, blob: &Digest) -> bool {
        self.cas_path(blob).with_extension(format!("{}.zst", blob.size_bytes)).exists()
    }

    fn cas_path(&self, blob: &Digest) -> PathBuf {
        self.store.join("cas").join(&blob.hash[..2]).join(&blob.hash)
    }
}
