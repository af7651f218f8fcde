//! Has the Python of a run compile its sources again, to tell which bytecode may be kept.
//!
//! Bytecode does not repeat the compiler's warnings, which a later run may make errors. And a run
//! may have compiled other text than the input, through an import hook or a moved file. Only the
//! compiler can rule out both, whatever its version. The node remembers what it has confirmed.

use crate::run::{
    context::WorkerContext,
    python_bytecode::{Bytecode, Module, NewBytecode},
    run_command::{keep_or_end, spawn},
    slot::WorkerSlot,
};
use action::ExecError;
use base::digest::Digest;
use parking_lot::Mutex;
use proto::node::WarmStart;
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
/// They take at most 26 MiB.
const CONFIRMED_MAX: usize = 400_000;

/// The keys of the modules that an interpreter has confirmed on this node.
#[derive(Default)]
pub(crate) struct ConfirmedModules(Mutex<HashSet<Digest>>);

impl ConfirmedModules {
    fn contains(&self, key: &Digest) -> bool {
        self.0.lock().contains(key)
    }

    /// A full set starts again, which costs one more check of each module.
    fn insert(&self, key: Digest) {
        let mut keys = self.0.lock();
        if keys.len() >= CONFIRMED_MAX {
            keys.clear();
        }
        keys.insert(key);
    }
}

/// The check after one run, none of whose processes is alive.
pub(super) struct BytecodeCheck<'a> {
    pub(super) context: &'a WorkerContext,
    pub(super) job: &'a WorkerJob,
    pub(super) slot: &'a mut WorkerSlot,
    pub(super) bytecode: &'a Bytecode<'a>,
    /// Covers the platform, and the Pythons among the inputs.
    pub(super) interpreter_key: Digest,
    pub(super) report: &'a mut WarmStart,
}

impl BytecodeCheck<'_> {
    /// Gives a hash to those of `files` that an interpreter confirms, and returns their number.
    /// `libraries` are the scratch directories that may have the bytecode of a standard library.
    pub(super) fn bind_confirmed(
        &mut self,
        mut files: Vec<NewBytecode<'_>>,
        libraries: &[String],
    ) -> Result<usize, ExecError> {
        let count = files.len();
        for library in libraries {
            let Some(python) = files.iter().find_map(|it| it.interpreter(library)) else {
                continue;
            };
            let is_own =
                |it: &mut NewBytecode<'_>| it.interpreter(library).as_ref() == Some(&python);
            let mut own: Vec<_> = files.extract_if(.., is_own).collect();
            own.retain(|file| !self.bind(&python, file));
            if !own.is_empty() {
                self.confirm(&python, &own)?;
                files.extend(own.into_iter().filter(|file| !self.bind(&python, file)));
            }
        }
        Ok(count - files.len())
    }

    /// Returns whether the file was confirmed, and has its hash now.
    fn bind(&self, python: &str, file: &NewBytecode<'_>) -> bool {
        self.bytecode.read_module(file).is_some_and(|module| {
            self.context.confirmed_modules.contains(&self.key(python, file, &module))
                && self.bytecode.bind(file.path, &module).is_ok()
        })
    }

    /// All that a verdict depends on. A Python among the inputs has another path in each test.
    fn key(&self, python: &str, file: &NewBytecode<'_>, module: &Module) -> Digest {
        let python = if python.starts_with(self.bytecode.exec_root_path) { "" } else { python };
        let [source, code] = [&module.source, &module.code].map(|it| Digest::of(it));
        let key = format!("{} {} {source} {code} {python}", self.interpreter_key, file.level);
        Digest::of(key.as_bytes())
    }

    /// Asks `python` about the files, and remembers those that it confirms.
    fn confirm(&mut self, python: &str, files: &[NewBytecode<'_>]) -> Result<(), ExecError> {
        let owner = self.context.slot_owner(self.slot.number);
        let create = || self.context.create_output_file(owner);
        let streams = [create()?, create()?];
        let keys = self.write_requests(python, files, &streams[1])?;
        self.run(python.to_owned(), &streams)?;
        let mut verdicts = vec![0; keys.len().min(streams[0].metadata()?.len() as usize)];
        streams[0].read_exact_at(&mut verdicts, 0)?;
        self.report.modules_checked += verdicts.len() as u32;
        for (key, _) in keys.into_iter().zip(verdicts).filter(|(_, it)| *it == b'1') {
            self.context.confirmed_modules.insert(key);
        }
        Ok(())
    }

    /// Returns the key of each request.
    fn write_requests(
        &self,
        python: &str,
        files: &[NewBytecode<'_>],
        requests: &File,
    ) -> io::Result<Vec<Digest>> {
        let (mut writer, mut keys, mut bytes) = (BufWriter::new(requests), Vec::new(), 0);
        for file in files {
            let Some(module) = self.bytecode.read_module(file) else { continue };
            bytes += module.source.len() + module.code.len();
            if bytes > REQUEST_BYTES_MAX {
                break;
            }
            writeln!(writer, "{} {} {}", file.level, module.source.len(), module.code.len())?;
            writer.write_all(&module.source)?;
            writer.write_all(&module.code)?;
            keys.push(self.key(python, file, &module));
        }
        writer.flush().map(|()| keys)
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
