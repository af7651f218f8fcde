//! Encodes a [`DirectoryPlan`] as the image of a diff layer. An action sees the same inputs as if
//! [`tree_writer`](super::tree_writer) had created them.

use crate::{
    ExecError,
    inputs::{
        blob_pins::BlobPins,
        counts::ActionInputCounts,
        directory_plan::DirectoryPlan,
        file_source::{FileContent, FileSource},
        tree::{InputFile, Node},
        tree_writer::file_mode,
    },
};
use cache::Cas;
use sandbox::{ImageNode, LayerImage};

/// Encodes one plan.
pub(crate) struct ImageWriter<'a> {
    pub(crate) image: &'a mut LayerImage,
    /// For the large files, which become stubs.
    pub(crate) pins: &'a mut BlobPins,
    pub(crate) counts: &'a mut ActionInputCounts,
}

impl ImageWriter<'_> {
    /// Returns the plan's top directory.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`, `Disk`.
    pub(crate) fn encode(
        mut self,
        plan: &DirectoryPlan<'_>,
        blobs: &Cas,
    ) -> Result<ImageNode, ExecError> {
        let mut files = Vec::new();
        plan.list_files(&mut files);
        self.add_directory(plan, &mut FileSource::new(blobs, files, &[]))
    }

    fn add_directory(
        &mut self,
        plan: &DirectoryPlan<'_>,
        source: &mut FileSource<'_>,
    ) -> Result<ImageNode, ExecError> {
        // The image adds `.` and `..`.
        let count = plan.whiteouts.len() + plan.leaves.len() + plan.subdirectories.len() + 2;
        let mut entries = Vec::with_capacity(count);
        entries.extend(plan.whiteouts.iter().map(|name| (&**name, self.image.add_whiteout())));
        for entry in &plan.leaves {
            match &entry.node {
                Node::File(file) => entries.push((&entry.name, self.add_file(file, source)?)),
                Node::Symlink(target) => {
                    entries.push((&entry.name, self.image.add_symlink(target)));
                }
                Node::Directory(_) => {}
            }
        }
        for (name, plan) in &plan.subdirectories {
            entries.push((name, self.add_directory(plan, source)?));
        }
        Ok(self.image.add_directory(&plan.lower, entries))
    }

    fn add_file(
        &mut self,
        &InputFile { digest, is_executable, .. }: &InputFile,
        source: &mut FileSource<'_>,
    ) -> Result<ImageNode, ExecError> {
        let mode = file_mode(is_executable);
        match source.next()? {
            FileContent::Bytes(bytes) => {
                self.counts.copied.add_file(digest.size());
                Ok(self.image.add_file(mode, &bytes))
            }
            FileContent::Stored(path) => {
                let data = source.use_stored(digest, &path, |path| self.pins.pin(digest, path))?;
                self.counts.linked.add_file(digest.size());
                Ok(self.image.add_stub(mode, digest.size(), &data))
            }
        }
    }
}
