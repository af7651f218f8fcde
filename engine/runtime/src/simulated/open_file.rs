//! An open file of a simulated machine.

use crate::simulated::{
    SimulatedKernel, SimulatedMachine,
    disk_model::PAGE_BYTES,
    fault_plan::{Fault, SystemCall},
};
use rustix::io::Errno;
use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// A descriptor. Clones share one open file.
#[derive(Clone, Debug)]
pub struct SimulatedFile(Arc<OpenFileState>);

#[derive(Debug)]
pub struct OpenFileState {
    pub world: SimulatedMachine,
    /// `None` for a directory.
    pub(crate) inode: Option<u64>,
    /// The process that opened it.
    pub(crate) boot: u64,
    /// Failed syncs that this descriptor has reported or that happened before it was opened: of the
    /// disk, and of the file.
    pub(crate) seen_disk_failures: AtomicU64,
    pub(crate) seen_file_failures: AtomicU64,
}

impl Drop for OpenFileState {
    fn drop(&mut self) {
        let mut kernel = self.world.kernel();
        if kernel.process != self.boot {
            return;
        }
        if let Some(number) = self.inode
            && let Ok(inode) = kernel.disk.inode(number)
        {
            inode.open_count -= 1;
        }
    }
}

impl SimulatedFile {
    pub fn new(opening: OpenFileState) -> Self {
        Self(Arc::new(opening))
    }

    fn kernel(&self) -> std::sync::MutexGuard<'_, SimulatedKernel> {
        self.0.world.kernel()
    }

    pub(crate) fn machine(&self) -> SimulatedMachine {
        self.0.world.clone()
    }

    fn inode(&self) -> io::Result<u64> {
        self.0.inode.ok_or_else(|| Errno::ISDIR.into())
    }

    pub fn reopen(&self) -> io::Result<Self> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Open)?;
        let number = self.inode()?;
        kernel.disk.inode(number)?.open_count += 1;
        Ok(self.0.world.open_file(&kernel, Some(number)))
    }

    pub fn link(&self, path: &Path) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Rename)?;
        self.0.world.link(&mut kernel, self.inode()?, path)
    }

    pub fn read_exact_at(&self, into: &mut [u8], position: u64) -> io::Result<()> {
        let mut filled = 0;
        while filled < into.len() {
            let at = position + filled as u64;
            match self.read(&mut into[filled..], at, SystemCall::Read) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => filled += count,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    pub fn read_all(&self) -> io::Result<Vec<u8>> {
        let length = usize::try_from(self.length()?).expect("a simulated file is small");
        let mut bytes = vec![0; length];
        self.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    pub(crate) fn read_cached_at(&self, into: &mut [u8], position: u64) -> Result<usize, Errno> {
        self.read(into, position, SystemCall::ReadCached)
    }

    fn read(&self, into: &mut [u8], position: u64, call: SystemCall) -> Result<usize, Errno> {
        let mut kernel = self.kernel();
        let short = match kernel.next_fault(call) {
            Some(Fault::Error(error)) => return Err(error),
            Some(Fault::Partial) => true,
            None => false,
        };
        let SimulatedKernel { disk, random, .. } = &mut *kernel;
        let inode = self.0.inode.and_then(|number| disk.inode(number).ok());
        let inode = inode.ok_or(Errno::BADF)?;
        let bytes = inode.bytes();
        let begin = usize::try_from(position).unwrap_or(usize::MAX).min(bytes.len());
        let mut count = into.len().min(bytes.len() - begin);
        if short && count > 1 {
            count = 1 + random.index(count - 1);
        }
        let mut pages = begin / PAGE_BYTES..(begin + count).div_ceil(PAGE_BYTES);
        if count > 0 && pages.any(|page| inode.bad_pages.contains(&page)) {
            return Err(Errno::IO);
        }
        into[..count].copy_from_slice(&bytes[begin..begin + count]);
        Ok(count)
    }

    pub fn write_all_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            match self.write_some_at(&bytes[written..], position + written as u64) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write_some_at(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        let mut kernel = self.kernel();
        let short = match kernel.next_fault(SystemCall::Write) {
            Some(Fault::Error(error)) => return Err(error.into()),
            Some(Fault::Partial) => true,
            None => false,
        };
        let left = kernel.free_pages();
        let SimulatedKernel { disk, random, .. } = &mut *kernel;
        let inode = disk.inode(self.inode()?)?;
        let position = usize::try_from(position).map_err(|_| Errno::FBIG)?;
        // Writes as much as the disk has room for.
        let end = usize::try_from(inode.pages() + left).unwrap_or(usize::MAX / PAGE_BYTES);
        let mut count = bytes.len().min((end * PAGE_BYTES).saturating_sub(position));
        if count == 0 && !bytes.is_empty() {
            return Err(Errno::NOSPC.into());
        }
        if short && count > 1 {
            count = 1 + random.index(count - 1);
        }
        inode.write(&bytes[..count], position);
        inode.mtime = self.0.world.time.seconds();
        Ok(count)
    }

    pub fn length(&self) -> io::Result<u64> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        Ok(kernel.disk.inode(self.inode()?)?.length() as u64)
    }

    pub fn mtime(&self) -> io::Result<i64> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        Ok(kernel.disk.inode(self.inode()?)?.mtime)
    }

    pub(crate) fn inode_identity(&self) -> io::Result<(u64, u64)> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        Ok((kernel.device, self.inode()?))
    }

    pub fn link_count(&self) -> io::Result<u64> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        let inode = kernel.disk.inode(self.inode()?)?;
        Ok(u64::from(inode.links + inode.action_links))
    }

    pub fn set_length(&self, length: u64) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Write)?;
        let length = usize::try_from(length).map_err(|_| Errno::FBIG)?;
        kernel.disk.inode(self.inode()?)?.set_length(length);
        Ok(())
    }

    /// fchmod(2). The simulation does not keep modes.
    pub(crate) fn change_status(&self) -> io::Result<()> {
        self.kernel().check_call(SystemCall::Stat)
    }

    /// futimens(2).
    pub(crate) fn set_mtime(&self, seconds: i64) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        kernel.disk.inode(self.inode()?)?.mtime = seconds;
        Ok(())
    }

    pub fn drop_page_cache(&self) {
        let mut kernel = self.kernel();
        if let Some(number) = self.0.inode
            && !kernel.halted
            && let Ok(inode) = kernel.disk.inode(number)
        {
            inode.drop_clean_pages();
        }
    }

    pub fn sync(&self) -> io::Result<()> {
        let mut kernel = self.kernel();
        let number = self.inode()?;
        let failed = kernel.check_call(SystemCall::Sync);
        let SimulatedKernel { disk, random, halted, .. } = &mut *kernel;
        match &failed {
            Err(_) if !*halted => disk.fail_sync(Some(number), random),
            Err(_) => {}
            Ok(()) => disk.sync(number),
        }
        let failures = disk.inode(number)?.write_back_failures;
        let seen = self.0.seen_file_failures.swap(failures, Ordering::Relaxed);
        failed?;
        if seen < failures { Err(Errno::IO.into()) } else { Ok(()) }
    }

    pub(crate) fn sync_names(&self) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Sync)?;
        kernel.disk.sync_names();
        Ok(())
    }

    pub fn sync_file_system(&self) -> io::Result<()> {
        let mut kernel = self.kernel();
        let failed = kernel.check_call(SystemCall::Sync);
        let SimulatedKernel { disk, random, halted, .. } = &mut *kernel;
        match &failed {
            Err(_) if !*halted => disk.fail_sync(None, random),
            Err(_) => {}
            Ok(()) => disk.sync_all(),
        }
        let failures = disk.write_back_failures;
        let seen = self.0.seen_disk_failures.swap(failures, Ordering::Relaxed);
        failed?;
        if seen < failures { Err(Errno::IO.into()) } else { Ok(()) }
    }
}
