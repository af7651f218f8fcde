//! The pipes to a persistent worker: requests go to its stdin, responses come from its stdout. A
//! thread reads the responses, and gives each one to the caller with its request ID.

use crate::persistent_worker::protocol::{encode, encode_first, take_response};
use action::persistent_worker_request::WorkerProtocol;
use base::clock::Clock;
use parking_lot::{Mutex, MutexGuard};
use proto::worker::{WorkRequest, WorkResponse};
use rustix::{
    event::{EventfdFlags, PollFd, PollFlags, Timespec, poll},
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{OFlags, fcntl_setfl},
    io::Errno,
};
use std::{
    collections::HashMap,
    io::{self, PipeReader, PipeWriter, Read},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

/// How long a worker may take to confirm a cancellation.
const CANCEL_TIME_MAX: Duration = Duration::from_secs(1);
/// A worker that has never responded is given up if it uses less than [`BUSY_CPU_TIME_MIN`] in this
/// time: it waits for input in another format. An idle JVM stays well below that.
const IDLE_PERIOD: Duration = Duration::from_secs(10);
const BUSY_CPU_TIME_MIN: Duration = Duration::from_millis(100);
/// How often its CPU time is read.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Size of one read.
const RESPONSE_PIECE_BYTES: usize = 64 << 10;

/// This node's ends of a worker's stdin and stdout.
#[derive(Debug)]
pub(crate) struct WorkerPipe {
    protocol: WorkerProtocol,
    clock: Clock,
    /// Locked while a request is written.
    stdin: Mutex<PipeWriter>,
    pending: Arc<PendingRequests>,
    reader: Option<JoinHandle<()>>,
}

/// How long a caller waits for a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitLimits<'a> {
    pub(crate) timeout: Duration,
    /// An eventfd; readable once the action is cancelled.
    pub(crate) cancel: &'a OwnedFd,
    /// Whether the worker understands a cancellation.
    pub(crate) supports_cancellation: bool,
}

/// Returns the CPU time that the worker has used, if that is known.
pub(crate) type CpuTime<'a> = &'a dyn Fn() -> Option<Duration>;

/// Why there is no response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestError {
    /// The action was cancelled. `idle`: the worker has confirmed that it no longer works on it.
    Cancelled { idle: bool },
    /// The timeout has passed.
    TimedOut,
    /// The worker has ended, has written something that is no response, or ignores requests.
    Broken(String),
}

/// Requests without a response.
#[derive(Debug, Default)]
struct PendingRequests(Mutex<PendingState>);

#[derive(Debug, Default)]
struct PendingState {
    by_id: HashMap<i32, PendingRequest>,
    /// Set when there will be no further responses: the reason.
    closed: Option<String>,
    /// Whether the worker has shown that it speaks the protocol.
    has_responded: bool,
}

#[derive(Debug)]
struct PendingRequest {
    /// An eventfd; readable once there is a response, or will be none.
    ready: Arc<OwnedFd>,
    response: Option<WorkResponse>,
}

/// What ended a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitResult {
    Ready,
    Cancelled,
    TimedOut,
}

impl WorkerPipe {
    /// Takes the pipes, and starts the reading thread.
    ///
    /// # Errors
    /// As fcntl(2), and where the thread can't be started.
    pub(crate) fn new(
        protocol: WorkerProtocol,
        clock: Clock,
        stdin: PipeWriter,
        stdout: PipeReader,
    ) -> io::Result<Self> {
        // A write to a worker that does not read must end with the cancellation.
        fcntl_setfl(&stdin, OFlags::NONBLOCK)?;
        let pending = Arc::<PendingRequests>::default();
        let shared = pending.clone();
        let read = move || {
            let reason = read_responses(protocol, stdout, &shared);
            shared.close(reason);
        };
        let reader = Some(thread::Builder::new().name("tool-responses".to_owned()).spawn(read)?);
        Ok(Self { protocol, clock, stdin: Mutex::new(stdin), pending, reader })
    }

    /// Whether the worker can still respond.
    pub(crate) fn is_open(&self) -> bool {
        self.pending.lock().closed.is_none()
    }

    /// Sends a request and waits for its response. No other pending request may have its ID.
    ///
    /// # Errors
    /// [`RequestError`]. The worker can only be used again after `Cancelled { idle: true }`.
    pub(crate) fn request(
        &self,
        request: &WorkRequest,
        limits: WaitLimits<'_>,
        cpu_time: CpuTime<'_>,
    ) -> Result<WorkResponse, RequestError> {
        let ready = rustix::event::eventfd(0, EventfdFlags::CLOEXEC).map_err(broken_pipe)?;
        let ready = Arc::new(ready);
        let pending_request = PendingRequest { ready: ready.clone(), response: None };
        self.pending.add(request.request_id, pending_request)?;
        let response = self.exchange(request, &ready, limits, cpu_time);
        self.pending.lock().by_id.remove(&request.request_id);
        response
    }

    fn exchange(
        &self,
        request: &WorkRequest,
        ready: &OwnedFd,
        limits: WaitLimits<'_>,
        cpu_time: CpuTime<'_>,
    ) -> Result<WorkResponse, RequestError> {
        let until = self.clock.now() + limits.timeout;
        let id = request.request_id;
        let has_responded = self.pending.lock().has_responded;
        let encoded = match has_responded {
            true => encode(self.protocol, request),
            false => encode_first(self.protocol, request),
        };
        let wait = |watched: (BorrowedFd<'_>, PollFlags)| {
            self.wait_unless_idle(watched, limits.cancel, until, cpu_time)
        };
        match self.write_all(&encoded, wait)? {
            WaitResult::Ready => {}
            // The worker may have got half a request.
            WaitResult::Cancelled => return Err(RequestError::Cancelled { idle: false }),
            WaitResult::TimedOut => return Err(RequestError::TimedOut),
        }
        match wait((ready.as_fd(), PollFlags::IN))? {
            WaitResult::Ready => self.pending.take_response(id),
            WaitResult::TimedOut => Err(RequestError::TimedOut),
            WaitResult::Cancelled if limits.supports_cancellation => {
                let idle = self.cancel_request(id, ready).unwrap_or(false);
                Err(RequestError::Cancelled { idle })
            }
            WaitResult::Cancelled => Err(RequestError::Cancelled { idle: false }),
        }
    }

    /// Tells the worker that the request is cancelled. Returns whether it has responded, with a
    /// result or with a confirmation.
    fn cancel_request(&self, request_id: i32, ready: &OwnedFd) -> Result<bool, RequestError> {
        let until = self.clock.now() + CANCEL_TIME_MAX;
        let request = WorkRequest { request_id, cancel: true, ..WorkRequest::default() };
        let wait = |watched: (BorrowedFd<'_>, PollFlags)| self.wait_ready(watched, None, until);
        let sent = self.write_all(&encode(self.protocol, &request), wait)?;
        let confirmed = wait((ready.as_fd(), PollFlags::IN))?;
        Ok((sent, confirmed) == (WaitResult::Ready, WaitResult::Ready)
            && self.pending.take_response(request_id).is_ok())
    }

    fn write_all(
        &self,
        mut bytes: &[u8],
        wait: impl Fn((BorrowedFd<'_>, PollFlags)) -> Result<WaitResult, RequestError>,
    ) -> Result<WaitResult, RequestError> {
        let stdin = self.stdin.lock();
        while !bytes.is_empty() {
            match rustix::io::write(&*stdin, bytes) {
                Ok(written) => bytes = &bytes[written..],
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => match wait((stdin.as_fd(), PollFlags::OUT))? {
                    WaitResult::Ready => {}
                    other => return Ok(other),
                },
                Err(error) => return Err(broken_pipe(error)),
            }
        }
        Ok(WaitResult::Ready)
    }

    /// Like [`Self::wait_ready`], but gives up on an idle worker that has never responded.
    fn wait_unless_idle(
        &self,
        watched: (BorrowedFd<'_>, PollFlags),
        cancel: &OwnedFd,
        until: Duration,
        cpu_time: CpuTime<'_>,
    ) -> Result<WaitResult, RequestError> {
        // When the worker was last seen busy, and its CPU time then.
        let (mut busy_at, mut used_then) = (self.clock.now(), Duration::ZERO);
        while !self.pending.lock().has_responded {
            let next_check = until.min(self.clock.now() + IDLE_CHECK_INTERVAL);
            match self.wait_ready(watched, Some(cancel), next_check)? {
                WaitResult::TimedOut if next_check < until => {}
                other => return Ok(other),
            }
            let Some(used) = cpu_time() else { break };
            if used.abs_diff(used_then) >= BUSY_CPU_TIME_MIN {
                (busy_at, used_then) = (self.clock.now(), used);
            } else if self.clock.now() >= busy_at + IDLE_PERIOD {
                return Err(RequestError::Broken(format!(
                    "it has been idle for {IDLE_PERIOD:?} without responding to its first request"
                )));
            }
        }
        self.wait_ready(watched, Some(cancel), until)
    }

    fn wait_ready(
        &self,
        (ready, flags): (BorrowedFd<'_>, PollFlags),
        cancel: Option<&OwnedFd>,
        until: Duration,
    ) -> Result<WaitResult, RequestError> {
        let mut watched = vec![PollFd::from_borrowed_fd(ready, flags)];
        watched.extend(cancel.map(|cancel| PollFd::new(cancel, PollFlags::IN)));
        loop {
            let left = until.saturating_sub(self.clock.now());
            match poll(&mut watched, Timespec::try_from(left).ok().as_ref()) {
                Err(Errno::INTR) => {}
                Err(error) => return Err(broken_pipe(error)),
                Ok(0) => return Ok(WaitResult::TimedOut),
                Ok(_) if !watched[0].revents().is_empty() => return Ok(WaitResult::Ready),
                Ok(_) => return Ok(WaitResult::Cancelled),
            }
        }
    }

    /// Waits for the reading thread. To be called after the worker has ended.
    pub(crate) fn join_reader(&mut self) {
        if let Some(reader) = self.reader.take()
            && reader.join().is_err()
        {
            tracing::error!("the thread that reads a persistent worker's responses panicked");
        }
    }
}

impl PendingRequests {
    fn lock(&self) -> MutexGuard<'_, PendingState> {
        self.0.lock()
    }

    fn add(&self, id: i32, pending_request: PendingRequest) -> Result<(), RequestError> {
        let mut state = self.lock();
        match &state.closed {
            Some(reason) => Err(RequestError::Broken(reason.clone())),
            None => {
                state.by_id.insert(id, pending_request);
                Ok(())
            }
        }
    }

    /// Takes the response to a request.
    fn take_response(&self, id: i32) -> Result<WorkResponse, RequestError> {
        let mut state = self.lock();
        let response =
            state.by_id.get_mut(&id).and_then(|pending_request| pending_request.response.take());
        let reason = || state.closed.clone().unwrap_or_default();
        response.ok_or_else(|| RequestError::Broken(reason()))
    }

    /// # Errors
    /// For an unknown request ID.
    fn deliver(&self, response: WorkResponse) -> Result<(), String> {
        let mut state = self.lock();
        match state.by_id.get_mut(&response.request_id) {
            Some(pending_request) if pending_request.response.is_none() => {
                pending_request.response = Some(response);
                signal(&pending_request.ready);
                state.has_responded = true;
                Ok(())
            }
            _ => Err(format!(
                "it responded to request {}, which was never sent",
                response.request_id
            )),
        }
    }

    fn close(&self, reason: String) {
        let mut state = self.lock();
        state.closed = Some(reason);
        state.by_id.values().for_each(|pending_request| signal(&pending_request.ready));
    }
}

/// Delivers responses until the worker ends or writes something else. Returns the reason.
fn read_responses(
    protocol: WorkerProtocol,
    mut stdout: PipeReader,
    pending: &PendingRequests,
) -> String {
    let (mut received, mut piece) = (Vec::new(), vec![0; RESPONSE_PIECE_BYTES]);
    loop {
        match stdout.read(&mut piece) {
            Ok(0) => return "it exited".to_owned(),
            Ok(count) => received.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return error.to_string(),
        }
        loop {
            let delivered = match take_response(protocol, &mut received) {
                Ok(None) => break,
                Ok(Some(response)) => pending.deliver(response),
                Err(reason) => Err(format!("it wrote an invalid response to stdout: {reason}")),
            };
            if let Err(reason) = delivered {
                return reason;
            }
        }
    }
}

fn signal(ready: &OwnedFd) {
    // Can't fail: the counter of the eventfd is written twice at most.
    let _ = rustix::io::write(ready, &1_u64.to_ne_bytes());
}

fn broken_pipe(error: Errno) -> RequestError {
    RequestError::Broken(io::Error::from(error).to_string())
}
