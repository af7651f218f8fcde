//! Has the Python of a run compile its sources again, to tell which bytecode may be kept.
//!
//! Bytecode does not repeat the compiler's warnings, which a later run may make errors. And a run
//! may have compiled other text than the input, through an import hook or a moved file. Only the
//! compiler can rule out both, whatever its version.

use crate::run::{
    context::WorkerContext,
    python_bytecode::{Bytecode, NewBytecode},
    run_command::{keep_or_end, spawn},
    slot::WorkerSlot,
};
use action::ExecError;
use sandbox::LaunchOptions;
use scheduler::WorkerJob;
use std::{
    collections::HashSet,
    fs::File,
    io::{self, BufWriter, Write},
    os::{fd::AsFd, unix::fs::FileExt},
    time::Duration,
};

/// Without the action's variables, packages and caches, and with all warnings as errors.
const ARGUMENTS: [&str; 7] =
    ["-I", "-S", "-B", "-bb", "-Werror", "-c", include_str!("check_bytecode.py")];
/// For one interpreter. What it has not reached is checked after a later run.
const CHECK_TIME_MAX: Duration = Duration::from_secs(60);
const REQUEST_BYTES_MAX: usize = 256 << 20;

/// The check after one run, none of whose processes is alive.
pub(super) struct BytecodeCheck<'a> {
    pub(super) context: &'a WorkerContext,
    pub(super) job: &'a WorkerJob,
    pub(super) slot: &'a mut WorkerSlot,
    pub(super) bytecode: &'a Bytecode<'a>,
}

impl BytecodeCheck<'_> {
    /// Gives a hash to those of `files` that an interpreter confirms. `libraries` are the scratch
    /// directories that may have the bytecode of a standard library.
    pub(super) fn bind_confirmed(
        &mut self,
        mut files: Vec<NewBytecode<'_>>,
        libraries: &[String],
    ) -> Result<(), ExecError> {
        for library in libraries {
            let Some(python) = files.iter().find_map(|it| it.interpreter(library)) else {
                continue;
            };
            let owner = self.context.slot_owner(self.slot.number);
            let create = || self.context.create_output_file(owner);
            let streams = [create()?, create()?];
            let own = files.iter().filter(|it| it.interpreter(library).as_ref() == Some(&python));
            let hashes = self.write_requests(own, &streams[1])?;
            self.run(python, &streams)?;
            let mut verdicts = vec![0; hashes.len().min(streams[0].metadata()?.len() as usize)];
            streams[0].read_exact_at(&mut verdicts, 0)?;
            let confirmed = hashes.into_iter().zip(verdicts).filter(|(_, it)| *it == b'1');
            let mut bound = HashSet::new();
            for ((path, hash), _) in confirmed {
                self.bytecode.bind(path, hash);
                bound.insert(path);
            }
            files.retain(|it| !bound.contains(it.path));
        }
        Ok(())
    }

    /// Returns the path of each request's bytecode, and the hash of its source.
    fn write_requests<'a, 'b: 'a>(
        &self,
        files: impl Iterator<Item = &'a NewBytecode<'b>>,
        requests: &File,
    ) -> io::Result<Vec<(&'b str, u64)>> {
        let (mut writer, mut hashes, mut bytes) = (BufWriter::new(requests), Vec::new(), 0);
        for file in files {
            let Some((source, code, hash)) = self.bytecode.read_with_source(file) else { continue };
            bytes += source.len() + code.len();
            if bytes > REQUEST_BYTES_MAX {
                break;
            }
            writeln!(writer, "{} {} {}", file.level, source.len(), code.len())?;
            writer.write_all(&source)?;
            writer.write_all(&code)?;
            hashes.push((file.path, hash));
        }
        writer.flush().map(|()| hashes)
    }

    /// In a sandbox like the action's, without a network. It may fail or be missing.
    fn run(&mut self, python: String, streams: &[File; 2]) -> Result<(), ExecError> {
        let (context, action) = (self.context, &*self.job.attempt.action);
        let (mut spec, _devices) = context.sandbox_with_devices(self.slot, action, true)?;
        spec.arguments = [python].into_iter().chain(ARGUMENTS.map(String::from)).collect();
        spec.host_network = false;
        let cpus = context.take_cpus(action);
        spec.cpus.clone_from(&cpus.numbers);
        let owner = context.slot_owner(self.slot.number);
        let mut cgroup = self.slot.prepare_cgroup(&context.sandboxes, action, owner)?;
        let spawner = &context.sandboxes.spawner;
        let mut child = spawn(spawner, &spec, streams, LaunchOptions::default(), &mut cgroup)?;
        let ended = child.wait_for_action(Some(CHECK_TIME_MAX), Some(self.job.cancel.as_fd()));
        drop(keep_or_end(child, ended.is_ok()));
        ended.map(drop).map_err(|error| ExecError::WorkerFailed(error.to_string()))
    }
}
