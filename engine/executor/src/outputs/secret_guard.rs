//! Keeps secrets out of an action's outputs. A test's reports are masked. An artifact must not
//! change, so it is omitted, and its action fails.
//!
//! Text that the action's command or inputs have is public already, and counts as no secret. They
//! are searched only once an output has a match.

use crate::{
    inputs::{
        file_source::{FileContent, FileSource},
        tree::{Node, Tree},
        tree_reader::InputReader,
    },
    outputs::store_file::is_cancelled,
};
use action::{ExecError, PreparedAction, secrets::SecretValues};
use foldhash::HashSet;
use scheduler::WorkerJob;
use std::{fmt, fs::File, path::Path, sync::Arc};

/// Bazel names a test's reports in these. Unlike the mnemonic, the action's digest covers them.
const REPORT_VARIABLES: [&str; 9] = [
    "TEST_INFRASTRUCTURE_FAILURE_FILE",
    "TEST_LOGSPLITTER_OUTPUT_FILE",
    "TEST_UNDECLARED_OUTPUTS_ANNOTATIONS",
    "TEST_UNDECLARED_OUTPUTS_ANNOTATIONS_DIR",
    "TEST_UNDECLARED_OUTPUTS_DIR",
    "TEST_UNDECLARED_OUTPUTS_MANIFEST",
    "TEST_UNDECLARED_OUTPUTS_ZIP",
    "TEST_WARNINGS_OUTPUT_FILE",
    "XML_OUTPUT_FILE",
];

/// The secrets of one run, and where they were found.
pub(crate) struct SecretGuard<'a> {
    inputs: InputReader<'a>,
    job: &'a WorkerJob,
    pub(crate) values: Arc<SecretValues>,
    /// Whether the public pieces have been removed from `values`.
    has_searched_inputs: bool,
    /// Whether the files of the current output are masked instead of omitted.
    pub(crate) is_report: bool,
    /// Whether an artifact has a secret.
    pub(crate) fails_action: bool,
    /// The first artifact, or else the first report, and its secret.
    first: String,
    outputs: usize,
}

impl<'a> SecretGuard<'a> {
    pub(crate) const fn new(
        inputs: InputReader<'a>,
        job: &'a WorkerJob,
        values: Arc<SecretValues>,
    ) -> Self {
        Self {
            inputs,
            job,
            values,
            has_searched_inputs: false,
            is_report: false,
            fails_action: false,
            first: String::new(),
            outputs: 0,
        }
    }

    /// The following calls concern this declared output.
    pub(crate) fn begin_output(&mut self, action: &PreparedAction, path: &str) {
        self.is_report = action.environment.iter().any(|(name, value)| {
            REPORT_VARIABLES.contains(&&**name) && Path::new(path) == Path::new(&**value)
        });
    }

    /// Whether the content, the link target or the name of an output has a secret.
    pub(crate) fn finds(&mut self, output: &str, bytes: &[u8]) -> Result<bool, ExecError> {
        let is_log = self.is_report;
        self.search(output, |values| Ok(values.find(bytes, is_log).map(str::to_owned)))
    }

    /// As [`Self::finds`], for the first `size` bytes of a file.
    pub(crate) fn finds_in_file(
        &mut self,
        output: &str,
        file: &File,
        size: u64,
    ) -> Result<bool, ExecError> {
        let cancel = &self.job.cancel;
        let is_log = self.is_report;
        self.search(output, |values| {
            Ok(values.find_in_file(file, size, is_log, || is_cancelled(cancel))?.map(str::to_owned))
        })
    }

    /// `find` returns the name of a secret.
    fn search(
        &mut self,
        output: &str,
        find: impl Fn(&SecretValues) -> Result<Option<String>, ExecError>,
    ) -> Result<bool, ExecError> {
        let mut found = find(&self.values)?;
        if found.is_some() && !self.has_searched_inputs {
            self.values = Arc::new(self.values.without(&self.public_pieces()?)?);
            self.has_searched_inputs = true;
            found = find(&self.values)?;
        }
        Ok(found.map(|secret| self.record(output, &secret)).is_some())
    }

    /// The pieces that the command or the inputs have. Those come from the CAS, because the action
    /// may have written a secret into its own copies.
    fn public_pieces(&self) -> Result<HashSet<usize>, ExecError> {
        let Self { inputs, job, values, .. } = self;
        let action: &PreparedAction = &job.attempt.action;
        let variables = action.environment.iter().flat_map(|(name, value)| [name, value]);
        let outputs = action.outputs.paths.iter().map(|output| &output.location);
        let texts = action.arguments.iter().chain(variables).chain(outputs);
        let mut public: HashSet<_> =
            texts.flat_map(|text| values.pieces_in(text.as_bytes())).collect();
        let root = inputs.read(action)?;
        let mut pending: Vec<&Tree> = vec![&root];
        let mut seen = HashSet::default();
        let mut files = Vec::new();
        while let Some(tree) = pending.pop() {
            for entry in &tree.entries {
                public.extend(values.pieces_in(entry.name.as_bytes()));
                match &entry.node {
                    Node::File(file) => files.push(file.digest),
                    Node::Symlink(target) => public.extend(values.pieces_in(target.as_bytes())),
                    Node::Directory(child) => {
                        pending.extend(seen.insert(child.digest).then_some(&**child))
                    }
                }
            }
        }
        files.sort_unstable();
        files.dedup();
        let mut source = FileSource::new(&action.blobs, files.clone(), &[]);
        for digest in files {
            if is_cancelled(&job.cancel) {
                return Err(ExecError::Cancelled);
            }
            match source.next()? {
                FileContent::Bytes(bytes) => public.extend(values.pieces_in(&bytes)),
                FileContent::Stored(path) => {
                    let file = source.use_stored(digest, &path, |path| File::open(path))?;
                    for window in values.windows(&file, digest.size()) {
                        public.extend(values.pieces_in(&window?));
                    }
                }
            }
        }
        Ok(public)
    }

    fn record(&mut self, output: &str, secret: &str) {
        self.outputs += 1;
        if self.first.is_empty() || !self.is_report && !self.fails_action {
            self.first = format!("output {output:?} contains the value of the secret {secret}");
        }
        self.fails_action |= !self.is_report;
    }
}

impl fmt::Display for SecretGuard<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outputs {
            0 => return Ok(()),
            1 => out.write_str(&self.first)?,
            all => write!(out, "{} ({all} outputs have a secret)", self.first)?,
        }
        out.write_str(match self.fails_action {
            true => ", so it was not stored and the action fails",
            false => ", so it is masked, or omitted if the value is in a name",
        })
    }
}
