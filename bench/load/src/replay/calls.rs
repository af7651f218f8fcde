//! [`Calls`]: the calls that Bazel makes for an action, timed and with its retries.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashSet},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use base::digest::{
    Digest, DigestFunction, digest_from_proto, digest_function_to_proto, digest_message,
};
use bytes::Bytes;
use hdrhistogram::Histogram;
use prost::Message;
use proto::{bytestream, execution::ExecutionUpdate, longrunning::Operation, reapi};
use tonic::Code;
use uuid::Uuid;

use crate::{
    grpc_client::{GrpcClient, RpcMethod, code_of, is_not_found},
    setup::write_frames,
};

/// Bazel's defaults.
const RETRIES_MAX: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 16 << 10;
/// They fit a message of 4 MiB.
const DIGESTS_MAX: usize = 40_000;
/// Only an execution may take longer.
const CALL_TIME_MAX: Duration = Duration::from_secs(600);

/// What all calls of a run have taken.
#[derive(Default)]
pub(super) struct Traffic {
    /// In microseconds, by method.
    pub(super) latencies: BTreeMap<RpcMethod, Histogram<u64>>,
    pub(super) retries: u64,
    pub(super) uploaded_bytes: u64,
    pub(super) downloaded_bytes: u64,
}

pub(super) struct Calls<'a> {
    pub(super) client: GrpcClient,
    pub(super) instance: &'a str,
    pub(super) function: DigestFunction,
    pub(super) traffic: &'a RefCell<Traffic>,
}

impl Calls<'_> {
    /// Whether the server executes actions for this caller.
    pub(super) async fn can_execute(&self) -> Result<bool> {
        let request = reapi::GetCapabilitiesRequest { instance_name: self.instance.to_owned() };
        let all: reapi::ServerCapabilities =
            self.unary(RpcMethod::GetCapabilities, request).await?;
        let functions = all.cache_capabilities.unwrap_or_default().digest_functions;
        let blake3 = digest_function_to_proto(DigestFunction::Blake3);
        let has_function = self.function != DigestFunction::Blake3 || functions.contains(&blake3);
        ensure!(has_function, "it does not accept BLAKE3, which the recording uses");
        Ok(all.execution_capabilities.is_some_and(|execution| execution.exec_enabled))
    }

    pub(super) async fn look_up(&self, action: Digest) -> Result<Option<reapi::ActionResult>> {
        let request = reapi::GetActionResultRequest {
            instance_name: self.instance.to_owned(),
            action_digest: Some(digest_message(&action)),
            digest_function: digest_function_to_proto(self.function),
            ..Default::default()
        };
        match self.unary(RpcMethod::GetActionResult, request).await {
            Err(error) if is_not_found(&error) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn store(&self, action: Digest, result: reapi::ActionResult) -> Result<()> {
        let request = reapi::UpdateActionResultRequest {
            instance_name: self.instance.to_owned(),
            action_digest: Some(digest_message(&action)),
            action_result: Some(result),
            digest_function: digest_function_to_proto(self.function),
            ..Default::default()
        };
        self.unary::<reapi::ActionResult>(RpcMethod::UpdateActionResult, request).await.map(drop)
    }

    pub(super) async fn find_missing(&self, digests: &[Digest]) -> Result<HashSet<Digest>> {
        let mut missing = HashSet::new();
        for part in digests.chunks(DIGESTS_MAX) {
            let request = reapi::FindMissingBlobsRequest {
                instance_name: self.instance.to_owned(),
                blob_digests: part.iter().map(digest_message).collect(),
                digest_function: digest_function_to_proto(self.function),
            };
            let response: reapi::FindMissingBlobsResponse =
                self.unary(RpcMethod::FindMissingBlobs, request).await?;
            let listed = response.missing_blob_digests.iter();
            missing.extend(listed.filter_map(|it| digest_from_proto(self.function, Some(it))));
        }
        Ok(missing)
    }

    pub(super) async fn upload(&self, digest: Digest, content: Bytes) -> Result<()> {
        let write = async || {
            let name = self.resource_name(&format!("uploads/{}/", Uuid::new_v4()), digest);
            let frames = write_frames(&name, std::slice::from_ref(&content), CHUNK_BYTES);
            self.client.upload(RpcMethod::Write, frames).await
        };
        self.timed(RpcMethod::Write, write).await?;
        self.traffic.borrow_mut().uploaded_bytes += digest.size();
        Ok(())
    }

    /// Returns the content only if it `is_kept`.
    pub(super) async fn download(&self, digest: Digest, is_kept: bool) -> Result<Bytes> {
        let resource_name = self.resource_name("", digest);
        let request = bytestream::ReadRequest { resource_name, ..Default::default() };
        let read = async || {
            let mut stream =
                self.client.download(RpcMethod::Read, request.encode_to_vec().into()).await?;
            let (mut content, mut length) = (Vec::new(), 0);
            while let Some(message) = stream.next().await? {
                let piece = bytestream::ReadResponse::decode(message)?.data;
                length += piece.len() as u64;
                ensure!(length <= digest.size(), "blob {digest} is too long");
                content.extend_from_slice(if is_kept { &piece } else { &[] });
            }
            ensure!(length == digest.size(), "blob {digest} has only {length} bytes");
            self.traffic.borrow_mut().downloaded_bytes += length;
            Ok(content.into())
        };
        if digest.is_empty() { Ok(Bytes::new()) } else { self.timed(RpcMethod::Read, read).await }
    }

    pub(super) async fn execute(&self, action: Digest) -> Result<reapi::ExecuteResponse> {
        let request = reapi::ExecuteRequest {
            instance_name: self.instance.to_owned(),
            action_digest: Some(digest_message(&action)),
            digest_function: digest_function_to_proto(self.function),
            ..Default::default()
        };
        let execute = async || {
            let mut stream =
                self.client.download(RpcMethod::Execute, request.encode_to_vec().into()).await?;
            let mut response = None;
            while let Some(message) = stream.next().await? {
                response = ExecutionUpdate::decode(Operation::decode(message)?)?.response;
            }
            response.context("Execute ended without a response")
        };
        self.timed(RpcMethod::Execute, execute).await
    }

    async fn unary<T: Message + Default>(
        &self,
        method: RpcMethod,
        request: impl Message,
    ) -> Result<T> {
        let request = Bytes::from(request.encode_to_vec());
        let response =
            self.timed(method, async || self.client.unary(method, request.clone()).await);
        Ok(T::decode(response.await?)?)
    }

    /// The time of a call includes its retries.
    async fn timed<T>(&self, method: RpcMethod, call: impl AsyncFn() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        let time_max = if method == RpcMethod::Execute { Duration::MAX } else { CALL_TIME_MAX };
        let mut retries = 0;
        let outcome = loop {
            let Ok(outcome) = tokio::time::timeout(time_max, call()).await else {
                bail!("{method:?} got no response in {} s", time_max.as_secs());
            };
            let code = outcome.as_ref().err().and_then(code_of);
            if retries == RETRIES_MAX
                || !matches!(code, Some(Code::Unavailable | Code::ResourceExhausted))
            {
                break outcome;
            }
            tokio::time::sleep(FIRST_PAUSE * (1 << retries)).await;
            retries += 1;
        };
        let mut traffic = self.traffic.borrow_mut();
        traffic.retries += u64::from(retries);
        let new = || Histogram::new(3).expect("3 digits are supported");
        *traffic.latencies.entry(method).or_insert_with(new) +=
            started.elapsed().as_micros() as u64;
        outcome
    }

    fn resource_name(&self, upload: &str, digest: Digest) -> String {
        let slash = if self.instance.is_empty() { "" } else { "/" };
        let function = if self.function == DigestFunction::Blake3 { "blake3/" } else { "" };
        let (instance, hash, size) = (self.instance, digest.hex(), digest.size());
        format!("{instance}{slash}{upload}blobs/{function}{hash}/{size}")
    }
}
