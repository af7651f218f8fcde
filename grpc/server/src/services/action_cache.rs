//! ActionCache: stores the results of actions, and finds them for `fast_path` and other services.
//! Clients only get results whose blobs are all available.

use crate::{
    metrics::LookupKind,
    services::{ServiceContext, legacy_symlinks::with_legacy_symlinks},
};
use action::prepare::find_working_directory;
use backends::execution_status::message_status;
use base::{
    digest::{Digest, DigestFunction, digest_from_proto},
    reapi::{paths::resolve_output_path, requester::Requester},
    tier::results::{InlineOutputs, RESULT_AGE_HEADER},
};
use builds::{
    calls::{ActionEnd, BuildCall},
    recall::deletion::delete_action,
};
use bytes::Bytes;
use cache::{
    Cas,
    action_cache::{ACTION_SIZE_UNKNOWN, CompleteResult, deletion_request},
};
use net::auth::{AuditEntry, Caller, Permission, RequestHead};
use prost::Message;
use proto::{
    node::{ResultWriter, result_writer::Kind},
    reapi::{ActionResult, UpdateActionResultRequest, action_cache_server::ActionCache},
};
use protocol::{
    error_status::{blob_status, shorten_message, stopping_status, too_large_status},
    reapi::{SentDigest, parse_digest, parse_digest_function},
};
use std::{
    collections::{BTreeSet, HashSet},
    fmt::Display,
    sync::Arc,
};
use tonic::{Request, Response, Status};

/// Largest response, in bytes, that inlined outputs may make. Clients take 4 MiB by default.
pub(crate) const INLINE_TOTAL_BYTES_MAX: u64 = 3 << 20;

#[derive(Clone)]
pub(crate) struct ActionCacheService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl ActionCache for ActionCacheService {
    async fn update_action_result(
        &self,
        request: Request<UpdateActionResultRequest>,
    ) -> Result<Response<ActionResult>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        if is_from_worker(head.caller()?, &request) {
            return Ok(Response::new(request.action_result.unwrap_or_default()));
        }
        let instance = shorten_message(request.instance_name.clone());
        let action = request.action_digest.as_ref();
        let action =
            action.map(|digest| shorten_message(format!("{}/{}", digest.hash, digest.size_bytes)));
        let function = parse_digest_function(request.digest_function).unwrap_or_default();
        let digest = digest_from_proto(function, request.action_digest.as_ref());
        let result_or_error = self.update_result(head, request).await;
        if let (Some(build), Some(digest)) = (head.extension::<Arc<BuildCall>>(), digest) {
            build.end_action(match &result_or_error {
                Ok(result) => {
                    ActionEnd { is_stored: true, ..ActionEnd::with_result(digest, result) }
                }
                Err(status) => ActionEnd::refused(digest, status.message().to_owned()),
            });
        }
        let outcome = match &result_or_error {
            Ok(_) => "ok".to_owned(),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        };
        let entry = AuditEntry {
            method: "UpdateActionResult",
            instance: Some(&instance),
            digest: action.as_deref(),
            outcome: &outcome,
        };
        self.context.record_audit(head, entry);
        result_or_error.map(Response::new)
    }
}

impl ActionCacheService {
    /// The digest under which a result is stored.
    ///
    /// # Errors
    /// INVALID_ARGUMENT where the action is stored and has another size.
    async fn action_to_update(
        blobs: &Cas,
        sent: Option<SentDigest<'_>>,
        result: &ActionResult,
        function: DigestFunction,
    ) -> Result<Digest, Status> {
        // bazel-remote, where it passes a result on, has only the size of the result.
        let result_bytes = i64::try_from(result.encoded_len()).unwrap_or(i64::MAX);
        let declared = match sent.filter(|action| action.size_bytes == result_bytes) {
            Some(action) => parse_action_hash(action.hash, function)?,
            None => parse_digest(sent, function)?,
        };
        match blobs.find_size(declared).await.map_err(blob_status)? {
            Some(stored) if declared.size() == ACTION_SIZE_UNKNOWN => Ok(stored),
            Some(stored) if declared != stored => Err(Status::invalid_argument(format!(
                "action {declared} has the wrong size: it is stored as {stored}"
            ))),
            _ => Ok(declared),
        }
    }

    async fn update_result(
        &self,
        head: RequestHead<'_>,
        request: UpdateActionResultRequest,
    ) -> Result<ActionResult, Status> {
        let blobs = self.context.cas_for(head, &request.instance_name, Permission::WriteAc)?;
        let function = parse_digest_function(request.digest_function)?;
        let result = request
            .action_result
            .ok_or_else(|| Status::invalid_argument("action_result is missing"))?;
        let action = request.action_digest.as_ref().map(SentDigest::from);
        let action = Self::action_to_update(&blobs, action, &result, function).await?;
        store_uploaded_result(&self.context, &blobs, action, &result).await?;
        Ok(result)
    }
}

/// A remote worker uploads its result before it reports it, and fails the action if that is
/// refused. The node discards the upload, and stores the report once it has checked it.
fn is_from_worker(caller: &Caller, request: &UpdateActionResultRequest) -> bool {
    match caller.has_permission(Permission::WriteAc, &request.instance_name) {
        true => request
            .action_result
            .as_ref()
            .is_some_and(action::worker_action::is_unchecked_worker_result),
        false => caller.is_worker(),
    }
}

/// The provenance of the records that a request uploads.
pub(super) fn uploader(
    context: &ServiceContext,
    caller: &Caller,
    head: RequestHead<'_>,
) -> ResultWriter {
    let requester = head.request_metadata().map(|bytes| Requester::decode(&bytes));
    let Requester { target, mnemonic, invocation, .. } = requester.unwrap_or_default();
    ResultWriter {
        kind: Kind::Uploaded.into(),
        caller: caller.to_string(),
        build: invocation,
        node: context.node_id.to_string(),
        target,
        mnemonic,
        delay_micros: result_age(head).unwrap_or(0),
        ..ResultWriter::default()
    }
}

/// For a write from an edge: the microseconds since its client made it.
fn result_age(head: RequestHead<'_>) -> Option<u64> {
    head.header(RESULT_AGE_HEADER)?.to_str().ok()?.parse().ok()
}

/// An action of which the client knows the hash alone.
pub(crate) fn parse_action_hash(hash: &str, function: DigestFunction) -> Result<Digest, Status> {
    let size_bytes = i64::try_from(ACTION_SIZE_UNKNOWN).unwrap_or(i64::MAX);
    SentDigest { hash, size_bytes }.parse(function)
}

/// The result of an action from this node or its upstream, if every blob that it names is
/// available.
pub(crate) async fn get_complete_result(
    context: &ServiceContext,
    blobs: &Cas,
    action: Digest,
) -> Result<Option<ActionResult>, Status> {
    let found = find_complete_result(context, blobs, action, &InlineOutputs::default()).await?;
    Ok(found.and_then(CompleteResult::into_message))
}

/// Whether a result from the upstream is safe to serve.
pub fn is_valid_result(result: &ActionResult, function: DigestFunction) -> bool {
    check_result(result, function, "").is_ok()
}

/// As [`get_complete_result`], but a result that was checked recently is not decoded.
pub(crate) async fn find_complete_result(
    context: &ServiceContext,
    blobs: &Cas,
    action: Digest,
    inline: &InlineOutputs,
) -> Result<Option<CompleteResult>, Status> {
    let found = blobs
        .action_cache()
        .get_for_client(action, is_valid_result, inline)
        .await
        .map_err(blob_status)?;
    let found = found.and_then(with_legacy_symlinks);
    let hits = usize::from(found.is_some());
    context.lookups.add(LookupKind::Result, blobs.instance(), hits, 1 - hits);
    Ok(found)
}

/// Stores a client's result, whether it came by gRPC or HTTP.
pub(crate) async fn store_uploaded_result(
    context: &ServiceContext,
    blobs: &Cas,
    action: Digest,
    result: &ActionResult,
) -> Result<(), Status> {
    if result.output_files.len() == 1 && *result == deletion_request() {
        return Box::pin(delete_for_edge(context, blobs.instance().to_owned(), action)).await;
    }
    // An edge's queued write must not undo a deletion that came after it.
    if blobs.action_cache().was_deleted_since_write(action) {
        return Ok(());
    }
    check_uploaded_result(context, blobs, action, result).await?;
    if context.executions.iter().any(|all| all.limits().reuses_results) {
        action::uploaded_result::supersede_by_upload(blobs, action).await.map_err(blob_status)?;
    }
    blobs.action_cache().put(action, result).await.map_err(blob_status)
}

/// Deletes a result for an edge node, which may overwrite it anyway.
async fn delete_for_edge(
    context: &ServiceContext,
    instance: String,
    action: Digest,
) -> Result<(), Status> {
    let builds = context.builds.clone();
    let delete = async move { delete_action(&builds, &instance, action).await };
    let deletion = context.control_runtime.spawn(delete).await;
    match deletion.map_err(|_| stopping_status())??.failures.join("; ") {
        failures if failures.is_empty() => Ok(()),
        failures => Err(Status::failed_precondition(shorten_message(failures))),
    }
}

/// Refuses results that could never be returned, and results that would harm the client that reads
/// them.
async fn check_uploaded_result(
    context: &ServiceContext,
    blobs: &Cas,
    action: Digest,
    result: &ActionResult,
) -> Result<(), Status> {
    let files = result.output_files.iter().map(|file| &file.path);
    let directories = result.output_directories.iter().map(|directory| &directory.path);
    let directory = match files.chain(directories).any(|path| path.starts_with("../")) {
        true => find_working_directory(blobs, action).await,
        false => String::new(),
    };
    check_result(result, action.function(), &directory)?;
    let never_a_hit = |why: &dyn Display| {
        Status::invalid_argument(format!("the result could never be a cache hit: {why}"))
    };
    let function = action.function();
    let unusable = blobs.action_cache().find_unusable_trees(function, result).await;
    if let Some(unusable) = unusable.map_err(blob_status)? {
        return Err(never_a_hit(&unusable));
    }
    // A blob above the limit may still be upstream, or stored since the limit was higher.
    let size_max = context.blob_bytes_max();
    let files = result.output_files.iter().map(|file| &file.digest);
    let digests = files.chain([&result.stdout_digest, &result.stderr_digest]).flatten();
    let large = digests.filter(|digest| digest.size_bytes.cast_unsigned() > size_max);
    let large: Vec<_> = large.filter_map(|one| digest_from_proto(function, Some(one))).collect();
    if !large.is_empty()
        && let Some(missing) = blobs.find_missing(large).await.map_err(blob_status)?.first()
    {
        return Err(never_a_hit(&too_large_status(missing.size(), size_max).message()));
    }
    Ok(())
}

/// The same for an action with this digest function and working directory.
fn check_result(
    result: &ActionResult,
    function: DigestFunction,
    working_directory: &str,
) -> Result<(), Status> {
    check_output_paths(result, working_directory)?;
    for file in &result.output_files {
        parse_digest(file.digest.as_ref(), function)?;
    }
    for directory in &result.output_directories {
        let root = directory.root_directory_digest.as_ref();
        if directory.tree_digest.is_some() || root.is_none() {
            parse_digest(directory.tree_digest.as_ref(), function)?;
        }
        if root.is_some() {
            parse_digest(root, function)?;
        }
    }
    for requested in [&result.stdout_digest, &result.stderr_digest].into_iter().flatten() {
        parse_digest(Some(requested), function)?;
    }
    Ok(())
}

/// A client writes outputs to these paths. They have to stay inside its directory, and none may
/// occur twice.
fn check_output_paths(result: &ActionResult, working_directory: &str) -> Result<(), Status> {
    #[expect(deprecated, reason = "what clients of API 2.0 send")]
    let old_symlinks = [&result.output_file_symlinks, &result.output_directory_symlinks];
    let (mut seen, mut has_duplicate) = (BTreeSet::new(), false);
    let mut check = |path: &str, may_be_empty: bool| -> Result<bool, Status> {
        resolve_output_path(working_directory, path).map_err(message_status)?;
        if path.is_empty() && !may_be_empty {
            return Err(Status::invalid_argument("an output has no path"));
        }
        Ok(!seen.insert(path.to_owned()))
    };
    for file in &result.output_files {
        has_duplicate |= check(&file.path, false)?;
    }
    for directory in &result.output_directories {
        has_duplicate |= check(&directory.path, true)?;
    }
    for symlink in &result.output_symlinks {
        has_duplicate |= check(&symlink.path, false)?;
    }
    for symlink in old_symlinks.into_iter().flatten() {
        // Clients of API 2.0 send a symlink in the old and in the new field.
        check(&symlink.path, false)?;
    }
    if has_duplicate {
        return Err(Status::invalid_argument("the action result lists an output path twice"));
    }
    Ok(())
}

/// Puts requested outputs into the result, as long as they fit. `function` is that of its action.
pub(crate) async fn inline_outputs(
    blobs: &Cas,
    function: DigestFunction,
    result: &mut ActionResult,
    inline: &InlineOutputs,
) {
    let mut room = INLINE_TOTAL_BYTES_MAX.saturating_sub(result.encoded_len() as u64);
    let parse = |digest: &Option<_>| digest_from_proto(function, digest.as_ref());
    if inline.stdout && result.stdout_raw.is_empty() {
        result.stdout_raw = read_if_fits(blobs, parse(&result.stdout_digest), &mut room).await;
    }
    if inline.stderr && result.stderr_raw.is_empty() {
        result.stderr_raw = read_if_fits(blobs, parse(&result.stderr_digest), &mut room).await;
    }
    let requested: HashSet<&str> = inline.files.iter().map(String::as_str).collect();
    for file in &mut result.output_files {
        if requested.contains(file.path.as_str()) {
            file.contents = read_if_fits(blobs, parse(&file.digest), &mut room).await;
        }
    }
}

/// The content of a blob. Empty where it does not fit or can't be read: the client then reads it
/// itself.
async fn read_if_fits(blobs: &Cas, digest: Option<Digest>, room: &mut u64) -> Bytes {
    let Some(digest) = digest.filter(|digest| digest.size() <= *room) else {
        return Bytes::new();
    };
    let bytes = blobs.read(digest, *room).await.unwrap_or_default();
    *room -= bytes.len() as u64;
    bytes
}
