//! Reports the inputs that actions write to on their overlays, also those that are gone by the end
//! of the run. fanotify does that passively, so an action's system calls are not disturbed.
//!
//! 1. Each file of a lower layer has a [mark](super::marks::mark_input), which a copy-up keeps.
//! 2. The kernel queues an event for each written file of an overlay. It keeps the file alive.
//! 3. [`WriteWatch::written_input`] reads the queue, and looks for the mark on each file.
//! 4. A write through a mapping has no event. So when an input that was open for writing is closed,
//!    its content is compared with its mark.

use std::{
    collections::HashMap,
    fs, io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use nix::{
    errno::Errno,
    libc,
    sys::fanotify::{EventFFlags, Fanotify, FanotifyEvent, InitFlags, MarkFlags, MaskFlags},
};

use crate::{InputMark, OVERLAY_ROOT, overlay::marks::read_input_mark};

/// A queue of events. Slots share them, because a user may have only 128.
#[derive(Debug)]
pub struct WriteQueue {
    events: Fanotify,
    has_changed: ContentCheck,
    /// What the events have shown so far, by the device of each watched overlay. Locked while
    /// events are read, so that a slot also learns of those that another one has taken.
    overlays: Mutex<HashMap<u64, Finding>>,
}

/// Whether the content of an input differs from its mark.
type ContentCheck = fn(BorrowedFd<'_>, InputMark) -> io::Result<bool>;

/// The path of a written input, or why events were lost.
type Finding = Result<Option<String>, String>;

/// The watch on one overlay.
#[derive(Debug)]
pub struct WriteWatch {
    queue: Arc<WriteQueue>,
    device: u64,
    /// Keeps the overlay, so that no other one gets its device number.
    _directory: OwnedFd,
}

impl WriteQueue {
    /// Creates a queue, which needs `CAP_SYS_ADMIN` on the host.
    ///
    /// # Errors
    /// As fanotify_init(2).
    pub fn new(has_changed: ContentCheck) -> io::Result<Arc<Self>> {
        // The kernel merges the events of a file, and the queue is read while actions run.
        let flags =
            InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_UNLIMITED_QUEUE;
        // Opening a file on which an action has a lease must not block.
        let file_flags =
            EventFFlags::O_CLOEXEC | EventFFlags::O_LARGEFILE | EventFFlags::O_NONBLOCK;
        let events = Fanotify::init(flags, file_flags)
            .map_err(|error| io::Error::other(format!("can't use fanotify: {error}")))?;
        Ok(Arc::new(Self { events, has_changed, overlays: Mutex::default() }))
    }

    /// Watches the overlay that has this directory, until it is unmounted.
    ///
    /// # Errors
    /// As fanotify_mark(2).
    pub fn watch(self: &Arc<Self>, directory: impl AsFd) -> io::Result<WriteWatch> {
        let directory = directory.as_fd().try_clone_to_owned()?;
        let device = rustix::fs::fstat(&directory)?.st_dev;
        let flags = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM;
        let mask = MaskFlags::FAN_MODIFY | MaskFlags::FAN_CLOSE_WRITE;
        self.events.mark(flags, mask, &directory, Some("."))?;
        self.overlays().insert(device, Ok(None));
        Ok(WriteWatch { queue: self.clone(), device, _directory: directory })
    }

    fn overlays(&self) -> MutexGuard<'_, HashMap<u64, Finding>> {
        self.overlays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the queue, and returns the findings.
    fn read(&self) -> MutexGuard<'_, HashMap<u64, Finding>> {
        let mut overlays = self.overlays();
        if let Err(error) = self.read_into(&mut overlays) {
            // The lost event may be one of any overlay.
            let open = overlays.values_mut().filter(|finding| **finding == Ok(None));
            open.for_each(|finding| *finding = Err(error.to_string()));
        }
        overlays
    }

    fn read_into(&self, overlays: &mut HashMap<u64, Finding>) -> io::Result<()> {
        // Only those that are queued now, because an action that writes in a loop keeps it filled.
        let queued_bytes = rustix::io::ioctl_fionread(&self.events)?;
        let mut left = queued_bytes as usize / size_of::<libc::fanotify_event_metadata>();
        while left > 0 {
            let events = self.events.read_events()?;
            left = left.saturating_sub(events.len().max(1));
            events.iter().try_for_each(|event| self.examine(event, overlays))?;
        }
        Ok(())
    }

    fn examine(
        &self,
        event: &FanotifyEvent,
        overlays: &mut HashMap<u64, Finding>,
    ) -> io::Result<()> {
        let file = event.fd().ok_or(Errno::EOVERFLOW)?;
        let Some(mark) = read_input_mark(file)? else { return Ok(()) };
        let device = rustix::fs::fstat(file)?.st_dev;
        let Some(finding @ Ok(None)) = overlays.get_mut(&device) else { return Ok(()) };
        if event.mask().contains(MaskFlags::FAN_MODIFY) || (self.has_changed)(file, mark)? {
            *finding = Ok(Some(path_in_root(file)));
        }
        Ok(())
    }
}

/// The last path of a file, from the action's root. It is only for messages.
fn path_in_root(file: BorrowedFd<'_>) -> String {
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
    let path = path.to_string_lossy();
    let path = path.strip_suffix(" (deleted)").unwrap_or(&path);
    let roots = [crate::EXEC_ROOT.to_owned(), format!("/{OVERLAY_ROOT}")];
    let path = roots.iter().find_map(|root| path.strip_prefix(root)).unwrap_or(path);
    path.trim_start_matches('/').to_owned()
}

impl WriteWatch {
    /// The path of an input that the action has written to so far.
    ///
    /// # Errors
    /// An event was lost.
    pub fn written_input(&self) -> io::Result<Option<String>> {
        let finding =
            self.queue.read().get(&self.device).cloned().ok_or(io::ErrorKind::NotFound)?;
        finding.map_err(io::Error::other)
    }
}

impl Drop for WriteWatch {
    /// Unread events would keep the overlay mounted.
    fn drop(&mut self) {
        self.queue.overlays().remove(&self.device);
        drop(self.queue.read());
    }
}
