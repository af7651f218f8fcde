//! The files that build events name. Logs of failures and the profile are kept with their build;
//! their secrets were masked when they arrived. All others are in the CAS, if the client uploaded
//! them, and logs among them are masked as they are read.

use crate::{
    StatusPages,
    build::{
        OpenBuild,
        console::line_start,
        test_cases::{TestCases, parse_test_cases},
    },
    download::download_blob,
    page::{Page, PageRequest, PageResult},
};
use base::digest::Digest;
use bytes::Bytes;
use cache::Access;
use futures_util::{StreamExt, stream};
use net::auth::Permission;
use proto::node::{InvocationFailure, InvocationFile, ReadKeptFileRequest, TestAttempt};
use protocol::reapi::file_digest;
use reports::{message_json::message_json, secrets::Secrets};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::Status;

/// Larger files are only offered as downloads.
const READ_BYTES_MAX: u64 = 32 << 20;

/// Other downloads are outputs, which must stay as they were built.
const LOG_NAMES: [&str; 4] = ["test.log", "test.xml", "stdout", "stderr"];

/// Limits the files that all pages have in memory.
static FILES_IN_MEMORY: Semaphore = Semaphore::const_new(2);

/// `/build/ID/file/HASH/SIZE?cas_instance=NAME&name=FILE`
pub(crate) async fn download(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (digest, build) = (request.digest()?, OpenBuild::open_summary(pages, request).await?);
    let instance = request.parameter("cas_instance");
    let is_log = LOG_NAMES.contains(&&*request.parameter("name"));
    let permits = build.reserve(digest.size()).await;
    let of_actions = build.secrets_of_actions().await;
    let mut masked = build.read_kept(digest).await;
    if masked.is_none() && is_log && !(build.secrets().await?.is_empty() && of_actions.is_empty()) {
        request.caller.check_permission(Permission::Read, &instance)?;
        if digest.size() > READ_BYTES_MAX {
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

impl OpenBuild<'_> {
    /// A file with the end of its content as `text`, which is null if it can't be read.
    async fn log_view(&self, file: Option<&InvocationFile>, bytes_max: usize) -> Value {
        let Some(file) = file else { return Value::Null };
        let _permits = self.reserve(file_size(file)).await;
        let content = self.read(file).await;
        let mut view = message_json(file);
        view["text"] = Value::Null;
        if let Some(content) = content {
            let start = match content.len().saturating_sub(bytes_max) {
                0 => 0,
                cut => cut + line_start(&content[cut..]),
            };
            view["omitted_bytes"] = start.into();
            view["text"] = String::from_utf8_lossy(&content[start..]).into();
        }
        view
    }

    pub(super) async fn failure_message_view(&self, failure: &InvocationFailure) -> Value {
        let mut view = message_json(failure);
        view["message"] = self.secrets_of_actions().await.mask(&failure.message).into();
        view
    }

    /// A failure with the end of its output.
    pub(super) async fn failure_view(
        &self,
        failure: &InvocationFailure,
        bytes_max: usize,
    ) -> Value {
        let mut view = self.failure_message_view(failure).await;
        view["stderr"] = self.log_view(failure.stderr.as_ref(), bytes_max).await;
        view["stdout"] = self.log_view(failure.stdout.as_ref(), bytes_max).await;
        view
    }

    /// An attempt with the end of its log and with its test cases.
    pub(super) async fn attempt_view(&self, attempt: &TestAttempt, log_bytes_max: usize) -> Value {
        let mut view = message_json(attempt);
        view["log"] = self.log_view(attempt.log.as_ref(), log_bytes_max).await;
        let Some(file) = &attempt.xml else { return view };
        if let Some(cases) = self.parse_file(file, parse_test_cases).await {
            view["cases"] = json!(cases);
        } else if file_size(file) > READ_BYTES_MAX {
            view["cases"] = json!(TestCases::unread("it is larger than 32 MiB"));
        }
        view
    }

    /// Parses a file on a blocking thread. `None` if it can't be read.
    pub(super) async fn parse_file<T: Send + 'static>(
        &self,
        file: &InvocationFile,
        parse: fn(&[u8]) -> T,
    ) -> Option<T> {
        let permits = self.reserve(file_size(file)).await;
        let content = self.read(file).await?;
        let parsed = tokio::task::spawn_blocking(move || {
            let _permits = permits;
            parse(&content)
        });
        parsed.await.ok()
    }

    /// Waits until a file may be in memory, three times while it is masked.
    async fn reserve(&self, size: u64) -> impl Send + use<> {
        // This reserves memory too, so it has to come first.
        self.secrets_of_actions().await;
        let bytes = size.min(READ_BYTES_MAX);
        let place = FILES_IN_MEMORY.acquire().await;
        (place, self.pages.context.builds.reserve_memory(3 * bytes).await)
    }

    async fn read(&self, file: &InvocationFile) -> Option<Bytes> {
        let digest = file_digest(file)?;
        if digest.size() == 0 {
            return Some(Bytes::new());
        }
        if digest.size() > READ_BYTES_MAX {
            return None;
        }
        if let Some(kept) = self.read_kept(digest).await {
            return Some(kept);
        }
        self.read_from_cas(digest, &file.instance_name).await
    }

    async fn read_from_cas(&self, digest: Digest, instance: &str) -> Option<Bytes> {
        if !self.request.caller.has_permission(Permission::Read, instance) {
            return None;
        }
        let cas = self.pages.context.cache.cas(instance, Access::Operator);
        let content = cas.read(digest, READ_BYTES_MAX).await.ok()?;
        let content = mask_file(self.secrets().await.ok()?, content).await?;
        mask_file(self.secrets_of_actions().await, content).await
    }

    async fn secrets(&self) -> Result<&Secrets, Status> {
        let read = || self.pages.context.builds.secrets(self.name.instance_name(), &self.name.id);
        self.secrets.get_or_try_init(read).await
    }

    async fn read_kept(&self, digest: Digest) -> Option<Bytes> {
        let query = ReadKeptFileRequest { name: Some(self.name.clone()), hash: digest.hex() };
        let content = self.pages.builds(self.request).kept_file(query).await.ok()?.data;
        mask_file(self.secrets_of_actions().await, content).await
    }
}

async fn mask_file(secrets: &Secrets, content: Bytes) -> Option<Bytes> {
    let secrets = secrets.clone();
    tokio::task::spawn_blocking(move || secrets.mask_file(content)).await.ok()
}

fn file_size(file: &InvocationFile) -> u64 {
    file_digest(file).map_or(0, |digest| digest.size())
}
