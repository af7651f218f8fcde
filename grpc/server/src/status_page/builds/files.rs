//! The files that build events name. Logs of failures and the profile are kept with their build;
//! all others are in the CAS, if the client uploaded them.

use crate::status_page::{
    StatusPages,
    builds::{OpenBuild, console::line_start, service, test_cases::parse_test_cases},
    download::download_blob,
    page::{Page, PageRequest, PageResult, message_json},
};
use base::digest::Digest;
use bytes::Bytes;
use cache::Access;
use futures_util::{StreamExt, stream};
use net::{
    auth::Permission,
    protocol::reapi::{digest_from_proto, parse_digest_function},
};
use proto::node::{InvocationFailure, InvocationFile, ReadKeptFileRequest, TestAttempt};
use serde_json::{Value, json};

/// Larger files are only offered as downloads.
const READ_BYTES_MAX: u64 = 32 << 20;

/// `/build/ID/file/HASH/SIZE?cas_instance=NAME&name=FILE`
pub(in crate::status_page) async fn download(
    pages: &StatusPages,
    request: &PageRequest,
) -> PageResult {
    let (digest, build) = (request.digest()?, OpenBuild::open_summary(pages, request).await?);
    let from_cas = download_blob(pages, request, digest, &request.parameter("cas_instance")).await;
    let Err(error) = from_cas else { return from_cas };
    let data = build.read_kept(digest).await.ok_or(error)?;
    let size = data.len() as u64;
    request.caller.charge_bytes(size)?;
    let content = stream::once(async { Ok(data) }).boxed();
    Ok(Page::Download { name: request.parameter("name"), size: Some(size), content })
}

impl OpenBuild<'_> {
    /// A file with the end of its content as `text`, which is null if it can't be read.
    async fn log_view(&self, file: Option<&InvocationFile>, bytes_max: usize) -> Value {
        let Some(file) = file else { return Value::Null };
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

    /// A failure with the end of its output.
    pub(super) async fn failure_view(
        &self,
        failure: &InvocationFailure,
        bytes_max: usize,
    ) -> Value {
        let mut view = message_json(failure);
        view["stderr"] = self.log_view(failure.stderr.as_ref(), bytes_max).await;
        view["stdout"] = self.log_view(failure.stdout.as_ref(), bytes_max).await;
        view
    }

    /// An attempt with the end of its log and with its test cases.
    pub(super) async fn attempt_view(&self, attempt: &TestAttempt, log_bytes_max: usize) -> Value {
        let mut view = message_json(attempt);
        view["log"] = self.log_view(attempt.log.as_ref(), log_bytes_max).await;
        if let Some(file) = &attempt.xml
            && let Some(xml) = self.read(file).await
        {
            let cases = tokio::task::spawn_blocking(move || parse_test_cases(&xml));
            view["cases"] = json!(cases.await.ok());
        }
        view
    }

    async fn read(&self, file: &InvocationFile) -> Option<Bytes> {
        let digest = file_digest(file)?;
        if digest.size() == 0 {
            return Some(Bytes::new());
        }
        if digest.size() > READ_BYTES_MAX {
            return None;
        }
        // The CAS comes first, because finding a kept file takes a pass over the build's events.
        if self.request.caller.has_permission(Permission::Read, &file.instance_name) {
            let cas = self.pages.context.cache.cas(&file.instance_name, Access::Operator);
            if let Ok(content) = cas.read(digest, READ_BYTES_MAX).await {
                return Some(content);
            }
        }
        self.read_kept(digest).await.filter(|kept| kept.len() as u64 == digest.size())
    }

    async fn read_kept(&self, digest: Digest) -> Option<Bytes> {
        let query = ReadKeptFileRequest { name: Some(self.name.clone()), hash: digest.hex() };
        Some(service(self.pages, self.request).kept_file(query).await.ok()?.data)
    }
}

fn file_digest(file: &InvocationFile) -> Option<Digest> {
    digest_from_proto(parse_digest_function(file.digest_function).ok()?, file.digest.as_ref())
}
