//! Checks a running node as its clients see it: whether it can be reached, what this caller may do,
//! and whether data comes back unchanged; then its cluster. A few blobs and one result stay there
//! until they are evicted.

use crate::{
    doctor::{cluster, connection, findings::Findings},
    login::{bazel_check::find_bazel_problems, scope},
    node_client::{
        CONNECT_TIMEOUT, ClientTlsArguments, NodeArguments, NodeClient,
        capabilities::Capabilities,
        credentials::with_scheme,
        identity::{Identity, pages_url},
        saved_login::SavedLogin,
        status_text,
    },
    probe::run_probe,
};
use anyhow::{Context, ensure};
use base::{
    digest::Digest,
    text::{hide_user, shell_word},
    tier::Tier,
};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::reapi::{
    ActionResult, BatchUpdateBlobsRequest, Digest as WireDigest, FindMissingBlobsRequest,
    GetActionResultRequest, OutputFile, UpdateActionResultRequest,
    action_cache_client::ActionCacheClient, batch_update_blobs_request,
    content_addressable_storage_client::ContentAddressableStorageClient,
};
use protocol::reapi::digest_to_proto;
use reports::bazel_flags::BazelFlags;
use std::{
    path::{self, PathBuf},
    pin::pin,
    time::{Duration, Instant},
};
use tokio::time::timeout;
use tonic::{Code, Status};
use uuid::Uuid;

/// A blob that is too large for a batch and needs a stream, in bytes.
const LARGE_BYTES: usize = 5 << 20;
/// The topic of the first check: whether the node answers this caller at all.
const REACH_TOPIC: &str = "reach";
/// Time limit of a check that makes a few small calls.
const CALLS_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for the large blob, which is enough at 1.5 Mbit/s.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit of the test action, which waits in the queue like any other.
const ACTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes all calls that a build makes.
pub(crate) async fn check(findings: &mut Findings, arguments: &NodeArguments) {
    let node = match NodeClient::open(arguments) {
        Ok(node) => node,
        Err(error) => {
            let remedy =
                "correct the login, or the address (HOST:PORT or grpcs://HOST:PORT) and its files";
            return findings.error("address", format!("{error:#}"), remedy);
        }
    };
    let started_at = Instant::now();
    let capabilities = match get_capabilities(&node).await {
        Ok(capabilities) => capabilities,
        Err(status) => {
            let remedy = connection::find_remedy(arguments, &status).await;
            return match remedy {
                Some(remedy) => findings.error(REACH_TOPIC, status_text(&status), &remedy),
                None => report_refusal(findings, REACH_TOPIC, &status),
            };
        }
    };
    let duration = started_at.elapsed();
    findings
        .ok(REACH_TOPIC, format!("{} responds; the first call took {duration:.1?}", node.address));
    let Ok(may_write) = timeout(CALLS_TIMEOUT, check_small_blob(findings, &node)).await else {
        // The other calls of a build would wait as well.
        report_timeout(findings, "write", CALLS_TIMEOUT);
        return cluster::check(findings, &node).await;
    };
    if may_write && timeout(STREAM_TIMEOUT, check_large_blob(findings, &node)).await.is_err() {
        report_timeout(findings, "stream", STREAM_TIMEOUT);
    }
    let capabilities = capabilities.await_final(&node.connection, &node.instance).await;
    if timeout(CALLS_TIMEOUT, check_action_cache(findings, &node, capabilities)).await.is_err() {
        report_timeout(findings, "results", CALLS_TIMEOUT);
    }
    let executes = capabilities.may_execute;
    match executes {
        true if may_write => check_execution(findings, &node).await,
        true => findings.ok("actions", "offered, but not tested, because uploads are refused"),
        false => {
            let text = "not offered: the node is only a cache, or this caller may not execute";
            findings.ok("actions", text);
        }
    }
    cluster::check(findings, &node).await;
    match SavedLogin::for_node(&arguments.node) {
        Ok(Some(login)) if arguments.tls.token_file.is_none() => {
            findings.ok("bazel", format!("it uses your login {}", scope::describe(&login)));
            for (problem, remedy) in find_bazel_problems(&login, &node).await {
                findings.warning("bazel", problem, &remedy);
            }
        }
        _ => {
            let identity = timeout(CALLS_TIMEOUT, Identity::fetch(&node.connection)).await;
            let identity = identity.ok().and_then(Result::ok);
            findings.ok("bazel", bazel_flags(arguments, executes && may_write, identity.as_ref()));
        }
    }
}

/// The flags that Bazel needs for this node.
fn bazel_flags(arguments: &NodeArguments, executes: bool, identity: Option<&Identity>) -> String {
    let url = with_scheme(&hide_user(&arguments.node));
    let ClientTlsArguments { ca, cert, key, token_file } = &arguments.tls;
    // Bazel resolves relative paths from the workspace root.
    let absolute = |file: &PathBuf| {
        shell_word(&path::absolute(file).unwrap_or_else(|_| file.clone()).to_string_lossy())
    };
    let flags = BazelFlags {
        executes,
        instance: Some(arguments.instance.clone()).filter(|name| !name.is_empty()),
        tls_files: [ca, cert, key].map(|file| file.as_ref().map(absolute)),
        token: token_file.as_ref().map(|file| format!("$(cat {})", absolute(file))),
        pages_url: Some(pages_url(&url)),
        url,
        has_persistent_workers: identity.is_some_and(|it| it.has_persistent_workers),
        ..BazelFlags::default()
    };
    let events = if identity.is_some_and(|it| it.has_pages) { flags.events() } else { Vec::new() };
    [flags.remote(), events, flags.speed()].concat().join(" ")
}

/// Reports a refused call with a remedy.
fn report_refusal(findings: &mut Findings, topic: &'static str, status: &Status) {
    let remedy = match status.code() {
        Code::Unauthenticated => {
            "authenticate: `ringforge login`, --token-file FILE, or --cert and --key"
        }
        Code::PermissionDenied => "grant it to this caller on the server (auth.grants)",
        Code::InvalidArgument => {
            "use an instance that the node serves: --instance NAME (server.instances)"
        }
        Code::Unavailable if status.message().contains("waits for the tokens") => {
            "follow the advice in the message, or wait if the nodes are starting"
        }
        Code::FailedPrecondition => "follow the advice in the message",
        Code::Unimplemented => {
            "use another host or port: the server speaks gRPC but does not implement this service"
        }
        Code::ResourceExhausted => {
            "free space on the node, or try again: its log says which limit was reached"
        }
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown => {
            "start the node and check its address (server.listen); with TLS use grpcs://, and \
             --ca for a private certificate authority; check firewalls"
        }
        _ => "see the node's log",
    };
    match status.code() {
        // Many callers have read access only, by intention.
        Code::PermissionDenied | Code::Unauthenticated if topic != REACH_TOPIC => {
            findings.warning(topic, status_text(status), remedy);
        }
        _ => findings.error(topic, status_text(status), remedy),
    }
}

fn report_timeout(findings: &mut Findings, topic: &'static str, limit: Duration) {
    let remedy = "see the node's log; check its disk, its peers, and any proxy in front of it";
    findings.error(topic, format!("the check did not finish within {limit:?}"), remedy);
}

async fn get_capabilities(node: &NodeClient) -> Result<Capabilities, Status> {
    let answer =
        timeout(CONNECT_TIMEOUT, Capabilities::fetch(&node.connection, &node.instance)).await;
    let timeout_error =
        |_| Status::deadline_exceeded(format!("no response within {CONNECT_TIMEOUT:?}"));
    answer.map_err(timeout_error)?
}

/// Checks an upload, and that only absent blobs are reported missing.
async fn check_small_blob(findings: &mut Findings, node: &NodeClient) -> bool {
    let [stored, absent] = [(); 2].map(|()| Bytes::from(format!("ringforge {}", Uuid::new_v4())));
    let [digest, absent] = [&stored, &absent].map(|bytes| digest_to_proto(&Digest::of(bytes)));
    let written = write_blob(node, digest.clone(), stored).await;
    match &written {
        Ok(()) => findings.ok("write", "a blob was stored"),
        Err(status) => report_refusal(findings, "write", status),
    }
    let present = written.is_ok().then_some(digest);
    let request = FindMissingBlobsRequest {
        instance_name: node.instance.clone(),
        blob_digests: present.into_iter().chain([absent.clone()]).collect(),
        ..FindMissingBlobsRequest::default()
    };
    let mut client = ContentAddressableStorageClient::new(node.connection.clone());
    match client.find_missing_blobs(request).await {
        Ok(answer) if answer.get_ref().missing_blob_digests == std::slice::from_ref(&absent) => {
            findings.ok("look-up", "missing blobs are reported correctly");
        }
        Ok(_) => {
            let text = "the wrong blobs are reported missing";
            findings.error("look-up", text, "check for a proxy that responds instead of the node");
        }
        Err(status) => report_refusal(findings, "look-up", &status),
    }
    written.is_ok()
}

async fn write_blob(node: &NodeClient, digest: WireDigest, data: Bytes) -> Result<(), Status> {
    let mut client = ContentAddressableStorageClient::new(node.connection.clone());
    let request = batch_update_blobs_request::Request {
        digest: Some(digest),
        data,
        ..batch_update_blobs_request::Request::default()
    };
    let request = BatchUpdateBlobsRequest {
        instance_name: node.instance.clone(),
        requests: vec![request],
        ..BatchUpdateBlobsRequest::default()
    };
    let answer = client.batch_update_blobs(request).await?.into_inner();
    let status = answer.responses.into_iter().next().and_then(|one| one.status);
    match status.filter(|status| status.code != 0) {
        Some(status) => Err(Status::new(Code::from(status.code), status.message)),
        None => Ok(()),
    }
}

/// Checks that a large blob comes back unchanged: proxies may limit bodies.
async fn check_large_blob(findings: &mut Findings, node: &NodeClient) {
    let line = format!("ringforge {}\n", Uuid::new_v4());
    let bytes = Bytes::from(line.repeat(LARGE_BYTES.div_ceil(line.len())));
    let (started_at, digest) = (Instant::now(), Digest::of(&bytes));
    let round_trip = async {
        let pieces = stream::iter([Ok(bytes.clone())]).boxed();
        node.blobs.write(digest, pieces).await.context("up")?;
        let pieces = node.blobs.read(digest, 0).await.context("down")?;
        let read = pieces.try_fold(0, async |sum, piece| Ok(sum + piece.len())).await;
        let read = read.context("down")?;
        ensure!(read == bytes.len(), "{read} of {} bytes were read back", bytes.len());
        anyhow::Ok(())
    };
    match round_trip.await {
        Ok(()) => {
            let text = format!("5 MiB uploaded and downloaded in {:.1?}", started_at.elapsed());
            findings.ok("stream", text);
        }
        Err(error) => {
            let remedy =
                "check for a proxy with a body size limit or timeout, and see the node's log";
            findings.error("stream", format!("5 MiB: {error:#}"), remedy);
        }
    }
}

/// Checks that action results are stored.
async fn check_action_cache(
    findings: &mut Findings,
    node: &NodeClient,
    capabilities: Capabilities,
) {
    if !capabilities.may_store_results {
        if capabilities.may_execute {
            let text = "this caller may not store action results, but the node stores those of \
                its remote actions; use Bazel's --noremote_upload_local_results";
            return findings.ok("results", text);
        }
        let remedy = "grant write_ac to callers that fill the cache (auth.grants); other callers \
            should use Bazel's --noremote_upload_local_results";
        return findings.warning("results", "this caller may not store action results", remedy);
    }
    let action = digest_to_proto(&Digest::of(Uuid::new_v4().as_bytes()));
    // Servers may add metadata to a result and move inline data to the CAS, so the result is
    // recognized by its output. Every server has the empty blob.
    let output = OutputFile {
        path: format!("ringforge-{}", Uuid::new_v4()),
        digest: Some(digest_to_proto(&Digest::of(b""))),
        ..OutputFile::default()
    };
    let result = ActionResult { output_files: vec![output.clone()], ..ActionResult::default() };
    let is_same = |file: &OutputFile| file.path == output.path && file.digest == output.digest;
    let mut client = ActionCacheClient::new(node.connection.clone());
    let stored = client.update_action_result(UpdateActionResultRequest {
        instance_name: node.instance.clone(),
        action_digest: Some(action.clone()),
        action_result: Some(result),
        ..UpdateActionResultRequest::default()
    });
    if let Err(status) = stored.await {
        return report_refusal(findings, "results", &status);
    }
    let read_back = client.get_action_result(GetActionResultRequest {
        instance_name: node.instance.clone(),
        action_digest: Some(action),
        ..GetActionResultRequest::default()
    });
    match read_back.await {
        Ok(read) if matches!(&read.get_ref().output_files[..], [file] if is_same(file)) => {
            findings.ok("results", "an action result was stored and read back");
        }
        Ok(_) => findings.error(
            "results",
            "a different action result was read back",
            "check for a proxy",
        ),
        Err(status) => report_refusal(findings, "results", &status),
    }
}

async fn check_execution(findings: &mut Findings, node: &NodeClient) {
    /// The exit code of an action whose program does not exist.
    const NOT_FOUND: i32 = 127;
    // The call stays open after the timeout, so that the queue can say why the action waits.
    let mut action = pin!(run_probe(node, &[]));
    let started_at = Instant::now();
    let Ok(outcome) = timeout(ACTION_TIMEOUT, &mut action).await else {
        let reason = cluster::waiting_reason(node).await;
        let reason = reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        let text = format!("a test action did not finish within {ACTION_TIMEOUT:?}{reason}");
        let remedy = "start or resume an executor of the default pool, or wait if all are busy; \
                      `ringforge cluster` shows the pools and why actions wait";
        return findings.warning("actions", text, remedy);
    };
    match outcome {
        Ok(0) => findings.ok("actions", format!("/bin/true ran in {:.1?}", started_at.elapsed())),
        Ok(NOT_FOUND) => {
            let text = "an action started, but found no /bin/true without a container image";
            let remedy = "set the platform property container-image in clients, or give the node \
                          a sandbox.toolchain";
            findings.warning("actions", text, remedy);
        }
        failed => {
            let exited = |code| format!("the command exited with status {code}");
            let text = failed.map_or_else(|status| status_text(&status), exited);
            let remedy = "run ringforge doctor on the node's machine to check its sandbox";
            findings.error("actions", text, remedy);
        }
    }
}
