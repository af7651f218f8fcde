//! [`MaskedBuild`]: the texts of a build as a caller may see them. Logs of failures and the profile
//! are kept with the build, without the secrets that its events declare. Others are in the CAS.

use crate::{
    Builds,
    action_secrets::{ActionSecrets, ShownActions, test_key},
    blocking::run_blocking,
    events::last_value,
};
use base::digest::Digest;
use bytes::Bytes;
use cache::Access;
use net::auth::Permission;
use proto::node::{
    ConsoleChunk, GetInvocationRequest, Invocation, InvocationFile, InvocationName,
    InvocationTarget, ReadConsoleRequest, ReadKeptFileRequest,
    invocation_summary::Status as BuildStatus,
};
use protocol::{error_status::stopping_status, reapi::file_digest};
use reports::{
    secrets::{PIECE_BYTES_MAX, Secrets},
    summaries::{details, source},
};
use std::collections::HashSet;
use tokio::sync::{OnceCell, Semaphore};
use tonic::Status;

/// Larger files are not read.
pub const FILE_BYTES_MAX: u64 = 32 << 20;
/// How much the end of a log may be shortened, so that it begins with a whole line.
const LINE_BYTES_MAX: usize = 1024;
/// The tests of a build are listed in pages, of which this many are read.
const TEST_PAGES_MAX: u32 = 50;
const TEST_PAGE_LENGTH: u32 = 1000;

/// Limits the files that all callers have in memory.
static FILES_IN_MEMORY: Semaphore = Semaphore::const_new(2);

pub struct MaskedBuild {
    pub(super) builds: Builds,
    /// The whole ID and the instance, so that further calls find the same invocation.
    pub name: InvocationName,
    pub invocation: Invocation,
    /// The target whose texts are read besides those of failures; may be empty.
    target: String,
    /// Read with the first file that comes from the CAS.
    secrets: OnceCell<Secrets>,
    /// Read with the first text.
    secrets_of_actions: OnceCell<ActionSecrets>,
}

impl Builds {
    /// `target`: as in [`MaskedBuild::new`].
    pub async fn open(
        &self,
        request: GetInvocationRequest,
        target: String,
    ) -> Result<MaskedBuild, Status> {
        Ok(MaskedBuild::new(self.clone(), self.invocation(request).await?, target).await)
    }
}

impl MaskedBuild {
    /// The values of the actions that the console may quote are masked, and all of `target`.
    pub async fn new(builds: Builds, mut invocation: Invocation, target: String) -> Self {
        let source = invocation.summary.as_ref().map(source).cloned().unwrap_or_default();
        let name = InvocationName { id: source.id, instance_name: Some(source.instance_name) };
        let mut failures = std::mem::take(&mut invocation.failures);
        let (secrets, secrets_of_actions) = (OnceCell::new(), OnceCell::new());
        let mut build = Self { builds, name, invocation, target, secrets, secrets_of_actions };
        for failure in &mut failures {
            failure.message = build.secrets_of_actions().await.mask(&failure.message);
        }
        build.invocation.failures = failures;
        build
    }

    pub async fn secrets_of_actions(&self) -> &Secrets {
        &self.action_secrets().await.secrets
    }

    pub async fn secrets_of_console(&self) -> &Secrets {
        &self.action_secrets().await.of_console
    }

    /// Whether the logs in the CAS are withheld, because the command of a passed test is not known.
    pub async fn withholds_passed_tests(&self) -> bool {
        self.action_secrets().await.lacks_passed_test
    }

    async fn action_secrets(&self) -> &ActionSecrets {
        let read = async || {
            let shown = self.shown_actions().await;
            let (instance, id) = (self.name.instance_name(), &self.name.id);
            self.builds.context.secrets_of_actions(instance, id, shown).await
        };
        self.secrets_of_actions.get_or_init(read).await
    }

    async fn shown_actions(&self) -> ShownActions {
        let Invocation { summary, options, are_options_cut, .. } = &self.invocation;
        let summary = summary.clone().unwrap_or_default();
        let test_output = last_value(options, "--test_output=");
        let has_all_logs = *are_options_cut || matches!(test_output, Some("all" | "streamed"));
        let runners = &details(&summary).runners;
        let remote = runners.iter().find(|runner| runner.name == "remote").map_or(0, |it| it.count);
        ShownActions {
            target: self.target.clone(),
            has_failures: summary.status() != BuildStatus::Succeeded || summary.flaky_tests > 0,
            counts: (!runners.is_empty()).then_some([
                summary.cache_hits,
                summary.cache_misses,
                remote,
            ]),
            has_all_logs,
            cached_tests: match has_all_logs {
                true => self.find_cached_tests("").await,
                false if self.target.is_empty() => Some(HashSet::new()),
                false => self.find_cached_tests(&self.target).await,
            },
            caller: source(&summary).caller.clone(),
            arrived_ms: summary.arrived_ms,
        }
    }

    /// The tests whose logs a cache has supplied. `target` is empty for all.
    async fn find_cached_tests(&self, target: &str) -> Option<HashSet<String>> {
        let mut cached = HashSet::new();
        for page in 0..TEST_PAGES_MAX {
            let request = GetInvocationRequest {
                name: Some(self.name.clone()),
                target: target.to_owned(),
                only_tests: true,
                target_offset: page * TEST_PAGE_LENGTH,
                target_count: TEST_PAGE_LENGTH,
                ..GetInvocationRequest::default()
            };
            let tests = self.builds.invocation(request).await.ok()?.targets;
            let has_cached_log = |test: &&InvocationTarget| {
                test.is_cached || test.attempts.iter().any(|it| it.is_cached)
            };
            cached.extend(tests.iter().filter(has_cached_log).map(|test| test_key(&test.label)));
            if tests.len() < TEST_PAGE_LENGTH as usize {
                return Some(cached);
            }
        }
        None
    }

    /// Those that the events declare.
    pub async fn secrets(&self) -> Result<&Secrets, Status> {
        let read = || self.builds.context.secrets(self.name.instance_name(), &self.name.id);
        self.secrets.get_or_try_init(read).await
    }

    /// The request needs no name.
    pub async fn console(&self, request: ReadConsoleRequest) -> Result<ConsoleChunk, Status> {
        let request = ReadConsoleRequest { name: Some(self.name.clone()), ..request };
        self.mask_console(self.builds.unmasked_console(request).await?).await
    }

    pub async fn mask_console(&self, chunk: ConsoleChunk) -> Result<ConsoleChunk, Status> {
        let end = chunk.offset + chunk.data.len() as u64;
        let secrets = self.secrets_of_console().await.clone();
        if secrets.is_empty() || chunk.data.is_empty() {
            return Ok(ConsoleChunk { end, ..chunk });
        }
        // A value may cross either end.
        let read = async |offset: u64| {
            let (name, bytes_max) = (Some(self.name.clone()), PIECE_BYTES_MAX as u32);
            let request = ReadConsoleRequest { name, offset: Some(offset), bytes_max };
            self.builds.unmasked_console(request).await.map(|chunk| chunk.data)
        };
        let start = chunk.offset.min(PIECE_BYTES_MAX as u64) as usize;
        let mut before = read(chunk.offset - start as u64).await?;
        before.truncate(start);
        let part = before.len()..before.len() + chunk.data.len();
        let wider = [before, chunk.data, read(end).await?].concat();
        let masked = self.off_thread(move || secrets.mask_part(&wider, part)).await;
        Ok(ConsoleChunk { data: masked.ok_or_else(stopping_status)?.into(), end, ..chunk })
    }

    /// Sets the `text` of a file to the end of its content, unless it is set.
    pub async fn add_text(&self, file: &mut InvocationFile, bytes_max: usize) {
        if file.text.is_some() || file.is_unreadable {
            return;
        }
        let _permits = self.reserve(file_digest(file).map_or(0, |digest| digest.size())).await;
        let Some(content) = self.read(file).await else { return file.is_unreadable = true };
        let start = match content.len().saturating_sub(bytes_max) {
            0 => 0,
            cut => cut + line_start(&content[cut..]),
        };
        file.omitted_bytes = start as u64;
        file.text = Some(String::from_utf8_lossy(&content[start..]).into_owned());
    }

    /// Parses a file on a blocking thread. `None` if it can't be read.
    pub async fn parse_file<T: Send + 'static>(
        &self,
        file: &InvocationFile,
        parse: fn(&[u8]) -> T,
    ) -> Option<T> {
        let permits = self.reserve(file_digest(file)?.size()).await;
        let content = self.read(file).await?;
        self.off_thread(move || (parse(&content), permits).0).await
    }

    /// Waits until a file may be in memory, three times while it is masked.
    pub async fn reserve(&self, size: u64) -> impl Send + use<> {
        // This reserves memory too, so it has to come first.
        self.secrets_of_actions().await;
        let place = FILES_IN_MEMORY.acquire().await;
        (place, self.builds.context.reserve_memory(3 * size.min(FILE_BYTES_MAX)).await)
    }

    async fn read(&self, file: &InvocationFile) -> Option<Bytes> {
        let digest = file_digest(file).filter(|digest| digest.size() <= FILE_BYTES_MAX)?;
        if digest.size() == 0 {
            return Some(Bytes::new());
        }
        match self.read_kept(digest.hex()).await {
            Ok(kept) => Some(kept),
            Err(_) => self.read_from_cas(digest, &file.instance_name).await,
        }
    }

    pub async fn read_from_cas(&self, digest: Digest, instance: &str) -> Option<Bytes> {
        if !self.builds.viewer.has_permission(Permission::Read, instance) {
            return None;
        }
        let cas = self.builds.context.node.cache.cas(instance, Access::Operator);
        let content = cas.for_other_threads().read(digest, FILE_BYTES_MAX).await.ok()?;
        if self.withholds_passed_tests().await {
            return self.mask_file(&Secrets::unknown(), content).await;
        }
        let content = self.mask_file(self.secrets().await.ok()?, content).await?;
        self.mask_file(self.secrets_of_actions().await, content).await
    }

    pub async fn read_kept(&self, hash: String) -> Result<Bytes, Status> {
        let request = ReadKeptFileRequest { name: Some(self.name.clone()), hash };
        let content = self.builds.unmasked_kept_file(request).await?.data;
        self.mask_file(self.secrets_of_actions().await, content).await.ok_or_else(stopping_status)
    }

    async fn mask_file(&self, secrets: &Secrets, content: Bytes) -> Option<Bytes> {
        let secrets = secrets.clone();
        self.off_thread(move || secrets.mask_file(content)).await
    }

    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        run_blocking(&self.builds.context.node.control_runtime, work).await
    }
}

/// Where the first whole line begins in text that was cut at an arbitrary byte.
pub fn line_start(text: &[u8]) -> usize {
    text.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n').map_or(0, |end| end + 1)
}
