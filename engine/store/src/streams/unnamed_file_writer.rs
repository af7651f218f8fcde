//! Gathers bytes and writes them to a file without a name, on the core that serves the connection.

use crate::blob::Result;
use base::checksums::{BlockChecksummer, BlockChecksums};
use runtime::{Env, buffer_pool::PooledBuffer, disk::UnnamedFile};
use std::rc::Rc;

/// A file that is being written. If it is dropped, it leaves nothing.
pub(crate) struct UnnamedFileWriter {
    env: Rc<Env>,
    file: UnnamedFile,
    buffer: PooledBuffer,
    /// Of the bytes that are written.
    checksums: BlockChecksummer,
    written_bytes: u64,
}

impl UnnamedFileWriter {
    /// Writes to an empty file.
    pub(crate) fn new(env: Rc<Env>, file: UnnamedFile) -> Self {
        let (buffer, checksums) = (env.disk.write_buffer(), BlockChecksummer::default());
        Self { env, file, buffer, checksums, written_bytes: 0 }
    }

    /// Takes the next bytes and writes the buffers that they fill.
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let copied = self.buffer.fill_from(bytes);
            bytes = &bytes[copied..];
            if self.buffer.is_full() {
                self.write_buffer().await?;
            }
        }
        Ok(())
    }

    /// Writes the rest. Returns the file and the checksums of what is in it.
    pub(crate) async fn finish(mut self) -> Result<(UnnamedFile, BlockChecksums)> {
        self.write_buffer().await?;
        Ok((self.file, self.checksums.finish()))
    }

    async fn write_buffer(&mut self) -> Result<()> {
        let full = std::mem::replace(&mut self.buffer, self.env.disk.write_buffer());
        let length = full.filled().len() as u64;
        let checksums = std::mem::take(&mut self.checksums);
        let (disk, pieces) = (&self.env.disk, vec![full.into_bytes()]);
        let written = disk.write_unnamed_file(&self.file, pieces, self.written_bytes, checksums);
        self.checksums = written.await?;
        self.written_bytes += length;
        Ok(())
    }
}
