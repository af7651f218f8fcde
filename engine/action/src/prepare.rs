//! Reads an Action and its Command, and checks them before anything is queued. No path is accepted
//! that could name something outside of the action's root.

use crate::{
    ExecError, ExecLimits,
    container_images::LocalImage,
    devices::RequestedDevices,
    filesystem_root::{RootPlacement, may_have_mount_points},
    foreign_properties::native_spelling,
    offer::{Admitted, Offer, pool_of},
    output_spec::{OutputSpec, output_spec},
    persistent_worker_request::{PersistentWorkerRequest, WorkerOwner, requested_worker},
    platform_properties::{
        allows_reuse, is_network_allowed, wants_warm_state, wants_writable_inputs,
    },
    prefetched_root::PrefetchedRoot,
    resource_limits::{self, ComputeResources},
    sandbox_request::SandboxRequest,
    secret_names::requested_secrets,
    size::{hash_platform, hash_salt},
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction, HASH_BYTES},
    reapi::{
        message::{MESSAGE_BYTES_MAX, check_message_size, decode_message},
        paths::{PATH_BYTES_MAX, check_name},
        requester::{Requester, clean_text},
        stages::usage_from_metadata,
    },
    settings::platform_names::{IMAGE_PROPERTY, PERSISTENT_WORKER_PROPERTIES},
    tier::results::result_key,
    trace::{self, SpanContext},
};
use bytes::Bytes;
use cache::{
    Cas, OpenDisk,
    action_cache::{command_key, private_owner, reused_run},
};
use futures_util::future::join;
use prost::Message;
use proto::{
    node::{ResultWriter, result_writer::Kind},
    reapi::{self, Action, ActionResult, Command, Platform},
};
use std::{sync::Arc, time::Duration};

/// Fields of an Action or a Command, repetitions included.
pub(crate) const MESSAGE_FIELDS_MAX: u64 = 500_000;
/// Size of the platform properties. The queue keeps a copy, and sends it between nodes.
const PLATFORM_BYTES_MAX: usize = 256 << 10;
/// Size of a command's arguments and environment, as the kernel counts them. Linux never accepts
/// more (execve(2): three quarters of 8 MiB). The limit of the sandbox's spawner is higher.
const ARGUMENTS_BYTES_MAX: u64 = 6 << 20;
/// What the kernel adds for each argument: the final NUL, and a pointer.
const ARGUMENT_OVERHEAD_BYTES: u64 = 9;
/// The part of an image's name that a result records. Registries allow 255, a tag and a digest.
const IMAGE_CHARS_MAX: usize = 512;

/// An action that was read and checked, and may be queued.
#[derive(Clone, Debug)]
pub struct PreparedAction {
    /// Where its inputs come from and its outputs go.
    pub blobs: Cas,
    /// The instance whose action cache gets the result.
    pub instance: String,
    /// The digest of the Action.
    pub digest: Digest,
    /// The digest of the Command, for logs.
    pub command_digest: Digest,
    /// Who asks for it.
    pub requester: Arc<Requester>,
    /// Whether the result may be cached, and the execution be shared (false for `do_not_cache`).
    pub cacheable: bool,
    /// The trace context of the request.
    pub trace: Option<SpanContext>,
    /// The root Directory of its inputs.
    pub input_root: Digest,
    /// The parts of the input root that were read with the action.
    pub prefetched_root: PrefetchedRoot,
    pub timeout: Duration,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    pub working_directory: String,
    pub outputs: OutputSpec,
    /// Whether it asks for copies of its inputs.
    pub writable_inputs: bool,
    /// Memory, CPUs and processes that it may use.
    pub resource_limits: sandbox::CgroupLimits,
    /// Memory, CPUs and devices that it declares; 0 where the learned size applies.
    pub reservation: ComputeResources,
    /// A hash of its platform properties, for the keys of its size.
    pub platform_hash: u64,
    /// A hash of its salt; 0 without one.
    pub salt_hash: u64,
    /// Devices that it may use.
    pub devices: RequestedDevices,
    /// Its platform properties as the client sent them, without those for persistent workers.
    pub platform: Arc<Platform>,
    /// Whether this node can run it. If not, the fields that depend on the platform are defaults.
    pub runs_here: bool,
    /// Its container image; `None` for the node's toolchain.
    pub image: Option<Arc<LocalImage>>,
    /// Whether it uses the host's network.
    pub network: bool,
    /// Its user and privileges, and the place of its input root.
    pub sandbox: SandboxRequest,
    /// The names of its secrets. Whoever queues it must have checked the grant of each.
    pub secrets: Vec<String>,
    /// The persistent worker that may run it.
    pub persistent_worker: Option<PersistentWorkerRequest>,
    /// Whether it has a property for persistent workers, even if it can't run here.
    pub asks_for_worker: bool,
    /// Whether it starts from the scratch directories that earlier actions have left.
    pub recycles_runner: bool,
    /// With `None`, the action gets no persistent worker, and saves no warm state.
    pub worker_owner: Option<WorkerOwner>,
    /// Whether the client acts on each stage, and has to be told at once. Otherwise a short
    /// execution is reported once, with its end.
    pub immediate_updates: bool,
    /// A hash of the authenticated caller, for fair share.
    pub caller_hash: u64,
    /// The authenticated client, for the provenance of the result; empty if unknown.
    pub written_by: Box<str>,
    /// Whether the caller wants no lookup in the action cache. A peer may just have made one.
    pub skips_cache: bool,
    /// Whether the client demands a real run.
    pub is_forced: bool,
    /// The key of its command's observed runs; `None` if reuse is off for it.
    pub reuse_key: Option<Digest>,
    /// Why this node could not get its image, and leaves it to its peers.
    pub image_error: Option<String>,
}

/// Where an action may run.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    /// What this node can run; `None` if it executes no actions.
    pub offer: Option<&'a Offer>,
    /// Whether another node may run what this one can't.
    pub may_forward: bool,
}

impl Placement<'_> {
    /// `None` if the action has to run on another node.
    fn admit(self, platform: &Platform) -> Result<Option<Admitted>, ExecError> {
        if platform.encoded_len() > PLATFORM_BYTES_MAX {
            let message = format!("the platform properties exceed {PLATFORM_BYTES_MAX} bytes");
            return Err(ExecError::Invalid(message));
        }
        let none = || Err(ExecError::NoWorker("this node does not execute actions".to_owned()));
        match self.offer.map_or_else(none, |offer| offer.admit(platform)) {
            Err(ExecError::NoWorker(_)) if self.may_forward => Ok(None),
            admitted => admitted.map(Some),
        }
    }
}

impl PreparedAction {
    /// Whether nothing but its command, toolchain and inputs can affect its result.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        let mode = self.sandbox.mode;
        !self.network
            && self.secrets.is_empty()
            && self.devices.is_empty()
            && !mode.containers
            && !mode.namespaces
            && self.persistent_worker.is_none()
            && !self.recycles_runner
    }

    /// The pool of executors that it asks for.
    #[must_use]
    pub fn pool(&self) -> &str {
        pool_of(&self.platform)
    }

    /// Where its inputs come from and its outputs go.
    #[must_use]
    pub const fn blobs(&self) -> &Cas {
        &self.blobs
    }

    /// Sets who asks for it. Some clients name neither a target nor the kind of the action (Buck2,
    /// recc). The path of its first output tells people which action it is.
    pub fn set_requester(&mut self, mut requester: Requester) {
        if requester.target.is_empty()
            && requester.mnemonic.is_empty()
            && let Some(output) = self.outputs.paths.first()
        {
            requester.target = clean_text(&output.path);
        }
        self.requester = requester.into();
    }

    /// Sets the authenticated caller. Callers share the slots equally.
    pub fn set_caller_name(&mut self, name: &str) {
        self.caller_hash = Digest::of(name.as_bytes()).hash_prefix();
    }

    /// Its caller, if its result may turn out to be private.
    #[must_use]
    pub fn private_owner(&self) -> Option<&str> {
        let owner = self.worker_owner.as_ref().filter(|_| self.asks_for_worker);
        owner.filter(|owner| owner.is_private).map(|owner| &*owner.name)
    }

    /// Equal for the actions that may share a run.
    #[must_use]
    pub fn run_key(&self) -> [u8; HASH_BYTES] {
        let key = result_key(&self.instance, self.digest);
        let of_owner = |owner: &str| *Digest::of(&[&key, owner.as_bytes()].concat()).hash();
        self.private_owner().map_or(key, of_owner)
    }

    /// The digest under which a result is cached; `None` if it must not be.
    pub fn cache_key(&self, result: &ActionResult) -> Option<Digest> {
        (result.exit_code == 0 && self.cacheable).then_some(self.digest)
    }

    /// The cache for a result that `node` has produced. It stores the provenance with the result.
    pub fn cache_for(&self, result: &ActionResult, node: &str) -> Cas {
        let mut writer = self.writer_of(result, node);
        if let Some((run, metadata)) = reused_run(result).zip(result.execution_metadata.as_ref()) {
            // The result belongs to the earlier run, whose caller it does not name.
            let node = metadata.worker.clone();
            writer = ResultWriter { caller: String::new(), build: run.build, node, ..writer };
        }
        match private_owner(result) {
            Some(_) => self.blobs.for_private_results().with_writer(writer),
            None => self.blobs.clone().with_writer(writer),
        }
    }

    /// Whether a copy of its image is or was on this disk.
    pub fn has_image_on(&self, disk: &OpenDisk) -> bool {
        let mut copies = self.image.iter().flat_map(|image| image.copies());
        copies.any(|image| image.disk.as_ref() == Some(&disk.root))
    }

    /// The provenance of a result that `node` has produced.
    #[must_use]
    pub fn writer_of(&self, result: &ActionResult, node: &str) -> ResultWriter {
        let mut properties = self.platform.properties.iter();
        let image = properties.find(|one| native_spelling(&one.name) == IMAGE_PROPERTY);
        let usage = result.execution_metadata.as_ref().and_then(usage_from_metadata);
        ResultWriter {
            kind: Kind::Executed.into(),
            caller: self.written_by.to_string(),
            build: self.requester.invocation.clone(),
            node: node.to_owned(),
            image: image
                .map(|one| one.value.chars().take(IMAGE_CHARS_MAX).collect())
                .unwrap_or_default(),
            image_digest: usage.map(|usage| usage.image_digest).unwrap_or_default(),
            target: self.requester.target.clone(),
            mnemonic: self.requester.mnemonic.clone(),
            ..ResultWriter::default()
        }
    }

    /// Replicates the outputs of a result, and caches it if it may be cached. A result that is not
    /// complete, such as that of a timeout, is never cached. `cache` is from [`Self::cache_for`].
    pub async fn publish(
        &self,
        cache: &Cas,
        result: &ActionResult,
        is_complete: bool,
    ) -> Result<(), BlobError> {
        let key = self.cache_key(result).filter(|_| is_complete);
        cache.action_cache().put_execution(self.digest.function(), key, result).await
    }
}

/// Reads and checks an Action and its Command.
///
/// # Errors
/// `MissingBlobs`, `Invalid` for what is malformed, `NoWorker` for what this node does not offer,
/// `ImageUnavailable`.
#[expect(clippy::too_many_lines, reason = "one list of all checks, in their order")]
pub async fn prepare_action(
    blobs: &Cas,
    instance: &str,
    digest: Digest,
    limits: &ExecLimits,
    placement: Placement<'_>,
) -> Result<PreparedAction, ExecError> {
    let action: Action = read_message(blobs, digest, limits).await?;
    let function = digest.function();
    let command_digest = parse_digest(function, action.command_digest.as_ref(), "command_digest")?;
    let input_root = action.input_root_digest.as_ref();
    let input_root = parse_digest(function, input_root, "input_root_digest")?;
    let (command, root) = read_command(blobs, command_digest, input_root, limits).await?;
    let requested = action.platform.as_ref().or(command_platform(&command));
    let mut requested = requested.cloned().unwrap_or_default();
    let admitted = placement.admit(&requested)?;
    let platform = admitted.as_ref().map(|admitted| &admitted.platform);
    let platform_hash = hash_platform(&requested);
    // Their values differ often, and decide nothing about the node.
    let is_for_worker = |name: &str| PERSISTENT_WORKER_PROPERTIES.contains(&native_spelling(name));
    let asks_for_worker = requested.properties.iter().any(|one| is_for_worker(&one.name));
    requested.properties.retain(|one| !is_for_worker(&one.name));
    let secrets = requested_secrets(&requested, &limits.platform_properties)?;
    let devices = limits.devices.requested(platform);
    let writable_inputs = wants_writable_inputs(platform)?;
    let reuses = allows_reuse(platform)? && limits.reuses_results;
    let resource_limits = resource_limits::requested_limits(platform, &limits.resource_limits)?;
    let network = is_network_allowed(platform, limits.network)?;
    let timeout = action_timeout(&action, limits)?;
    let mut environment = check_command(&command)?;
    let outputs = output_spec(&command, limits)?;
    let sandbox = match platform {
        Some(_) => read_sandbox(blobs, input_root, platform, &command, &outputs, limits).await?,
        None => SandboxRequest::default(),
    };
    // A persistent worker has an ordinary sandbox, and would keep devices and secrets.
    let fits_worker = devices.is_empty() && secrets.is_empty() && sandbox.is_ordinary();
    let persistent_worker = requested_worker(platform)?.filter(|_| fits_worker);
    let recycles_runner =
        wants_warm_state(&requested) && secrets.is_empty() && sandbox.can_keep_scratch();
    // Last, because it may take minutes. What was looked up before is too old then.
    let image = limits.images.find(platform).await?;
    if let Some(image) = &image {
        image.process.add_variables(&mut environment);
        check_arguments(&command.arguments, &environment)?;
    }
    let is_fetched = image.as_ref().is_some_and(|image| !image.digest.is_empty());
    let root = if is_fetched { prefetch_root(blobs, input_root).await } else { root };
    Ok(PreparedAction {
        blobs: blobs.clone().for_other_threads(),
        instance: instance.to_owned(),
        digest,
        command_digest,
        requester: Arc::default(),
        cacheable: !action.do_not_cache,
        trace: trace::current_context(),
        input_root,
        prefetched_root: root,
        timeout,
        arguments: command.arguments,
        environment,
        working_directory: match command.working_directory.as_str() {
            "." => String::new(),
            _ => command.working_directory,
        },
        outputs,
        writable_inputs,
        resource_limits,
        reservation: admitted.as_ref().map(|admitted| admitted.declared).unwrap_or_default(),
        platform_hash,
        salt_hash: hash_salt(&action.salt),
        devices,
        platform: Arc::new(requested),
        runs_here: admitted.is_some(),
        image,
        network,
        sandbox,
        secrets,
        persistent_worker,
        asks_for_worker,
        recycles_runner,
        worker_owner: None,
        immediate_updates: false,
        caller_hash: 0,
        written_by: Box::default(),
        skips_cache: false,
        is_forced: false,
        reuse_key: reuses.then(|| command_key(instance, &action, function)),
        image_error: None,
    })
}

/// Checks the arguments, variables and working directory. Returns the variables.
fn check_command(command: &Command) -> Result<Vec<(String, String)>, ExecError> {
    if command.arguments.is_empty() || command.arguments[0].is_empty() {
        return Err(ExecError::Invalid("the command has no arguments".to_owned()));
    }
    let variables = command.environment_variables.iter();
    let environment: Vec<_> = variables.map(|one| (one.name.clone(), one.value.clone())).collect();
    check_arguments(&command.arguments, &environment)?;
    check_path(&command.working_directory, "working_directory")?;
    Ok(environment)
}

/// The sandbox that an action asks for. Reads the input root only if that may become `/`.
async fn read_sandbox(
    blobs: &Cas,
    input_root: Digest,
    platform: Option<&Platform>,
    command: &Command,
    outputs: &OutputSpec,
    limits: &ExecLimits,
) -> Result<SandboxRequest, ExecError> {
    let placement = RootPlacement::of(platform)?;
    let mut root = None;
    if matches!(placement, RootPlacement::Root | RootPlacement::RootIfBuildStream) {
        let encoded = read_encoded(blobs, input_root, limits).await?;
        if placement == RootPlacement::Root || may_have_mount_points(&encoded) {
            let directory = decode_message(input_root, encoded, &mut { MESSAGE_FIELDS_MAX })?;
            root = placement.resolve(&directory, &command.working_directory, outputs)?;
        }
    }
    let mut request = SandboxRequest::new(platform, limits.platform_properties.privileges, root)?;
    if let RootPlacement::Path(path) = placement {
        request.exec_root_path = Some(path);
    }
    Ok(request)
}

/// Reads a Command, and looks the input root up meanwhile.
async fn read_command(
    blobs: &Cas,
    command: Digest,
    input_root: Digest,
    limits: &ExecLimits,
) -> Result<(Command, PrefetchedRoot), ExecError> {
    let (message, root) =
        join(read_message(blobs, command, limits), prefetch_root(blobs, input_root)).await;
    match message {
        // The input root is checked too, so that the client uploads everything at once.
        Err(ExecError::MissingBlobs(_)) => {
            let mut missing = blobs.find_missing(vec![input_root]).await?;
            missing.push(command);
            Err(ExecError::MissingBlobs(missing))
        }
        other => Ok((other?, root)),
    }
}

/// Reads the top of an input root, without asking other nodes of the cluster.
async fn prefetch_root(blobs: &Cas, root: Digest) -> PrefetchedRoot {
    PrefetchedRoot::fetch(&blobs.local(), root).await
}

async fn read_message<M: Message + prost::Name + Default>(
    blobs: &Cas,
    digest: Digest,
    limits: &ExecLimits,
) -> Result<M, ExecError> {
    let encoded = read_encoded(blobs, digest, limits).await?;
    Ok(decode_message(digest, encoded, &mut { MESSAGE_FIELDS_MAX })?)
}

async fn read_encoded(
    blobs: &Cas,
    digest: Digest,
    limits: &ExecLimits,
) -> Result<Bytes, ExecError> {
    check_message_size(&digest)?;
    if digest.size() > limits.tree_bytes_max {
        let message = format!("blob {digest} is larger than limits.tree_bytes_max");
        return Err(ExecError::Invalid(message));
    }
    blobs.read(digest, digest.size()).await.map_err(|error| match error {
        BlobError::NotFound(digest) => ExecError::MissingBlobs(vec![digest]),
        other => ExecError::Store(other),
    })
}

/// Parses a digest field of a message that belongs to an action; `function` is that of the action.
/// `what` names the field in errors.
pub fn parse_digest(
    function: DigestFunction,
    message: Option<&reapi::Digest>,
    what: &str,
) -> Result<Digest, ExecError> {
    let message = message.ok_or_else(|| ExecError::Invalid(format!("{what} is missing")))?;
    Digest::parse(function, &message.hash, message.size_bytes)
        .map_err(|bad| ExecError::Invalid(format!("{what}: {bad}")))
}

#[expect(deprecated, reason = "clients up to API 2.1 set the platform here")]
fn command_platform(command: &Command) -> Option<&Platform> {
    command.platform.as_ref()
}

fn action_timeout(action: &Action, limits: &ExecLimits) -> Result<Duration, ExecError> {
    let Some(requested) = &action.timeout else { return Ok(limits.timeout_default) };
    let seconds = u64::try_from(requested.seconds).ok();
    let nanos = u32::try_from(requested.nanos).ok().filter(|&nanos| nanos < 1_000_000_000);
    let (Some(seconds), Some(nanos)) = (seconds, nanos) else {
        return Err(ExecError::Invalid("timeout is negative or malformed".to_owned()));
    };
    let timeout = Duration::new(seconds, nanos);
    if timeout > limits.timeout_max {
        let bound = limits.timeout_max;
        return Err(ExecError::Invalid(format!(
            "timeout {timeout:?} exceeds the limit of {bound:?} (execution.timeout_max)"
        )));
    }
    // Zero means the same as no timeout.
    Ok(if timeout.is_zero() { limits.timeout_default } else { timeout })
}

fn check_arguments(
    arguments: &[String],
    environment: &[(String, String)],
) -> Result<(), ExecError> {
    // Windows has names such as `=C:`.
    let bad_name = |name: &str| {
        name.is_empty() || name.bytes().skip(1).any(|byte| byte == b'=') || name.contains('\0')
    };
    if arguments.iter().any(|argument| argument.contains('\0'))
        || environment.iter().any(|(name, value)| bad_name(name) || value.contains('\0'))
    {
        let message =
            "an argument or environment variable contains NUL, or a variable name contains '='";
        return Err(ExecError::Invalid(message.to_owned()));
    }
    let pairs = environment.iter().map(|(name, value)| name.len() + 1 + value.len());
    let texts = arguments.iter().map(String::len).chain(pairs);
    let bytes: u64 = texts.map(|length| length as u64 + ARGUMENT_OVERHEAD_BYTES).sum();
    if bytes > ARGUMENTS_BYTES_MAX {
        let message = format!(
            "the arguments and environment total {bytes} bytes; Linux accepts at most \
             {ARGUMENTS_BYTES_MAX}, and by default 2 MiB in total and 128 KiB per string \
             (execve(2))"
        );
        return Err(ExecError::Invalid(message));
    }
    Ok(())
}

/// The working directory of an action; empty where this node does not know the action.
pub async fn find_working_directory(blobs: &Cas, action: Digest) -> String {
    async fn read<M: Message + prost::Name + Default>(blobs: &Cas, digest: Digest) -> Option<M> {
        let encoded = blobs.read(digest, MESSAGE_BYTES_MAX).await.ok()?;
        decode_message(digest, encoded, &mut { MESSAGE_FIELDS_MAX }).ok()
    }
    let command = async {
        let message: Action = read(blobs, action).await?;
        let command = message.command_digest.as_ref();
        let command = parse_digest(action.function(), command, "command_digest").ok()?;
        read::<Command>(blobs, command).await
    };
    let directory = command.await.unwrap_or_default().working_directory;
    if check_path(&directory, "").is_ok() { directory } else { String::new() }
}

/// Refuses paths that are not plain and relative. The empty path stands for the directory itself.
fn check_path(path: &str, what: &str) -> Result<(), ExecError> {
    // Some clients send "." for the directory itself (recc's trexe).
    if path.is_empty() || path == "." {
        return Ok(());
    }
    if path.len() > PATH_BYTES_MAX || path.split('/').any(|segment| check_name(segment).is_err()) {
        let shown: String = path.chars().take(200).collect();
        return Err(ExecError::Invalid(format!("{what} {shown:?} is not a plain relative path")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_relative_paths_are_taken() {
        for (path, good) in [
            ("", true),
            (".", true),
            ("a", true),
            ("a/b.c/...", true),
            ("a b/ü", true),
            ("/a", false),
            ("a/", false),
            ("a//b", false),
            ("..", false),
            ("a/../b", false),
            ("./a", false),
            ("a\0", false),
        ] {
            assert_eq!(check_path(path, "path").is_ok(), good, "{path:?}");
        }
        assert!(check_path(&"x".repeat(256), "path").is_err());
        assert!(check_path(&"x/".repeat(3000), "path").is_err());
    }

    #[test]
    fn a_command_line_above_the_kernels_limit_is_refused() {
        let pair = |length: usize| ("A".to_owned(), "v".repeat(length));
        let most = usize::try_from(ARGUMENTS_BYTES_MAX).unwrap();
        for (arguments, environment, good) in [
            (vec!["a".to_owned(); 100_000], vec![pair(100); 10_000], true),
            (vec!["a".repeat(most - 9)], vec![], true),
            (vec!["a".repeat(most - 8)], vec![], false),
            (vec![], vec![pair(most - 11)], true),
            (vec![], vec![pair(most - 10)], false),
            (vec![String::new(); most / 9 + 1], vec![], false),
        ] {
            let checked = check_arguments(&arguments, &environment);
            let (count, pairs) = (arguments.len(), environment.len());
            assert_eq!(checked.is_ok(), good, "{count} {pairs}");
        }
    }

    #[test]
    fn a_timeout_has_bounds() {
        let limits = ExecLimits::for_tests();
        let with = |seconds, nanos| Action {
            timeout: Some(prost_types::Duration { seconds, nanos }),
            ..Action::default()
        };
        assert_eq!(action_timeout(&Action::default(), &limits).unwrap(), limits.timeout_default);
        assert_eq!(action_timeout(&with(0, 0), &limits).unwrap(), limits.timeout_default);
        assert_eq!(action_timeout(&with(2, 5), &limits).unwrap(), Duration::new(2, 5));
        let above = i64::try_from(limits.timeout_max.as_secs()).unwrap() + 1;
        for (seconds, nanos) in [(above, 0), (i64::MAX, 0), (-1, 0), (1, -1), (1, i32::MAX)] {
            assert!(action_timeout(&with(seconds, nanos), &limits).is_err(), "{seconds} {nanos}");
        }
    }
}
