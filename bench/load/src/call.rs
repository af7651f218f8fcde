//! One request and the check of its reply. The time of the request is measured, the time of the
//! check is not.

use std::{
    process::{Command, ExitStatus},
    rc::Rc,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use proto::{bytestream, longrunning, reapi};

use crate::{
    grpc_client::{GrpcClient, RpcMethod, UploadFrame, is_not_found},
    operations::PreparedRequest,
    payload::{digest_of, digest_of_pieces},
};

/// A request.
pub enum RpcCall {
    /// One message and one reply.
    Unary(RpcMethod, Bytes),
    /// ByteStream.Read.
    Read(Bytes),
    /// ByteStream.Write.
    Write(Vec<UploadFrame>),
    /// Execution.Execute, until its operation is done.
    Execute(Bytes),
    /// GetActionResult, which has to end with NOT_FOUND.
    Miss(Bytes),
    /// The requests of one action, in steps. Those of a step are sent concurrently.
    Action(Vec<Vec<Rc<PreparedRequest>>>),
    /// No call: the program is started on this machine.
    LocalProgram(&'static str),
}

/// A reply.
pub enum RpcReply {
    /// The only or the last message.
    Message(Bytes),
    /// The reply of ByteStream.Read: its length, and its bytes if they are to be checked.
    Stream { len: u64, pieces: Vec<Bytes> },
    /// All replies were checked already, and had this many bytes of payload.
    Checked(u64),
    /// The exit status of the program.
    ProgramExit(ExitStatus),
}

impl RpcCall {
    /// Sends the request and waits for the whole reply. With `keep` the bytes of a stream are kept
    /// for the check.
    pub async fn run(&self, client: &GrpcClient, keep: bool) -> Result<RpcReply> {
        match self {
            Self::Unary(method, message) => {
                Ok(RpcReply::Message(client.unary(*method, message.clone()).await?))
            }
            Self::Write(frames) => {
                Ok(RpcReply::Message(client.upload(RpcMethod::Write, frames.clone()).await?))
            }
            Self::Read(message) => read_stream(client, message.clone(), keep).await,
            Self::Execute(message) => {
                Ok(RpcReply::Message(execute(client, message.clone()).await?))
            }
            Self::Miss(message) => {
                match client.unary(RpcMethod::GetActionResult, message.clone()).await {
                    Err(error) if is_not_found(&error) => Ok(RpcReply::Checked(0)),
                    Err(error) => Err(error),
                    Ok(_) => bail!("GetActionResult returned a result for an unknown action"),
                }
            }
            Self::Action(steps) => Box::pin(run_steps(&client.for_action(), steps, keep)).await,
            Self::LocalProgram(program) => {
                Ok(RpcReply::ProgramExit(Command::new(program).status()?))
            }
        }
    }
}

async fn run_steps(
    client: &GrpcClient,
    steps: &[Vec<Rc<PreparedRequest>>],
    deep: bool,
) -> Result<RpcReply> {
    let mut bytes = 0;
    for step in steps {
        let run = async |request: &Rc<PreparedRequest>| {
            request.check(request.call.run(client, deep).await?, deep)
        };
        bytes += try_join_all(step.iter().map(run)).await?.into_iter().sum::<u64>();
    }
    Ok(RpcReply::Checked(bytes))
}

async fn read_stream(client: &GrpcClient, message: Bytes, keep: bool) -> Result<RpcReply> {
    let mut stream = client.download(RpcMethod::Read, message).await?;
    let (mut len, mut pieces) = (0, Vec::new());
    // Ends with the server's stream; the deadline of the row stops a server that never ends it.
    while let Some(message) = stream.next().await? {
        let piece = bytestream::ReadResponse::decode(message).context("a ReadResponse")?.data;
        len += piece.len() as u64;
        if keep {
            pieces.push(piece);
        }
    }
    Ok(RpcReply::Stream { len, pieces })
}

/// Calls Execution.Execute and returns the last operation.
pub async fn execute(client: &GrpcClient, message: Bytes) -> Result<Bytes> {
    let mut stream = client.download(RpcMethod::Execute, message).await?;
    let mut last = None;
    while let Some(message) = stream.next().await? {
        last = Some(message);
    }
    last.context("Execute ended without any operation")
}

/// The expected reply.
#[derive(Debug, Clone)]
pub enum ExpectedReply {
    /// Capabilities of a cache.
    Capabilities,
    /// This many missing digests, in a message of this length. All digests are equally long, so the
    /// length tells their number without decoding every reply.
    Missing { count: usize, encoded_len: usize },
    /// This many blobs, all stored.
    Stored { count: usize },
    /// This many blobs of this length, with the right content.
    Blobs { count: usize, len: usize },
    /// The content of this blob, as a stream.
    Stream(reapi::Digest),
    /// The content of this blob, as a stream of zstd.
    CompressedStream(reapi::Digest),
    /// A finished upload of this length.
    Committed(i64),
    /// An action result with this many output files.
    Outputs(usize),
    /// The program was executed, not answered from the cache, and exited with 0.
    ExecutedRemotely,
    /// The program was started on this machine and exited with 0.
    ExecutedLocally,
    /// The call checks its replies itself.
    Checked,
}

impl ExpectedReply {
    /// Whether all right replies are equally long.
    pub(crate) const fn has_fixed_length(&self) -> bool {
        match self {
            Self::Capabilities
            | Self::Missing { .. }
            | Self::Stored { .. }
            | Self::Blobs { .. }
            | Self::Outputs(_) => true,
            Self::Committed(_)
            | Self::ExecutedRemotely
            | Self::Stream(_)
            | Self::CompressedStream(_)
            | Self::ExecutedLocally
            | Self::Checked => false,
        }
    }

    /// Checks a reply and returns the payload bytes that were read; 0 for other requests. With
    /// `deep` it also hashes and decodes everything, which is too expensive for each reply.
    pub fn check(&self, reply: RpcReply, deep: bool) -> Result<u64> {
        let message = match (self, reply) {
            (Self::Stream(digest), RpcReply::Stream { len, pieces }) => {
                return check_stream(digest, len, &pieces, deep);
            }
            (Self::CompressedStream(digest), RpcReply::Stream { len, pieces }) => {
                if deep {
                    let content = Bytes::from(zstd::decode_all(&pieces.concat()[..])?);
                    check_stream(digest, content.len() as u64, &[content], true)?;
                }
                return Ok(len);
            }
            (Self::Checked, RpcReply::Checked(bytes)) => return Ok(bytes),
            (Self::ExecutedLocally, RpcReply::ProgramExit(status)) => {
                ensure!(status.success(), "the command exited with status {status}");
                return Ok(0);
            }
            (
                Self::Stream(_) | Self::CompressedStream(_) | Self::ExecutedLocally | Self::Checked,
                RpcReply::Message(_),
            )
            | (_, RpcReply::Stream { .. } | RpcReply::ProgramExit(_) | RpcReply::Checked(_)) => {
                bail!("unexpected response type")
            }
            (_, RpcReply::Message(message)) => message,
        };
        match self {
            Self::Capabilities => check_capabilities(message)?,
            Self::Missing { count, encoded_len } => {
                check_missing(message, *count, *encoded_len, deep)?;
            }
            Self::Stored { count } => check_stored(message, *count)?,
            Self::Blobs { count, len } => return check_blobs(message, *count, *len, deep),
            Self::Committed(size) => {
                let reply = bytestream::WriteResponse::decode(message)?;
                let got = reply.committed_size;
                ensure!(got == *size, "Write committed {got} of {size} bytes");
            }
            Self::Outputs(count) => {
                let got = reapi::ActionResult::decode(message)?.output_files.len();
                ensure!(got == *count, "GetActionResult returned {got} of {count} output files");
            }
            Self::ExecutedRemotely => check_execution(message)?,
            Self::Stream(_) | Self::CompressedStream(_) | Self::ExecutedLocally | Self::Checked => {
            }
        }
        Ok(0)
    }
}

fn check_stream(digest: &reapi::Digest, len: u64, pieces: &[Bytes], deep: bool) -> Result<u64> {
    let size = digest.size_bytes;
    ensure!(i64::try_from(len) == Ok(size), "Read returned {len} of {size} bytes");
    if deep {
        ensure!(
            digest_of_pieces(pieces) == *digest,
            "Read returned bytes that do not match {digest:?}"
        );
    }
    Ok(len)
}

fn check_capabilities(message: Bytes) -> Result<()> {
    let reply = reapi::ServerCapabilities::decode(message)?;
    ensure!(reply.cache_capabilities.is_some(), "GetCapabilities returned no cache capabilities");
    Ok(())
}

fn check_missing(message: Bytes, count: usize, encoded_len: usize, deep: bool) -> Result<()> {
    let len = message.len();
    if deep || len != encoded_len {
        let got = reapi::FindMissingBlobsResponse::decode(message)?.missing_blob_digests.len();
        ensure!(got == count, "FindMissingBlobs reported {got} missing blobs, expected {count}");
    }
    Ok(())
}

fn check_stored(message: Bytes, count: usize) -> Result<()> {
    let reply = reapi::BatchUpdateBlobsResponse::decode(message)?;
    let got = reply.responses.len();
    ensure!(got == count, "BatchUpdateBlobs responded for {got} of {count} blobs");
    for response in reply.responses {
        let status = response.status.unwrap_or_default();
        let (code, text) = (status.code, status.message);
        ensure!(code == 0, "BatchUpdateBlobs refused a blob with code {code}: {text}");
    }
    Ok(())
}

fn check_blobs(message: Bytes, count: usize, len: usize, deep: bool) -> Result<u64> {
    let reply = reapi::BatchReadBlobsResponse::decode(message)?;
    let got = reply.responses.len();
    ensure!(got == count, "BatchReadBlobs responded for {got} of {count} blobs");
    for response in reply.responses {
        let status = response.status.unwrap_or_default();
        let (code, text) = (status.code, status.message);
        ensure!(code == 0, "BatchReadBlobs refused a blob with code {code}: {text}");
        let got = response.data.len();
        ensure!(got == len, "BatchReadBlobs returned {got} of {len} bytes");
        if deep {
            let digest = digest_of(&response.data);
            ensure!(Some(digest) == response.digest, "BatchReadBlobs returned wrong bytes");
        }
    }
    Ok((count * len) as u64)
}

fn check_execution(message: Bytes) -> Result<()> {
    let operation = longrunning::Operation::decode(message)?;
    ensure!(operation.done, "Execute ended before its operation was done");
    let response = match operation.result {
        Some(longrunning::operation::Result::Response(any)) => any,
        Some(longrunning::operation::Result::Error(status)) => {
            bail!("the operation failed with code {}: {}", status.code, status.message)
        }
        None => bail!("the finished operation has no response"),
    };
    let response = reapi::ExecuteResponse::decode(response.value.as_slice())?;
    let status = response.status.unwrap_or_default();
    ensure!(status.code == 0, "Execute ended with code {}: {}", status.code, status.message);
    ensure!(
        !response.cached_result,
        "Execute returned a cached result instead of running the action"
    );
    let result = response.result.context("Execute returned no action result")?;
    let stderr = String::from_utf8_lossy(&result.stderr_raw).into_owned();
    ensure!(result.exit_code == 0, ActionFailure { exit_code: result.exit_code, stderr });
    Ok(())
}

/// An action ran, and its exit code was not 0.
#[derive(Debug)]
pub struct ActionFailure {
    /// The exit code.
    pub exit_code: i32,
    stderr: String,
}

impl std::fmt::Display for ActionFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the command exited with status {}: {}", self.exit_code, self.stderr)
    }
}

impl std::error::Error for ActionFailure {}

#[cfg(test)]
pub(crate) mod tests;
