//! Detects which input files an action uses, with one inotify watch for each file.
//!
//! Unlike fanotify, this needs no privileges, and works for overlays and copies alike: either way,
//! no other action has the same inodes. A watch ends with its first event, so the events of a run
//! fit the kernel's queue and are read at its end. Actions share the limits of inotify with the
//! node, so the node takes at most half of the instances and watches.

use crate::inputs::{
    tree::Tree,
    unused::observation::{InputKind, WatchedInput, list_inputs},
};
use parking_lot::{Mutex, MutexGuard};
use rustix::{
    fd::{AsRawFd, BorrowedFd, OwnedFd},
    fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags},
    io::Errno,
};
use std::{collections::HashSet, fs, mem::MaybeUninit, sync::Arc};

/// Linking or renaming a file uses its content without opening it.
const USES: WatchFlags = WatchFlags::OPEN
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::MOVE_SELF);
const EVENT_BUFFER_BYTES: usize = 16 << 10;

/// The inotify instances and watches that a node may use.
#[derive(Debug)]
pub(super) struct Watchers(Mutex<Available>);

#[derive(Debug)]
struct Available {
    /// Instances without watches. They are reused, because closing one takes milliseconds.
    idle: Vec<OwnedFd>,
    /// Instances that may still be created.
    instances: u64,
    watches: u64,
}

/// The watches on the inputs of one run.
#[derive(Debug)]
pub(crate) struct InputWatch {
    watchers: Arc<Watchers>,
    /// `None` only while this is dropped.
    instance: Option<OwnedFd>,
    reserved_watches: u64,
    inputs: Vec<WatchedInput>,
    /// The watch descriptor of each file among `inputs`.
    descriptors: Vec<i32>,
}

impl Watchers {
    pub(super) fn new() -> Self {
        let half = |name: &str, default: u64| {
            let text = fs::read_to_string(format!("/proc/sys/fs/inotify/{name}")).ok();
            text.and_then(|text| text.trim().parse().ok()).unwrap_or(default) / 2
        };
        let (instances, watches) =
            (half("max_user_instances", 128), half("max_user_watches", 8192));
        Self(Mutex::new(Available { idle: Vec::new(), instances, watches }))
    }

    fn available(&self) -> MutexGuard<'_, Available> {
        self.0.lock()
    }

    /// Watches all files of `tree`, which is staged in `root`. The error is for the report.
    pub(super) fn watch(
        self: &Arc<Self>,
        tree: &Tree,
        root: BorrowedFd<'_>,
    ) -> Result<InputWatch, String> {
        let reserved_watches = tree.size.entries.saturating_sub(tree.size.directories);
        let instance = Some(self.available().take(reserved_watches)?);
        let inputs = list_inputs(tree, &|_| false);
        let descriptors = Vec::new();
        let mut watch =
            InputWatch { watchers: self.clone(), instance, reserved_watches, inputs, descriptors };
        let added = watch.add_watches(&format!("/proc/self/fd/{}", root.as_raw_fd()));
        added.map_err(|error| format!("an input could not be watched: {error}"))?;
        Ok(watch)
    }
}

impl Available {
    fn take(&mut self, watches: u64) -> Result<OwnedFd, String> {
        let left = self.watches.checked_sub(watches);
        let left = left.ok_or("too many inputs were watched: raise fs.inotify.max_user_watches")?;
        let instance = match self.idle.pop() {
            Some(instance) => instance,
            None if self.instances == 0 => {
                return Err(
                    "too many actions were watched: raise fs.inotify.max_user_instances".into()
                );
            }
            None => {
                let created = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
                let instance = created.map_err(|error| format!("inotify failed: {error}"))?;
                self.instances -= 1;
                instance
            }
        };
        self.watches = left;
        Ok(instance)
    }
}

impl InputWatch {
    fn instance(&self) -> &OwnedFd {
        self.instance.as_ref().expect("only drop takes it")
    }

    fn add_watches(&mut self, root: &str) -> Result<(), Errno> {
        let flags = USES | WatchFlags::ONESHOT | WatchFlags::DONT_FOLLOW;
        for file in self.inputs.iter().filter(|it| matches!(it.kind, InputKind::File { .. })) {
            let added = inotify::add_watch(self.instance(), format!("{root}/{}", file.path), flags);
            self.descriptors.push(added?);
        }
        Ok(())
    }

    /// The inputs, and which of them were used. The error is for the report.
    pub(super) fn finish(mut self) -> Result<Vec<WatchedInput>, String> {
        let ended = read_events(self.instance())?;
        let mut inputs = std::mem::take(&mut self.inputs);
        let files = inputs.iter_mut().filter_map(|input| match &mut input.kind {
            InputKind::File { is_used, .. } => Some(is_used),
            _ => None,
        });
        for (is_used, descriptor) in files.zip(&self.descriptors) {
            *is_used = ended.contains(descriptor);
        }
        self.descriptors.retain(|descriptor| !ended.contains(descriptor));
        Ok(inputs)
    }
}

impl Drop for InputWatch {
    fn drop(&mut self) {
        let Some(instance) = self.instance.take() else { return };
        for descriptor in &self.descriptors {
            // An error means that the watch has ended.
            let _ = inotify::remove_watch(&instance, *descriptor);
        }
        // Each removal queues an event, which may overflow the queue. The next run needs it empty.
        drop(read_events(&instance));
        let mut available = self.watchers.available();
        available.idle.push(instance);
        available.watches += self.reserved_watches;
    }
}

/// Empties the queue. Returns the watches that had any event, unless events were lost.
fn read_events(instance: &OwnedFd) -> Result<HashSet<i32>, String> {
    let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
    let mut reader = Reader::new(instance, &mut buffer);
    let (mut descriptors, mut has_overflowed) = (HashSet::new(), false);
    loop {
        match reader.next() {
            Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                has_overflowed = true
            }
            Ok(event) => drop(descriptors.insert(event.wd())),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) if has_overflowed => {
                return Err(
                    "an action opened too many inputs: raise fs.inotify.max_queued_events".into()
                );
            }
            Err(Errno::AGAIN) => return Ok(descriptors),
            Err(error) => return Err(format!("inotify failed: {error}")),
        }
    }
}
