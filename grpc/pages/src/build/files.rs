//! The files that build events name: as downloads, and as the outputs of failures and tests.

use crate::{
    StatusPages,
    build::OpenBuild,
    download::download_blob,
    page::{Page, PageRequest, PageResult},
};
use builds::{
    report::FILE_BYTES_MAX,
    test_cases::{TestCases, parse_test_cases},
};
use futures_util::{StreamExt, stream};
use net::auth::Permission;
use proto::node::{InvocationFailure, InvocationFile, TestAttempt};
use protocol::reapi::file_digest;
use reports::message_json::message_json;
use serde_json::{Value, json};
use tonic::Status;

/// Other downloads are outputs, which must stay as they were built.
const LOG_NAMES: [&str; 4] = ["test.log", "test.xml", "stdout", "stderr"];

/// `/build/ID/file/HASH/SIZE?cas_instance=NAME&name=FILE`
pub(crate) async fn download(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (digest, build) = (request.digest()?, OpenBuild::open_summary(pages, request).await?);
    let instance = request.parameter("cas_instance");
    let is_log = LOG_NAMES.contains(&&*request.parameter("name"));
    let permits = build.reserve(digest.size()).await;
    let has_values =
        !build.secrets_of_actions().await.is_empty() || build.withholds_passed_tests().await;
    let mut masked = build.read_kept(digest.hex()).await.ok();
    if masked.is_none() && is_log && (has_values || !build.secrets().await?.is_empty()) {
        request.caller.check_permission(Permission::Read, &instance)?;
        if digest.size() > FILE_BYTES_MAX {
            let message = "The log is withheld: secrets can't be masked in more than 32 MiB.";
            return Err(Status::permission_denied(message).into());
        }
        let unread = || Status::not_found("The log is no longer stored, or can't be read now.");
        masked = Some(build.read_from_cas(digest, &instance).await.ok_or_else(unread)?);
    }
    drop(permits);
    let Some(data) = masked else { return download_blob(pages, request, digest, &instance).await };
    let size = data.len() as u64;
    request.caller.charge_bytes(size)?;
    let content = stream::once(async { Ok(data) }).boxed();
    Ok(Page::Download { name: request.parameter("name"), size: Some(size), content })
}

/// A file whose `text` is null if it can't be read.
fn log_view(file: Option<&InvocationFile>) -> Value {
    let Some(file) = file else { return Value::Null };
    let mut view = message_json(file);
    if file.is_unreadable {
        view["text"] = Value::Null;
    }
    view
}

pub(super) fn failure_view(failure: &InvocationFailure) -> Value {
    let mut view = message_json(failure);
    view["stderr"] = log_view(failure.stderr.as_ref());
    view["stdout"] = log_view(failure.stdout.as_ref());
    view
}

impl OpenBuild<'_> {
    /// An attempt with the end of its log and with its test cases.
    pub(super) async fn attempt_view(&self, attempt: &TestAttempt, log_bytes_max: usize) -> Value {
        let (mut view, mut log) = (message_json(attempt), attempt.log.clone());
        if let Some(log) = &mut log {
            self.add_text(log, log_bytes_max).await;
        }
        view["log"] = log_view(log.as_ref());
        let Some(file) = &attempt.xml else { return view };
        if let Some(cases) = self.parse_file(file, parse_test_cases).await {
            view["cases"] = json!(cases);
        } else if file_digest(file).is_some_and(|digest| digest.size() > FILE_BYTES_MAX) {
            view["cases"] = json!(TestCases::unread("it is larger than 32 MiB"));
        }
        view
    }
}
