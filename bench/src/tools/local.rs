//! Generates input trees on this machine, and runs actions in a plain directory.

use std::{
    env,
    fs::{self, File, Permissions},
    io::Write,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::{self, Command},
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use prost::Message;
use proto::reapi;
use uuid::Uuid;

use super::{
    Blobs,
    outcome::{Output, Outputs, ToolOutcome},
    table::GENERATOR_PREAMBLE,
};
use crate::inputs::tree::{Entry, Tree, Uploads};
use load::payload::digest_of;

/// The modification time of inputs on a node: 2000-01-01.
const INPUT_TIME: Duration = Duration::from_secs(946_684_800);

/// A new directory in `TMPDIR` that is removed when it is dropped.
pub(super) struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn new() -> Result<Self> {
        let path = env::temp_dir().join(format!("reapi-load-{}", Uuid::new_v4()));
        fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        Ok(Self(path))
    }

    pub(super) fn with_inputs(root: &reapi::Digest, blobs: &Blobs) -> Result<Self> {
        let directory = Self::new()?;
        write_tree(&directory.0, root, blobs)
            .with_context(|| format!("writing inputs to {}", directory.0.display()))?;
        Ok(directory)
    }

    /// Keeps the writeback of the inputs out of a measurement.
    pub(super) fn sync_file_system(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(File::open(&self.0)?)?)
    }

    /// A command that fails is an error. Otherwise a missing tool would fail in the same way
    /// everywhere, and pass the comparison.
    pub(super) fn run(&self, command: &reapi::Command) -> Result<ToolOutcome> {
        for parent in command.output_paths.iter().filter_map(|path| Path::new(path).parent()) {
            fs::create_dir_all(self.0.join(parent))?;
        }
        let mut process = Command::new(&command.arguments[0]);
        process.args(&command.arguments[1..]).env_clear();
        for variable in &command.environment_variables {
            process.env(&variable.name, &variable.value);
        }
        let started = Instant::now();
        let stdout = self.run_successfully(&mut process)?;
        let mut outcome =
            ToolOutcome { stdout, wall_time: started.elapsed(), ..Default::default() };
        for path in command.output_paths.iter().filter(|path| self.0.join(path).exists()) {
            self.read_output(path, &mut outcome.outputs)?;
        }
        Ok(outcome)
    }

    /// Returns the command's stdout.
    fn run_successfully(&self, command: &mut Command) -> Result<Vec<u8>> {
        let process::Output { status, stdout, stderr } = command.current_dir(&self.0).output()?;
        ensure!(
            status.success(),
            "the command failed ({status}); if a tool is missing, run scripts/install tools\n{}",
            String::from_utf8_lossy(&[stdout, stderr].concat())
        );
        Ok(stdout)
    }

    fn read_output(&self, path: &str, outputs: &mut Outputs) -> Result<()> {
        let absolute = self.0.join(path);
        let metadata = absolute.symlink_metadata()?;
        let output = if metadata.is_symlink() {
            Output::Symlink(absolute.read_link()?.display().to_string())
        } else if metadata.is_dir() {
            for entry in absolute.read_dir()? {
                self.read_output(&format!("{path}/{}", entry?.file_name().display()), outputs)?;
            }
            Output::Directory
        } else {
            let is_executable = metadata.permissions().mode() & 0o100 != 0;
            Output::File { digest: Some(digest_of(&fs::read(absolute)?)), is_executable }
        };
        outputs.insert(path.to_owned(), output);
        Ok(())
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// Runs a script in an empty directory, and returns the files that it leaves there.
pub(super) fn generate_tree(script: &str, uploads: &mut Uploads) -> Result<Tree> {
    let directory = ScratchDirectory::new()?;
    let script = format!("{GENERATOR_PREAMBLE}\n{script}");
    directory.run_successfully(Command::new("bash").args(["-euo", "pipefail", "-c", &script]))?;
    read_tree(&directory.0, uploads)
}

/// Keeps relative symlinks. Follows absolute ones, and skips them if they dangle.
fn read_tree(directory: &Path, uploads: &mut Uploads) -> Result<Tree> {
    let mut tree = Tree::default();
    for child in directory.read_dir()? {
        let child = child?;
        let path = child.path();
        let entry = match path.read_link() {
            Ok(target) if target.is_relative() => Entry::Symlink(target.display().to_string()),
            Ok(_) if !path.exists() => continue,
            _ if path.is_dir() => Entry::Directory(read_tree(&path, uploads)?),
            _ => {
                let content =
                    fs::read(&path).with_context(|| format!("reading {}", path.display()));
                Entry::File(uploads.add(content?.into()))
            }
        };
        tree.insert(&child.file_name().to_string_lossy(), entry);
    }
    Ok(tree)
}

fn write_tree(path: &Path, digest: &reapi::Digest, blobs: &Blobs) -> Result<()> {
    let content = |digest: &reapi::Digest| blobs[&digest.hash].pieces[0].clone();
    let set_metadata = |file: File| {
        file.set_permissions(Permissions::from_mode(0o755))?;
        file.set_modified(UNIX_EPOCH + INPUT_TIME)
    };
    let directory = reapi::Directory::decode(content(digest))?;
    for node in directory.files {
        let mut file = File::create(path.join(node.name))?;
        file.write_all(&content(&node.digest.unwrap_or_default()))?;
        set_metadata(file)?;
    }
    for node in directory.symlinks {
        symlink(node.target, path.join(node.name))?;
    }
    for node in directory.directories {
        let child = path.join(node.name);
        fs::create_dir(&child)?;
        write_tree(&child, &node.digest.unwrap_or_default(), blobs)?;
    }
    Ok(set_metadata(File::open(path)?)?)
}
