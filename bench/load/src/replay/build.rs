//! [`Build`]: one copy of a recorded build. As Bazel does, it takes these steps for each action:
//!
//! 1. Look its result up. A salt makes the action this copy's own, so no real build can hit it.
//! 2. After a miss, upload the inputs that the server lacks, and execute the action. Without
//!    execution, upload the recorded outputs and their result instead. A build asks about each blob
//!    only once.
//! 3. Download the logs, the listings of output directories, and the outputs that no action reads.
//!
//! Each action has its recorded inputs. If an output differs, its readers upload the recorded one.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap, HashSet},
    rc::Rc,
};

use anyhow::{Context, Result, ensure};
use base::{
    digest::{Digest, digest_from_proto},
    reapi::stages::Timestamps,
};
use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, FuturesUnordered},
};
use prost::Message;
use proto::reapi::{self, Action, ActionResult, Tree};
use tokio::sync::{Semaphore, SetOnce};
use tonic::Code;

use crate::{
    Server,
    grpc_client::{ClientStyle, GrpcClient},
    replay::{
        ReplayOptions,
        calls::{Calls, Traffic},
        dependencies::Dependencies,
        recording::{NodeId, RecordedAction, Recording},
        report::{Difference, Tally},
    },
};

/// Bazel opens another connection for each 100 calls, and an action may make two at once.
const JOBS_PER_CONNECTION: usize = 50;
/// Concurrent transfers of one action.
const TRANSFERS_MAX: usize = 16;
/// The blobs that all uploads have in memory, unless one is larger.
pub(super) const UPLOAD_KIB_MAX: u32 = 256 << 10;

/// What the concurrent copies on one server share.
pub(super) struct Run<'a> {
    pub(super) recording: &'a Recording,
    pub(super) dependencies: &'a Dependencies<'a>,
    pub(super) options: &'a ReplayOptions,
    pub(super) server: &'a Server,
    /// Called after each action.
    pub(super) progress: &'a dyn Fn(),
    pub(super) upload_memory: Semaphore,
    pub(super) traffic: RefCell<Traffic>,
    pub(super) tally: RefCell<Tally>,
}

struct Build<'a> {
    run: &'a Run<'a>,
    salt: &'a [u8],
    executes: bool,
    /// For each node, 0 or the number of the upload that has asked about it, counted from 1.
    claims: RefCell<Vec<u32>>,
    upload_count: Cell<u32>,
    /// The uploads that have not ended.
    uploads: RefCell<HashMap<u32, Rc<SetOnce<()>>>>,
}

impl Run<'_> {
    /// Replays one copy. Returns the critical path of its commands, in seconds.
    pub(super) async fn build(&self, salt: &[u8]) -> Result<f64> {
        let jobs = self.options.jobs as usize;
        let connect = || self.server.connect(ClientStyle::default());
        let mut clients = vec![connect().await?];
        while clients.len() * JOBS_PER_CONNECTION < jobs.min(self.recording.actions().len()) {
            clients.push(connect().await?.in_build_of(&clients[0]));
        }
        let can_execute = self.calls(&clients[0]).can_execute().await?;
        let build = Build {
            run: self,
            salt,
            executes: can_execute && !self.options.no_execution,
            claims: vec![0; self.recording.node_count() as usize].into(),
            upload_count: Cell::new(0),
            uploads: RefCell::default(),
        };
        let has_results = self.recording.actions().iter().any(|action| action.result.is_some());
        ensure!(build.executes || has_results, "it does not execute, and no result is recorded");
        self.tally.borrow_mut().executes = build.executes;
        let (mut readiness, mut running) = (self.dependencies.start(), FuturesUnordered::new());
        let mut seconds = vec![0.0; self.recording.actions().len()];
        loop {
            while running.len() < jobs
                && let Some(at) = readiness.ready.pop_front()
            {
                let (action, build) = (&self.recording.actions()[at], &build);
                let calls = self.calls(&clients[at % clients.len()]);
                running.push(async move {
                    let replayed = build.replay(&calls, action).await;
                    replayed.map(|seconds| (at, seconds)).with_context(|| action.name.clone())
                });
            }
            let Some((at, own_seconds)) = running.try_next().await? else { break };
            seconds[at] = own_seconds;
            self.dependencies.complete(&mut readiness, at);
            (self.progress)();
        }
        let has_executed = seconds.iter().any(|seconds| *seconds > 0.0);
        Ok(if has_executed { self.dependencies.critical_path(&seconds) } else { 0.0 })
    }

    fn calls(&self, client: &GrpcClient) -> Calls<'_> {
        let (instance, function) = (&*self.server.instance, self.recording.function());
        Calls { client: client.for_action(), instance, function, traffic: &self.traffic }
    }
}

impl Build<'_> {
    /// Returns the seconds of its command.
    async fn replay(&self, calls: &Calls<'_>, action: &RecordedAction) -> Result<f32> {
        let Run { recording, dependencies, options, tally, .. } = self.run;
        if action.reaches_outside && !options.all_actions {
            return Ok(0.0);
        }
        let mut message = Action::decode(recording.read(action.node)?)?;
        message.salt = [&message.salt, self.salt].concat();
        let encoded = Bytes::from(message.encode_to_vec());
        let digest = recording.function().digest(&encoded);
        let found = if message.do_not_cache { None } else { calls.look_up(digest).await? };
        tally.borrow_mut().hits += u64::from(found.is_some());
        let is_final = action.result.is_none_or(|result| dependencies.is_final(result));
        let mut inputs = dependencies.parts(action.node);
        match (found, action.result) {
            (Some(result), _) => drop(self.download(calls, &result, is_final).await?),
            (None, _) if self.executes => {
                self.upload(calls, inputs.collect(), (digest, encoded)).await?;
                let (result, seconds) = self.execute(calls, digest).await?;
                let outputs = self.download(calls, &result, is_final).await?;
                self.compare(action, result.exit_code, &outputs).await?;
                return Ok(seconds);
            }
            (None, Some(result)) => {
                // The first part of an action is its Command.
                let blobs = inputs.next().into_iter().chain(dependencies.parts(result)).collect();
                self.upload(calls, blobs, (digest, encoded)).await?;
                calls.store(digest, ActionResult::decode(recording.read(result)?)?).await?;
            }
            (None, None) => {}
        }
        Ok(0.0)
    }

    /// Also returns the seconds of the command.
    async fn execute(&self, calls: &Calls<'_>, action: Digest) -> Result<(ActionResult, f32)> {
        let response = calls.execute(action).await?;
        let status = response.status.unwrap_or_default();
        let (code, mut result) = (Code::from(status.code), response.result.unwrap_or_default());
        let has_ended = matches!(code, Code::Ok | Code::DeadlineExceeded);
        ensure!(has_ended, "Execute returned {code:?}: {}", status.message);
        if code == Code::DeadlineExceeded {
            // Bazel reports a timeout as the signal SIGALRM.
            result.exit_code = 142;
        }
        let times = result.execution_metadata.as_ref().map(Timestamps::from_metadata);
        let stages = times.map(|times| times.stage_durations()).unwrap_or_default();
        let stages = stages.map(|stage| stage.unwrap_or_default().as_secs_f64());
        let mut tally = self.run.tally.borrow_mut();
        tally.executions += 1;
        tally.stage_seconds.iter_mut().zip(stages).for_each(|(sum, stage)| *sum += stage);
        Ok((result, stages[2] as f32))
    }

    /// Makes sure that the server has these blobs, all below them, and the action.
    async fn upload(
        &self,
        calls: &Calls<'_>,
        mut roots: Vec<NodeId>,
        action: (Digest, Bytes),
    ) -> Result<()> {
        let Run { recording, dependencies, upload_memory, tally, .. } = self.run;
        let number = self.upload_count.get() + 1;
        self.upload_count.set(number);
        let (mut claimed, mut others) = (Vec::new(), HashSet::new());
        while let Some(node) = roots.pop() {
            match &mut self.claims.borrow_mut()[node as usize] {
                claim @ 0 => {
                    *claim = number;
                    claimed.push(node);
                    roots.extend(dependencies.parts(node));
                }
                other => others.extend((*other != number).then_some(*other)),
            }
        }
        self.uploads.borrow_mut().insert(number, Rc::default());
        claimed.retain(|node| !recording.digest(*node).is_empty());
        let digests = claimed.iter().map(|node| recording.digest(*node)).chain([action.0]);
        let missing = calls.find_missing(&Vec::from_iter(digests)).await?;
        let send = async |node: NodeId| {
            let digest = recording.digest(node);
            let is_missing = missing.contains(&digest);
            if dependencies.is_source(node) {
                tally.borrow_mut().source_bytes[usize::from(is_missing)] += digest.size();
            }
            if !is_missing {
                return Ok(());
            }
            let kib = (digest.size() >> 10).min(UPLOAD_KIB_MAX.into()) as u32;
            let _memory = upload_memory.acquire_many(kib).await?;
            calls.upload(digest, recording.read(node)?).await
        };
        let inputs = stream::iter(claimed).map(send).buffer_unordered(TRANSFERS_MAX).try_collect();
        let own = async {
            if missing.contains(&action.0) {
                calls.upload(action.0, action.1).await
            } else {
                Ok(())
            }
        };
        let ((), ()) = futures_util::try_join!(inputs, own)?;
        // Those have begun earlier, so none waits for this one.
        for other in others {
            let Some(end) = self.uploads.borrow().get(&other).cloned() else { continue };
            end.wait().await;
        }
        self.uploads.borrow_mut().remove(&number).inspect(|end| _ = end.set(()));
        Ok(())
    }

    async fn download(
        &self,
        calls: &Calls<'_>,
        result: &ActionResult,
        is_final: bool,
    ) -> Result<Outputs> {
        let outputs = self.outputs(result, async |tree| calls.download(tree, true).await).await?;
        let logs = [&result.stdout_digest, &result.stderr_digest].map(|log| self.parse(log));
        let files = outputs.files.iter().copied().filter(|_| is_final);
        let blobs = HashSet::<Digest>::from_iter(logs.into_iter().flatten().chain(files));
        let downloads = stream::iter(blobs).map(|digest| calls.download(digest, false));
        downloads.buffer_unordered(TRANSFERS_MAX).map_ok(drop).try_collect::<()>().await?;
        Ok(outputs)
    }

    async fn outputs(
        &self,
        result: &ActionResult,
        read_tree: impl AsyncFn(Digest) -> Result<Bytes>,
    ) -> Result<Outputs> {
        let mut outputs = Outputs::default();
        for file in &result.output_files {
            outputs.files.extend(self.parse(&file.digest));
            outputs.by_path.insert(file.path.clone(), Output::File(self.parse(&file.digest)));
        }
        #[expect(deprecated, reason = "servers before REAPI 2.1 set only these")]
        let older = result.output_file_symlinks.iter().chain(&result.output_directory_symlinks);
        for link in result.output_symlinks.iter().chain(older) {
            outputs.by_path.insert(link.path.clone(), Output::Symlink(link.target.clone()));
        }
        for directory in &result.output_directories {
            let Some(digest) = self.parse(&directory.tree_digest) else { continue };
            let Tree { root, children } = Tree::decode(read_tree(digest).await?)?;
            let files = root.iter().chain(&children).flat_map(|directory| &directory.files);
            outputs.files.extend(files.filter_map(|file| self.parse(&file.digest)));
            outputs.by_path.insert(directory.path.clone(), Output::Directory(root));
        }
        Ok(outputs)
    }

    /// Notes the exit code, or else the first output, that is not as recorded.
    async fn compare(
        &self,
        action: &RecordedAction,
        exit_code: i32,
        outputs: &Outputs,
    ) -> Result<()> {
        let Run { recording, dependencies, tally, .. } = self.run;
        let is_exit_code = exit_code != action.exit_code;
        let text = match action.result {
            _ if is_exit_code => Some(format!("exit code {exit_code}, not {}", action.exit_code)),
            None => None,
            Some(result) => {
                let read_tree = async |tree| {
                    let node = dependencies.parts(result).find(|it| recording.digest(*it) == tree);
                    node.map_or(Ok(Bytes::new()), |node| recording.read(node))
                };
                let recorded = ActionResult::decode(recording.read(result)?)?;
                let (recorded, own) =
                    (self.outputs(&recorded, read_tree).await?.by_path, &outputs.by_path);
                let mut paths = recorded.keys().chain(own.keys());
                paths.find(|path| recorded.get(*path) != own.get(*path)).cloned()
            }
        };
        let difference =
            text.map(|text| Difference { action: action.name.clone(), is_exit_code, text });
        tally.borrow_mut().differences.extend(difference.map(|it| (action.step, it)));
        Ok(())
    }

    fn parse(&self, digest: &Option<reapi::Digest>) -> Option<Digest> {
        digest_from_proto(self.run.recording.function(), digest.as_ref())
    }
}

#[derive(Default)]
struct Outputs {
    by_path: BTreeMap<String, Output>,
    /// Also those in directories.
    files: Vec<Digest>,
}

#[derive(PartialEq)]
enum Output {
    File(Option<Digest>),
    Symlink(String),
    /// Only the root, because servers list the others in different orders.
    Directory(Option<reapi::Directory>),
}
