//! The page of one action: command, inputs, result and outputs, as far as this node has them.

use crate::{
    StatusPages,
    action_lists::{finished_view, times_view},
    action_reuse::reuse_view,
    action_usage::usage_json,
    directory::{Entry, Listing, list_directory},
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use base::{
    digest::{Digest, digest_from_proto},
    reapi::{
        message::decode_message,
        requester::Requester,
        stages::{Timestamps, usage_from_metadata},
    },
};
use builds::findings::queries::build_of_failure;
use bytes::Bytes;
use cache::{Access, Cas, action_cache::reused_run};
use prost::Message;
use proto::{
    node::ActionUsage,
    reapi::{self, Action, ActionResult, Command, Platform},
};
use reports::secrets::Secrets;
use scheduler::FinishedAction;
use serde_json::{Value, json};
use server::services::action_cache::is_valid_result;
use std::{sync::Arc, time::Duration};

/// Largest message that is read, in bytes.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;
const MESSAGE_FIELDS_MAX: u64 = 200_000;
/// Longer lists are cut.
const LISTED_MAX: usize = 1000;
/// Largest output stream that is read, and how much of it is shown, in bytes.
const STREAM_BYTES_MAX: u64 = 16 << 20;
const STREAM_SHOWN_MAX: usize = 64 << 10;

struct ActionDetails {
    digest: Digest,
    action: Option<Action>,
    command: Option<Command>,
    result: Option<ActionResult>,
    /// From the scheduler's history.
    history: Option<Arc<FinishedAction>>,
}

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (digest, instance) = (request.digest()?, request.instance()?);
    let (action, command) = read_action(pages, digest).await;
    let activity = pages.activity().await;
    let mut ended = activity.failed.iter().chain(&activity.recent).chain(&activity.refused);
    let history = ended.find(|run| run.action == digest && run.instance == instance).cloned();
    let cas = pages.context.cache.cas(&instance, Access::Operator);
    let result = cas.action_cache().inspect(digest, is_valid_result).await.ok().flatten();
    if action.is_none() && result.is_none() && history.is_none() {
        return Err(PageError::not_found("This node has no record of this action."));
    }
    let mut live = activity.running.iter().chain(&activity.waiting);
    let live = live.find(|run| run.action == digest && run.instance == instance);
    let requester = history.as_ref().map(|run| &*run.requester).or(live.map(|run| &*run.requester));
    let reused = match &history {
        Some(run) => run.usage.as_ref().and_then(|usage| usage.reused.clone()),
        None => result.as_ref().and_then(reused_run),
    };
    let build = match &reused {
        Some(run) => Some(run.build.clone()),
        None => find_build(pages, &cas, digest, requester, result.is_some()).await,
    };
    // Without the build's secrets, the page withholds all text that might contain them.
    let secrets =
        pages.context.builds.secrets(&instance, build.as_deref().unwrap_or("")).await.ok();
    let secrets = secrets.map(|secrets| secrets.with_commands(&command));
    let secrets = secrets.as_ref();
    let found = ActionDetails { digest, action, command, result, history };
    let root = found.action.as_ref().and_then(|action| action.input_root_digest.as_ref());
    let inputs = match found.parse_digest(root) {
        Some(root) => json!({"listing": list_directory(pages, root).await}),
        None => Value::Null,
    };
    let reused = reuse_view(pages, reused.as_ref(), found.parse_digest(root)).await;
    let flags = pages.access.command_flags(&instance);
    let can_rerun = pages.context.executions().is_ok() && found.command.is_some();
    let [stdout, stderr] = found.streams();
    let command = found.command.as_ref().zip(secrets);
    let is_known = build.is_some();
    let command = command.map(|(command, secrets)| found.command_view(command, secrets, is_known));
    let secrets = secrets.filter(|_| is_known);
    let view = json!({
        "digest": digest.to_string(),
        "instance": instance,
        "has_failed": found.has_failed(),
        "run": found.history.as_deref().map(finished_view),
        "result": found.result.as_ref().map(|result| found.result_view(result)),
        "rerun": can_rerun.then(|| format!("ringforge run {flags} --again --action {digest}")),
        "usage": found.resource_usage(secrets).as_ref().map(usage_json),
        "times": found.timestamps().as_ref().map(times_view),
        "reused": reused,
        "command": command,
        "inputs": inputs,
        "is_text_withheld": secrets.is_none(),
        "stdout": stream_view(pages, stdout, secrets).await,
        "stderr": stream_view(pages, stderr, secrets).await,
    });
    Page::view(template!("action.html"), view)
}

/// The build that ran an action; empty if it named none, and `None` if that is unknown.
async fn find_build(
    pages: &StatusPages,
    cas: &Cas,
    action: Digest,
    requester: Option<&Requester>,
    has_result: bool,
) -> Option<String> {
    if let Some(requester) = requester {
        return Some(requester.invocation.clone());
    }
    match cas.action_cache().find_record(action).await {
        Ok(Some(record)) => Some(record.writer.unwrap_or_default().build),
        // A result from the upstream names no build, and a full node has no record of it.
        Ok(None) if has_result => Some(String::new()),
        _ => build_of_failure(&pages.context.builds, cas.instance(), action).await,
    }
}

/// An action and its command, as far as the CAS has them.
pub(crate) async fn read_action(
    pages: &StatusPages,
    digest: Digest,
) -> (Option<Action>, Option<Command>) {
    let action: Option<Action> = read_message(pages, digest).await;
    let command = action.as_ref().and_then(|action| action.command_digest.as_ref());
    match digest_from_proto(digest.function(), command) {
        Some(command) => (action, read_message(pages, command).await),
        None => (action, None),
    }
}

/// `None` if the node does not have the message, or if it is too large.
pub(crate) async fn read_message<M: Message + prost::Name + Default>(
    pages: &StatusPages,
    digest: Digest,
) -> Option<M> {
    let cas = pages.context.cache.cas("", Access::Operator);
    let bytes = cas.read(digest, MESSAGE_BYTES_MAX).await.ok()?;
    let mut room = MESSAGE_FIELDS_MAX;
    decode_message(digest, bytes, &mut room).ok()
}

impl ActionDetails {
    /// A digest in the action or its result, which has the action's function.
    fn parse_digest(&self, wire: Option<&reapi::Digest>) -> Option<Digest> {
        digest_from_proto(self.digest.function(), wire)
    }

    fn timestamps(&self) -> Option<Timestamps> {
        let result = self.result.as_ref().and_then(|result| result.execution_metadata.as_ref());
        self.history.as_ref().map(|history| history.times).or(result.map(Timestamps::from_metadata))
    }

    fn resource_usage(&self, secrets: Option<&Secrets>) -> Option<ActionUsage> {
        let result = self.result.as_ref().and_then(|result| result.execution_metadata.as_ref());
        let history = self.history.as_ref().and_then(|history| history.usage.clone());
        let mut usage = history.or_else(|| result.and_then(usage_from_metadata))?;
        if let Some(run) = &mut usage.discarded_run {
            let mask =
                |secrets: &Secrets| secrets.mask_end(run.reason.as_bytes(), STREAM_SHOWN_MAX);
            run.reason = secrets.map_or_else(|| format!("of {}", run.cause), mask);
        }
        Some(usage)
    }

    fn has_failed(&self) -> bool {
        let exit_code = self.result.as_ref().map_or(0, |result| result.exit_code);
        self.history.as_ref().map_or(exit_code != 0, |history| history.end != "success")
    }

    /// The allow list guards the variables, but only the build knows the secrets in arguments.
    fn command_view(&self, command: &Command, secrets: &Secrets, knows_build: bool) -> Value {
        let action = self.action.as_ref();
        let timeout = action.and_then(|action| Duration::try_from(action.timeout?).ok());
        let platform = action.and_then(|action| action.platform.as_ref()).or(platform_of(command));
        let properties = platform.map(|platform| &*platform.properties).unwrap_or_default();
        let pair = |name: &str, value: String| json!({"name": name, "value": value});
        let arguments =
            secrets.redact_arguments(if knows_build { &command.arguments } else { &[] });
        let variables = &command.environment_variables;
        json!({
            "arguments": limited(&arguments, |argument| json!(argument)),
            "working_directory": command.working_directory,
            "timeout_ms": timeout.map(|timeout| timeout.as_millis() as u64),
            "is_cacheable": action.is_some_and(|action| !action.do_not_cache),
            "environment": limited(variables, |one| {
                pair(&one.name, secrets.redact_variable(&one.name, &one.value))
            }),
            "platform": limited(properties, |one| {
                pair(&one.name, secrets.redact_property(&one.name, &one.value))
            }),
        })
    }

    fn result_view(&self, result: &ActionResult) -> Value {
        let (files, directories) = (&result.output_files, &result.output_directories);
        let symlinks = &result.output_symlinks;
        let mut outputs = Listing::default();
        outputs.add(files.iter().map(|file| {
            let digest = self.parse_digest(file.digest.as_ref());
            Entry::file(file.path.clone(), file.is_executable, digest)
        }));
        outputs.add(directories.iter().map(|directory| {
            let root = self.parse_digest(directory.root_directory_digest.as_ref());
            match self.parse_digest(directory.tree_digest.as_ref()) {
                None => Entry::new("directory", directory.path.clone(), root),
                tree => Entry::new("tree", directory.path.clone(), tree),
            }
        }));
        outputs.add(symlinks.iter().map(|link| Entry::symlink(link.path.clone(), &link.target)));
        json!({
            "exit_code": result.exit_code,
            "worker": result.execution_metadata.as_ref().map(|metadata| &metadata.worker),
            "output_count": files.len() + directories.len() + symlinks.len(),
            "outputs": outputs,
        })
    }

    /// Stdout and stderr, each inline or by its digest.
    fn streams(&self) -> [(Bytes, Option<Digest>); 2] {
        let result = self.result.clone().unwrap_or_default();
        let [out, error] = self.history.as_ref().map(|run| run.streams.clone()).unwrap_or_default();
        [
            (result.stdout_raw, self.parse_digest(result.stdout_digest.or(out).as_ref())),
            (result.stderr_raw, self.parse_digest(result.stderr_digest.or(error).as_ref())),
        ]
    }
}

/// The end of an output stream, because that is where errors are. `text` is null if the stream
/// can't be read.
async fn stream_view(
    pages: &StatusPages,
    (raw, digest): (Bytes, Option<Digest>),
    secrets: Option<&Secrets>,
) -> Value {
    let size = digest.map_or(raw.len() as u64, |digest| digest.size());
    let cas = pages.context.cache.cas("", Access::Operator);
    let bytes = match digest.filter(|_| secrets.is_some()) {
        Some(digest) if raw.is_empty() => cas.read(digest, STREAM_BYTES_MAX).await.ok(),
        _ => Some(raw),
    };
    let omitted = bytes.as_ref().map_or(0, |bytes| bytes.len().saturating_sub(STREAM_SHOWN_MAX));
    let text =
        bytes.zip(secrets).map(|(bytes, secrets)| secrets.mask_end(&bytes, STREAM_SHOWN_MAX));
    json!({
        "digest": digest.map(|digest| digest.to_string()),
        "size_bytes": size,
        "omitted_bytes": omitted,
        "text": text,
    })
}

fn limited<T>(items: &[T], view: impl Fn(&T) -> Value) -> Value {
    let listed: Value = items.iter().take(LISTED_MAX).map(view).collect();
    json!({"listed": listed, "more": items.len().saturating_sub(LISTED_MAX)})
}

#[expect(deprecated, reason = "clients up to API 2.1 set the platform here")]
fn platform_of(command: &Command) -> Option<&Platform> {
    command.platform.as_ref()
}
