//! Waits for descriptors and file operations, on io_uring or epoll.
//!
//! A descriptor counts as ready until its user reports that it is drained. io_uring then gets a
//! one-shot poll, which the next system call submits. epoll watches each descriptor all the time,
//! edge-triggered.

use crate::executor::IoBackend;
use rustix::{
    buffer::spare_capacity,
    event::{
        PollFlags, Timespec,
        epoll::{self, EventFlags},
    },
    io::Errno,
};
use slab::Slab;
use std::{
    cell::{Cell, RefCell},
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    rc::Rc,
    task::{Poll, Waker},
};
use tokio::sync::oneshot;
use uring::{Completion, FileOperation, PollId, Ring};

/// Events that one call of epoll_wait(2) returns.
const EPOLL_EVENTS_MAX: usize = 256;

/// What a task waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    Read,
    Write,
}

/// The state of a descriptor for one [`Interest`].
#[derive(Default)]
struct Readiness {
    is_drained: Cell<bool>,
    waker: Cell<Option<Waker>>,
    /// On io_uring, the poll that is in flight.
    poll: Cell<Option<PollId>>,
    /// On io_uring, whether a pause is in flight instead.
    is_paused: Cell<bool>,
}

impl Readiness {
    fn set_ready(&self) {
        self.is_drained.set(false);
        self.poll.set(None);
        self.is_paused.set(false);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
struct Source {
    readiness: [Readiness; 2],
    /// On epoll: the peer has closed its side, and no further event will say so.
    is_closed: Cell<bool>,
}

/// Who gets a completion of io_uring.
enum Waiter {
    Poll(Rc<Source>, Interest),
    File(oneshot::Sender<Completion>),
}

enum Driver {
    IoUring(Box<Ring<Waiter>>),
    Epoll { epoll: OwnedFd, sources: Slab<Rc<Source>>, events: Vec<epoll::Event> },
}

pub(super) struct Reactor(RefCell<Driver>);

impl Reactor {
    pub(super) fn new(backend: IoBackend) -> io::Result<Rc<Self>> {
        let driver = match backend {
            IoBackend::IoUring => Driver::IoUring(Box::new(Ring::new()?)),
            IoBackend::Glommio => unreachable!("glommio has a reactor of its own"),
            IoBackend::Epoll => Driver::Epoll {
                epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
                sources: Slab::new(),
                events: Vec::with_capacity(EPOLL_EVENTS_MAX),
            },
        };
        Ok(Rc::new(Self(RefCell::new(driver))))
    }

    pub(super) fn has_ring(&self) -> bool {
        matches!(*self.0.borrow(), Driver::IoUring(_))
    }

    /// Whether a file write is in flight on io_uring.
    pub(super) fn has_writes(&self) -> bool {
        matches!(&*self.0.borrow(), Driver::IoUring(ring) if ring.has_writes())
    }

    /// Watches a descriptor for reading, and with [`Interest::Write`] also for writing.
    pub(super) fn register(
        self: &Rc<Self>,
        descriptor: OwnedFd,
        up_to: Interest,
    ) -> io::Result<Registration> {
        let (source, mut key) = (Rc::<Source>::default(), 0);
        if let Driver::Epoll { epoll, sources, .. } = &mut *self.0.borrow_mut() {
            let mut events = EventFlags::ET | EventFlags::IN | EventFlags::RDHUP;
            events.set(EventFlags::OUT, up_to == Interest::Write);
            let data = epoll::EventData::new_u64(sources.vacant_key() as u64);
            epoll::add(epoll, &descriptor, data, events)?;
            key = sources.insert(source.clone());
        }
        Ok(Registration { reactor: self.clone(), descriptor, source, key })
    }

    /// Starts a file operation. On epoll it never completes.
    pub(super) fn start(
        &self,
        file: Box<dyn AsFd>,
        operation: FileOperation,
    ) -> oneshot::Receiver<Completion> {
        let (sender, completion) = oneshot::channel();
        if let Driver::IoUring(ring) = &mut *self.0.borrow_mut() {
            ring.start(file, operation, Waiter::File(sender));
        }
        completion
    }

    /// See [`Ring::limit_wait`].
    pub(super) fn limit_wait(&self) {
        if let Driver::IoUring(ring) = &mut *self.0.borrow_mut() {
            ring.limit_wait();
        }
    }

    /// Wakes the tasks whose events have happened. With `may_sleep` it waits for one, or a signal.
    pub(super) fn collect(&self, may_sleep: bool) -> io::Result<()> {
        match &mut *self.0.borrow_mut() {
            Driver::IoUring(ring) => ring.enter(may_sleep, |waiter, completion| match waiter {
                // After a failed poll, the task's next system call shows what is wrong.
                Waiter::Poll(source, interest) => source.readiness[interest as usize].set_ready(),
                Waiter::File(sender) => drop(sender.send(completion)),
            }),
            Driver::Epoll { epoll, sources, events } => {
                let timeout = (!may_sleep).then(Timespec::default);
                match epoll::wait(epoll, spare_capacity(events), timeout.as_ref()) {
                    Ok(_) | Err(Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
                for epoll::Event { flags, data, .. } in events.drain(..) {
                    sources[data.u64() as usize].apply_epoll_event(flags);
                }
                Ok(())
            }
        }
    }
}

impl Source {
    fn apply_epoll_event(&self, flags: EventFlags) {
        let failed = EventFlags::HUP | EventFlags::ERR;
        if flags.intersects(failed | EventFlags::RDHUP) {
            self.is_closed.set(true);
        }
        let wanted = [EventFlags::IN | EventFlags::RDHUP, EventFlags::OUT];
        for (readiness, wanted) in self.readiness.iter().zip(wanted) {
            if flags.intersects(wanted | failed) {
                readiness.set_ready();
            }
        }
    }
}

/// A descriptor that a reactor watches.
pub(super) struct Registration {
    reactor: Rc<Reactor>,
    descriptor: OwnedFd,
    source: Rc<Source>,
    /// On epoll, the key of the source.
    key: usize,
}

impl Registration {
    /// Ready if a system call may make progress. Only the last waker of each interest is woken.
    pub(super) fn poll_ready(&self, interest: Interest, waker: &Waker) -> Poll<()> {
        let readiness = &self.source.readiness[interest as usize];
        if !readiness.is_drained.get() {
            return Poll::Ready(());
        }
        let known = readiness.waker.take().filter(|known| known.will_wake(waker));
        readiness.waker.set(Some(known.unwrap_or_else(|| waker.clone())));
        if readiness.poll.get().is_none()
            && !readiness.is_paused.get()
            && let Driver::IoUring(ring) = &mut *self.reactor.0.borrow_mut()
        {
            let events = if interest == Interest::Read { PollFlags::IN } else { PollFlags::OUT };
            let waiter = Waiter::Poll(self.source.clone(), interest);
            readiness.poll.set(Some(ring.poll(self.as_fd(), events.bits().into(), waiter)));
        }
        Poll::Pending
    }

    /// Records that a system call would block.
    pub(super) fn clear_ready(&self, interest: Interest) {
        self.source.readiness[interest as usize].is_drained.set(true);
    }

    /// On io_uring, a drained descriptor becomes ready after a pause, and not when data arrives.
    pub(super) fn pause_reading(&self) {
        let readiness = &self.source.readiness[Interest::Read as usize];
        if readiness.is_drained.get()
            && readiness.poll.get().is_none()
            && let Driver::IoUring(ring) = &mut *self.reactor.0.borrow_mut()
            && !readiness.is_paused.replace(true)
        {
            ring.pause(Waiter::Poll(self.source.clone(), Interest::Read));
        }
    }

    /// Resets the counter of an eventfd or timerfd, and returns whether it was above zero. The
    /// reactor then watches the descriptor again.
    pub(super) fn take_count(&self) -> bool {
        let mut has_counted = false;
        while self.poll_ready(Interest::Read, Waker::noop()).is_ready() {
            has_counted |= rustix::io::read(self, &mut [0; 8]).is_ok();
            self.clear_ready(Interest::Read);
        }
        has_counted
    }

    /// Records that a read has returned less than it asked for, which saves the read that fails.
    pub(super) fn note_short_read(&self) {
        if !self.source.is_closed.get() {
            self.clear_ready(Interest::Read);
        }
    }
}

impl AsFd for Registration {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        match &mut *self.reactor.0.borrow_mut() {
            Driver::IoUring(ring) => {
                let polls = self.source.readiness.iter().filter_map(|one| one.poll.take());
                polls.for_each(|poll| ring.cancel(poll));
            }
            Driver::Epoll { epoll, sources, .. } => {
                // Closing is not enough if a child process has a copy of the descriptor.
                epoll::delete(epoll, &self.descriptor).expect("the descriptor is registered");
                sources.remove(self.key);
            }
        }
    }
}
