//! Limits the memory of the large request messages of a connection, and of all connections of a
//! core. HTTP/2's windows do not: they reopen for each byte that a service has read, even if it
//! only buffers it until the rest comes.
//!
//! 1. A message's prefix tells its length. The call reserves all of it before it reads on, so a
//!    message that has begun to use memory can always be completed.
//! 2. Without free memory the call waits, and its stream's window stops the client.
//! 3. The first message of a call and later ones have separate budgets. A call may hold its first
//!    message while it waits for a decompressor; the calls that have one need only the other budget
//!    to finish, so the two can't wait for each other.
//! 4. Clients and other nodes have separate budgets too. A client's write may hold its message
//!    until a replica has the blobs, so two nodes could otherwise wait for each other.
//! 5. A waiting call has its window's bytes in memory. If too many wait, further ones are refused.
//! 6. While a core has no free memory, connections that hold some and hardly send are closed.
//! 7. A quarter of the clients' memory, and of the places for waiting calls, is for messages that
//!    won't hold it for long: short ones, and those of a connection whose last long message arrived
//!    quickly. They would otherwise wait behind all slow uploads.

use crate::transport::grpc_connection::PeerMark;
use futures_lite::future::{or, poll_once};
use http::Extensions;
use protocol::{error_status::retryable_status, zstd_stream::DECOMPRESSION_BYTES_MAX};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status};

/// The two budgets, as multiples of the largest message.
const FIRST_MESSAGES_MAX: usize = 12;
const LATER_MESSAGES_MAX: usize = 4;
/// The part of a core's memory for decompressors that one connection may use, so that a slow client
/// leaves some for the others.
const CONNECTION_DECOMPRESSION_BYTES_MAX: usize = DECOMPRESSION_BYTES_MAX / 4 * 3;
/// How often a connection with incomplete messages is checked, and within how many such periods it
/// has to be able to complete them.
pub(crate) const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_CHECKS_MAX: usize = 12;
/// Much of such a message may arrive while its call waits, so it says nothing about the connection.
const SHORT_MESSAGE_BYTES_MAX: usize = 512 << 10;
const QUICK_ARRIVAL_MAX: Duration = Duration::from_secs(1);

/// Bytes that tasks reserve, in the order of their arrival.
#[derive(Debug)]
pub struct MemoryBudget {
    free: Arc<Semaphore>,
    bytes: usize,
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// Waits until `bytes` are free, or the whole budget if that is smaller.
    pub async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(bytes.min(self.bytes)).unwrap_or(u32::MAX);
        self.free.clone().acquire_many_owned(bytes).await.expect("the semaphore is never closed")
    }
}

/// The budgets for first and later messages.
#[derive(Debug)]
struct MessageBudgets {
    first: MemoryBudget,
    later: MemoryBudget,
}

impl MessageBudgets {
    fn new(bytes: usize) -> Self {
        let part = bytes / (FIRST_MESSAGES_MAX + LATER_MESSAGES_MAX);
        Self {
            first: MemoryBudget::new(FIRST_MESSAGES_MAX * part),
            later: MemoryBudget::new(LATER_MESSAGES_MAX * part),
        }
    }

    const fn of(&self, is_first: bool) -> &MemoryBudget {
        if is_first { &self.first } else { &self.later }
    }

    /// A waiting call takes all bytes that become free.
    fn is_exhausted(&self) -> bool {
        [&self.first, &self.later].iter().any(|budget| budget.free.available_permits() == 0)
    }
}

/// The budgets that all connections of a core share.
#[derive(Debug)]
pub(crate) struct CoreMemory {
    clients: MessageBudgets,
    quick_clients: MessageBudgets,
    peers: MessageBudgets,
    waiting_calls: Semaphore,
    quick_waiting_calls: Semaphore,
}

impl CoreMemory {
    /// Clients and other nodes each get `message_bytes`.
    pub(crate) fn new(message_bytes: usize, waiting_calls_max: usize) -> Arc<Self> {
        let (quick_bytes, quick_calls) = (message_bytes / 4, waiting_calls_max / 4);
        Arc::new(Self {
            clients: MessageBudgets::new(message_bytes - quick_bytes),
            quick_clients: MessageBudgets::new(quick_bytes),
            peers: MessageBudgets::new(message_bytes),
            waiting_calls: Semaphore::new(waiting_calls_max - quick_calls),
            quick_waiting_calls: Semaphore::new(quick_calls),
        })
    }
}

/// The budgets of one connection. An extension of each of its requests.
#[derive(Debug)]
pub struct ConnectionMemory {
    messages: MessageBudgets,
    pub decompressors: MemoryBudget,
    core: Arc<CoreMemory>,
    peer_mark: PeerMark,
    /// The lengths of the messages that have memory and are incomplete.
    incomplete_bytes: AtomicUsize,
    /// What has arrived for such messages since the last [`Self::start_progress_check`].
    received_bytes: AtomicUsize,
    /// Whether its last long message arrived quickly.
    is_quick: AtomicBool,
}

/// The state of a connection at the start of a period.
pub(crate) struct ProgressCheck {
    incomplete_bytes: usize,
}

impl ConnectionMemory {
    pub(crate) fn new(
        message_bytes_max: usize,
        core: Arc<CoreMemory>,
        peer_mark: PeerMark,
    ) -> Arc<Self> {
        let messages = FIRST_MESSAGES_MAX + LATER_MESSAGES_MAX;
        Arc::new(Self {
            messages: MessageBudgets::new(messages * message_bytes_max),
            decompressors: MemoryBudget::new(CONNECTION_DECOMPRESSION_BYTES_MAX),
            core,
            peer_mark,
            incomplete_bytes: AtomicUsize::new(0),
            received_bytes: AtomicUsize::new(0),
            is_quick: AtomicBool::new(false),
        })
    }

    /// `None` if no message holds memory while it arrives.
    pub(crate) fn start_progress_check(&self) -> Option<ProgressCheck> {
        let incomplete_bytes = self.incomplete_bytes.load(Relaxed);
        (incomplete_bytes > 0).then(|| {
            self.received_bytes.store(0, Relaxed);
            ProgressCheck { incomplete_bytes }
        })
    }

    /// Whether, a [`PROGRESS_CHECK_INTERVAL`] later, the connection keeps other calls waiting.
    pub(crate) fn is_too_slow(&self, check: &ProgressCheck) -> bool {
        self.received_bytes.load(Relaxed) < check.incomplete_bytes / PROGRESS_CHECKS_MAX
            && self.incomplete_bytes.load(Relaxed) > 0
            && self.core_budgets().is_exhausted()
    }

    fn core_budgets(&self) -> &MessageBudgets {
        if self.peer_mark.is_set() { &self.core.peers } else { &self.core.clients }
    }

    async fn reserve(&self, is_first: bool, bytes: usize) -> Result<Reservation, Status> {
        let (core, is_client) = (&*self.core, !self.peer_mark.is_set());
        let is_quick = bytes <= SHORT_MESSAGE_BYTES_MAX || self.is_quick.load(Relaxed);
        let mut reserve = pin!(async {
            let own = self.messages.of(is_first).reserve(bytes).await;
            let common = self.core_budgets().of(is_first).reserve(bytes);
            if is_quick && is_client {
                [own, or(common, core.quick_clients.of(is_first).reserve(bytes)).await]
            } else {
                [own, common.await]
            }
        });
        if let Some(reservation) = poll_once(&mut reserve).await {
            return Ok(reservation);
        }
        let place = core.waiting_calls.try_acquire().or_else(|full| {
            if is_quick || !is_client { core.quick_waiting_calls.try_acquire() } else { Err(full) }
        });
        let _waiting = place.map_err(|_| {
            let message = "too many large requests wait for memory (limits.memory_bytes_max)";
            retryable_status(Code::ResourceExhausted, message.to_owned())
        })?;
        Ok(reserve.await)
    }
}

/// The same bytes of a connection's budget and of its core's.
type Reservation = [OwnedSemaphorePermit; 2];

/// What the messages of one call have reserved, until this is dropped.
#[derive(Debug)]
pub(crate) struct MessageMemory {
    /// `None` where nothing is counted.
    connection: Option<Arc<ConnectionMemory>>,
    /// Counts the messages that were begun.
    messages: u64,
    first: Option<Reservation>,
    later: Option<Reservation>,
    /// This call's part of [`ConnectionMemory::incomplete_bytes`].
    incomplete_bytes: usize,
}

impl MessageMemory {
    /// For a request with these extensions.
    pub(crate) fn new(extensions: &Extensions) -> Self {
        let connection = extensions.get().cloned();
        Self { connection, messages: 0, first: None, later: None, incomplete_bytes: 0 }
    }

    /// Goes on to the next message. Releases the previous one unless it is the first, which a unary
    /// call still has to serve.
    pub(crate) fn begin_message(&mut self) {
        self.messages += 1;
        self.later = None;
    }

    pub(crate) fn release_first(&mut self) {
        self.first = None;
    }

    /// Waits for memory for the current message, once.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if too many calls of the core wait.
    pub(crate) async fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        let Some(connection) = &self.connection else { return Ok(()) };
        let reservation = connection.reserve(self.messages == 1, bytes).await?;
        *self.current() = Some(reservation);
        Ok(())
    }

    /// The reserved message is complete. Its memory was reserved at `since`.
    pub(crate) fn set_complete(&mut self, since: Instant) {
        if let Some(connection) = &self.connection
            && self.incomplete_bytes > SHORT_MESSAGE_BYTES_MAX
        {
            connection.is_quick.store(since.elapsed() <= QUICK_ARRIVAL_MAX, Relaxed);
        }
        self.set_incomplete(0);
    }

    /// Sets the length of the reserved message that is arriving.
    pub(crate) fn set_incomplete(&mut self, bytes: usize) {
        if let Some(connection) =
            self.connection.as_ref().filter(|_| bytes != self.incomplete_bytes)
        {
            connection.incomplete_bytes.fetch_add(bytes, Relaxed);
            connection.incomplete_bytes.fetch_sub(self.incomplete_bytes, Relaxed);
            self.incomplete_bytes = bytes;
        }
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        if let Some(connection) = self.connection.as_ref().filter(|_| self.incomplete_bytes > 0) {
            connection.received_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Releases all but `bytes` of the current message.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        for held in self.current().iter_mut().flatten() {
            drop(held.split(held.num_permits().saturating_sub(bytes)));
        }
    }

    const fn current(&mut self) -> &mut Option<Reservation> {
        if self.messages == 1 { &mut self.first } else { &mut self.later }
    }
}

impl Drop for MessageMemory {
    fn drop(&mut self) {
        self.set_incomplete(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn connect(core: &Arc<CoreMemory>) -> Arc<ConnectionMemory> {
        ConnectionMemory::new(100, core.clone(), PeerMark::default())
    }

    fn begin_call(connection: &Arc<ConnectionMemory>) -> MessageMemory {
        let mut extensions = Extensions::new();
        extensions.insert(connection.clone());
        let mut memory = MessageMemory::new(&extensions);
        memory.begin_message();
        memory
    }

    /// `None` if the call would wait.
    fn try_call(connection: &Arc<ConnectionMemory>, bytes: usize) -> Option<MessageMemory> {
        let mut memory = begin_call(connection);
        memory.reserve(bytes).now_or_never()?.unwrap();
        Some(memory)
    }

    #[test]
    fn the_connections_of_a_core_share_its_memory_and_few_calls_wait() {
        let core = CoreMemory::new(160, 1);
        let held = [(); 2].map(|()| try_call(&connect(&core), 100).unwrap());
        let (mut waiting, mut refused) = (begin_call(&connect(&core)), begin_call(&connect(&core)));
        let mut wait = Box::pin(waiting.reserve(100));
        assert!((&mut wait).now_or_never().is_none());
        let refusal = refused.reserve(100).now_or_never().unwrap().unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        let peer = connect(&core);
        peer.peer_mark.set();
        assert!(try_call(&peer, 100).is_some());
        drop(held);
        wait.now_or_never().unwrap().unwrap();
    }

    #[test]
    fn short_messages_and_quick_connections_do_not_wait_behind_slow_uploads() {
        const LONG: usize = 3 << 20;
        let long_ago = Instant::now().checked_sub(2 * QUICK_ARRIVAL_MAX).unwrap();
        let just_now = Instant::now() + Duration::from_secs(3600);
        // The connection's earlier messages, the length of the next one, and whether it goes ahead.
        for (earlier, bytes, goes_ahead) in [
            (&[][..], SHORT_MESSAGE_BYTES_MAX, true),
            (&[], LONG, false),
            (&[(LONG, just_now)], LONG, true),
            (&[(SHORT_MESSAGE_BYTES_MAX, just_now)], LONG, false),
            (&[(LONG, just_now), (LONG, long_ago)], LONG, false),
        ] {
            let core = CoreMemory::new(16 << 20, 4);
            let connect = || ConnectionMemory::new(LONG, core.clone(), PeerMark::default());
            let connection = connect();
            for &(bytes, since) in earlier {
                let mut call = try_call(&connection, bytes).unwrap();
                call.set_incomplete(bytes);
                call.set_complete(since);
            }
            let _slow = [(); 3].map(|()| try_call(&connect(), LONG).unwrap());
            let mut waiting = [(); 3].map(|()| begin_call(&connect()));
            let mut waits = waiting.each_mut().map(|call| Box::pin(call.reserve(LONG)));
            assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
            let outcome = begin_call(&connection).reserve(bytes).now_or_never().unwrap();
            assert_eq!(outcome.is_ok(), goes_ahead, "{earlier:?} {bytes}");
        }
    }

    #[test]
    fn a_connection_is_too_slow_only_while_others_need_its_memory() {
        for (reserved, received, is_complete, is_too_slow) in [
            (96, 7, false, true),
            (96, 8, false, false),
            (96, 7, true, false),
            (60, 0, false, false),
        ] {
            let connection = connect(&CoreMemory::new(170, 1));
            assert!(connection.start_progress_check().is_none());
            let mut call = try_call(&connection, reserved).unwrap();
            call.set_incomplete(reserved);
            let check = connection.start_progress_check().unwrap();
            call.count_received(received);
            call.set_incomplete(if is_complete { 0 } else { reserved });
            assert_eq!(connection.is_too_slow(&check), is_too_slow, "{reserved} {received}");
            drop(call);
            assert!(connection.start_progress_check().is_none());
        }
    }

    #[test]
    fn a_message_waits_for_memory_and_later_ones_do_not_wait_for_first_ones() {
        let connection = connect(&CoreMemory::new(1 << 20, 1));
        let call = |bytes| try_call(&connection, bytes);
        let mut calls: Vec<_> = (0..FIRST_MESSAGES_MAX).map(|_| call(100).unwrap()).collect();
        assert!(call(1).is_none());
        calls[0].shrink_to(90);
        assert!(call(10).is_some() && call(11).is_none());
        for _ in 0..=LATER_MESSAGES_MAX {
            calls[1].begin_message();
            calls[1].reserve(100).now_or_never().unwrap().unwrap();
        }
        assert!(call(11).is_none(), "the first message is still held");
        calls[1].release_first();
        assert!(call(110).is_some());
        drop(calls);
        assert!(call(usize::MAX).is_some(), "a message above the budget takes all of it");
    }
}
