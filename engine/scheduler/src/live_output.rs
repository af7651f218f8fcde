//! The output of a running action, for clients that read it live. One thread polls the output files
//! and feeds all readers. An action never waits for a reader.

use action::{ExecError, secrets::SecretValues};
use base::{clock::Clock, digest::Digest, reapi::output_stream::OutputStream};
use bytes::Bytes;
use std::{
    fs::File,
    io::{self, Read, Seek},
    os::{fd::AsRawFd, unix::fs::FileExt},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

/// Readers of a node at the same time.
const READERS_MAX: usize = 32;
/// Size of one read.
const OUTPUT_PIECE_BYTES: usize = 64 << 10;
/// Pieces that may wait for one reader.
const PIECES_MAX: usize = 4;
/// How often files are polled that do not grow.
pub const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The first pause when all pieces of a reader wait: a fast reader has taken them by then. It
/// doubles up to [`OUTPUT_POLL_INTERVAL`].
const FULL_READER_POLL_INTERVAL: Duration = Duration::from_micros(500);
/// A reader that takes nothing for so long is dropped. It would keep the output files of an ended
/// action open.
const STALLED_READER_MAX: Duration = Duration::from_secs(60);

/// A part of a stream, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct OutputRange {
    /// Where it begins.
    pub offset: u64,
    /// Its length; `None` = to the end.
    pub limit: Option<u64>,
}

/// The output of an action.
#[derive(Debug)]
pub enum OperationOutput {
    /// The action runs.
    Live(LiveReader),
    /// The action has ended: the digest of its output, `None` where that is empty.
    Stored(Option<Digest>),
}

/// Where the output of a running action can be read.
#[derive(Clone, Debug)]
pub enum LiveOutput {
    /// In the files of a worker of this node.
    Local(Arc<OutputFiles>),
    /// At a peer, by the name of its operation.
    Peer(Arc<str>),
    /// Nowhere.
    Unavailable,
}

/// The files that an action writes to.
#[derive(Debug)]
pub struct OutputFiles {
    pub stdout: File,
    pub stderr: File,
    /// Bytes of each file that readers get, before a note that there is more.
    bytes_max: u64,
    /// Set once no process writes any more. False where the worker failed, and the output is not
    /// whole.
    ended: OnceLock<bool>,
    /// Masked in all that is read.
    secrets: OnceLock<Arc<SecretValues>>,
}

impl OutputFiles {
    pub const fn new(stdout: File, stderr: File, bytes_max: u64) -> Self {
        Self { stdout, stderr, bytes_max, ended: OnceLock::new(), secrets: OnceLock::new() }
    }

    /// Call it before the action starts.
    pub fn mask(&self, secrets: Arc<SecretValues>) {
        self.secrets.get_or_init(|| secrets);
    }

    /// A stream of an ended action up to its limit, with a note if there is more.
    pub fn read_whole(&self, stream: OutputStream) -> io::Result<Vec<u8>> {
        let mut file = self.stream_file(stream);
        let length = file.metadata()?.len();
        let kept = length.min(self.bytes_max);
        let mut bytes = Vec::new();
        if let Some(secrets) = self.secrets.get() {
            bytes = secrets.read_masked(file, 0, kept as usize, false)?;
        } else if kept > 0 {
            bytes.reserve(kept as usize + 64);
            file.rewind()?;
            file.take(kept).read_to_end(&mut bytes)?;
        }
        bytes.extend(truncation_note(length, self.bytes_max).unwrap_or_default().bytes());
        Ok(bytes)
    }

    /// Opens both files once more. The action may set the position and the flags of these
    /// descriptors, also for later ones that share them.
    pub fn open_for_action(&self) -> io::Result<[File; 2]> {
        let open = |file: &File| {
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            File::options().read(true).write(true).open(path)
        };
        Ok([open(&self.stdout)?, open(&self.stderr)?])
    }

    /// Marks the end of the output. `is_whole` is false where the worker failed.
    pub fn end(&self, is_whole: bool) {
        // Only the first call has an effect.
        let _ = self.ended.set(is_whole);
    }

    const fn stream_file(&self, stream: OutputStream) -> &File {
        match stream {
            OutputStream::Stdout => &self.stdout,
            OutputStream::Stderr => &self.stderr,
        }
    }
}

/// The note at the end of a stream that is too long to be stored.
pub fn truncation_note(length: u64, bytes_max: u64) -> Option<String> {
    let note = || {
        format!(
            "\n[truncated: {length} bytes were written, {bytes_max} are kept \
             (execution.stream_bytes_max)]\n"
        )
    };
    (length > bytes_max).then(note)
}

/// A line of the node's own after the output of an action, which may lack its last line end.
pub fn node_line(output: &[u8], text: &str) -> String {
    let line_end = if output.last().is_none_or(|&byte| byte == b'\n') { "" } else { "\n" };
    format!("{line_end}ringforge: {text}\n")
}

/// Sends the pieces of a stream; `None` is the end.
type PieceSender = async_channel::Sender<Result<Option<Bytes>, ExecError>>;

/// Reads the live output of an action.
#[derive(Debug)]
pub struct LiveReader {
    pieces: async_channel::Receiver<Result<Option<Bytes>, ExecError>>,
}

impl LiveReader {
    /// The next piece, never empty; `None` at the end of the output.
    ///
    /// # Errors
    /// `Overloaded` for too many readers; `WorkerFailed` where the worker failed, or this reader
    /// was too slow.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ExecError> {
        let dropped =
            || Err(ExecError::WorkerFailed("the output stream was interrupted".to_owned()));
        self.pieces.recv().await.unwrap_or_else(|_| dropped())
    }
}

/// A message to the thread.
pub(crate) enum FollowerMessage {
    Follow(OutputFollower),
    /// An action has ended: its readers get the end without waiting for the next poll.
    ActionEnded,
}

/// Sends readers to the thread. The thread ends when this is dropped.
pub(crate) struct OutputFollowers {
    messages: crossbeam_channel::Sender<FollowerMessage>,
    /// Readers that the thread has, or will get.
    readers: Arc<AtomicUsize>,
}

/// The thread's end.
pub struct FollowerInbox {
    messages: crossbeam_channel::Receiver<FollowerMessage>,
    readers: Arc<AtomicUsize>,
    poll_interval: Duration,
}

impl OutputFollowers {
    /// Also returns the inbox for [`start_follower`].
    pub(crate) fn new() -> (Self, FollowerInbox) {
        let (sender, messages) = crossbeam_channel::bounded(READERS_MAX);
        let readers = Arc::new(AtomicUsize::new(0));
        (
            Self { messages: sender, readers: readers.clone() },
            FollowerInbox { messages, readers, poll_interval: OUTPUT_POLL_INTERVAL },
        )
    }

    /// Has the thread poll at once. To be called after the end of an action.
    pub(crate) fn wake(&self) {
        if self.readers.load(Ordering::Relaxed) > 0 {
            // A full inbox means that the thread is about to poll anyway.
            let _ = self.messages.try_send(FollowerMessage::ActionEnded);
        }
    }

    /// Starts a reader.
    pub(crate) fn follow(
        &self,
        files: Arc<OutputFiles>,
        stream: OutputStream,
        range: OutputRange,
    ) -> Result<LiveReader, ExecError> {
        let (sender, pieces) = async_channel::bounded(PIECES_MAX);
        let left = range.limit.unwrap_or(u64::MAX);
        let follower = OutputFollower {
            files,
            stream,
            offset: range.offset,
            remaining: left,
            pieces: sender,
            last_taken: None,
        };
        self.readers.fetch_add(1, Ordering::Relaxed);
        self.messages.try_send(FollowerMessage::Follow(follower)).map_err(|_| {
            self.readers.fetch_sub(1, Ordering::Relaxed);
            ExecError::Overloaded
        })?;
        Ok(LiveReader { pieces })
    }
}

/// A reader, on the side of the thread.
pub(crate) struct OutputFollower {
    files: Arc<OutputFiles>,
    stream: OutputStream,
    offset: u64,
    /// Bytes that it still gets.
    remaining: u64,
    pieces: PieceSender,
    /// When it last had room for a piece; `None` before the first poll.
    last_taken: Option<Duration>,
}

/// The result of polling for one reader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollResult {
    /// It got a piece.
    Sent,
    /// There was nothing new.
    Empty,
    /// It had no room.
    Full,
    /// It needs nothing more.
    Done,
}

/// Starts the thread.
///
/// # Errors
/// Where the thread can't be started.
pub fn start_follower(waiting: FollowerInbox, clock: Clock) -> io::Result<JoinHandle<()>> {
    thread::Builder::new()
        .name("follower".to_owned())
        .spawn(move || follow_outputs(&waiting, clock))
}

fn follow_outputs(
    FollowerInbox { messages, readers, poll_interval }: &FollowerInbox,
    clock: Clock,
) {
    use crossbeam_channel::RecvTimeoutError::{Disconnected, Timeout};
    let mut followers: Vec<OutputFollower> = Vec::new();
    let mut buffer = vec![0; OUTPUT_PIECE_BYTES];
    let (mut pause, mut full_pause) = (*poll_interval, FULL_READER_POLL_INTERVAL);
    loop {
        let next = match followers.is_empty() {
            true => messages.recv().map_err(|_| Disconnected),
            false => messages.recv_timeout(pause),
        };
        match next {
            Ok(FollowerMessage::Follow(follower)) if followers.len() < READERS_MAX => {
                followers.push(follower)
            }
            Ok(FollowerMessage::Follow(follower)) => {
                // A new reader has room for the error.
                drop(follower.pieces.try_send(Err(ExecError::Overloaded)));
                readers.fetch_sub(1, Ordering::Relaxed);
            }
            Ok(FollowerMessage::ActionEnded) | Err(Timeout) => {}
            Err(Disconnected) => return,
        }
        let before = followers.len();
        let (mut any_sent, mut any_full) = (false, false);
        followers.retain_mut(|follower| {
            let result = follower.poll(&mut buffer, clock.now());
            any_sent |= result == PollResult::Sent;
            any_full |= result == PollResult::Full;
            result != PollResult::Done
        });
        pause = match (any_sent, any_full) {
            (true, _) => Duration::ZERO,
            (false, true) => full_pause.min(*poll_interval),
            (false, false) => *poll_interval,
        };
        full_pause = if any_sent {
            FULL_READER_POLL_INTERVAL
        } else {
            (full_pause * 2).min(OUTPUT_POLL_INTERVAL)
        };
        readers.fetch_sub(before - followers.len(), Ordering::Relaxed);
    }
}

impl OutputFollower {
    fn poll(&mut self, buffer: &mut [u8], now: Duration) -> PollResult {
        if self.pieces.is_closed() {
            return PollResult::Done;
        }
        let taken = *self.last_taken.get_or_insert(now);
        if self.pieces.is_full() {
            // Its reader gets an error, since there was no end.
            let stalled = now.saturating_sub(taken) > STALLED_READER_MAX;
            return if stalled { PollResult::Done } else { PollResult::Full };
        }
        self.last_taken = Some(now);
        // Checked before the file is read, so that nothing is missed that was written before the
        // end.
        let ended = self.files.ended.get().copied();
        let (message, result) = match self.read(buffer, ended != Some(true)) {
            Ok(Some(piece)) => (Ok(Some(piece)), PollResult::Sent),
            Ok(None) if self.remaining == 0 => (Ok(None), PollResult::Done),
            Ok(None) => match ended {
                None => return PollResult::Empty,
                Some(true) => return self.send_end(),
                Some(false) => {
                    let why = "the worker failed".to_owned();
                    (Err(ExecError::WorkerFailed(why)), PollResult::Done)
                }
            },
            Err(error) => (Err(error.into()), PollResult::Done),
        };
        // Only this thread sends, so there is room. An error means that the reader is gone.
        drop(self.pieces.try_send(message));
        result
    }

    /// The next piece of the file; `None` where there is none.
    fn read(&mut self, buffer: &mut [u8], may_grow: bool) -> io::Result<Option<Bytes>> {
        let room = self.remaining.min(self.files.bytes_max.saturating_sub(self.offset));
        let length = usize::try_from(room).unwrap_or(usize::MAX).min(buffer.len());
        if length == 0 {
            return Ok(None);
        }
        let file = self.files.stream_file(self.stream);
        let piece = if let Some(secrets) = self.files.secrets.get() {
            Bytes::from(secrets.read_masked(file, self.offset, length, may_grow)?)
        } else {
            let read = file.read_at(&mut buffer[..length], self.offset)?;
            Bytes::copy_from_slice(&buffer[..read])
        };
        self.offset += piece.len() as u64;
        self.remaining -= piece.len() as u64;
        Ok(Some(piece).filter(|piece| !piece.is_empty()))
    }

    /// Sends the end, or first the note that the output was cut.
    fn send_end(&mut self) -> PollResult {
        let bytes_max = self.files.bytes_max;
        let length = self.files.stream_file(self.stream).metadata().map_or(0, |found| found.len());
        let note = truncation_note(length, bytes_max).filter(|_| self.offset == bytes_max);
        let result = if note.is_some() { PollResult::Sent } else { PollResult::Done };
        self.offset += note.as_ref().map_or(0, |note| note.len() as u64);
        drop(self.pieces.try_send(Ok(note.map(Bytes::from))));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use std::io::Write;

    struct Rig {
        followers: OutputFollowers,
        files: Arc<OutputFiles>,
        thread: Option<JoinHandle<()>>,
    }

    impl Rig {
        fn new(bytes_max: u64) -> Self {
            let file = || tempfile::tempfile().unwrap();
            let files = Arc::new(OutputFiles::new(file(), file(), bytes_max));
            let (followers, waiting) = OutputFollowers::new();
            let thread = Some(start_follower(waiting, Clock::start()).unwrap());
            Self { followers, files, thread }
        }

        /// A rig whose thread polls only when it is woken.
        fn polling_when_woken() -> Self {
            let mut rig = Self::new(1 << 20);
            let (followers, mut waiting) = OutputFollowers::new();
            waiting.poll_interval = Duration::MAX;
            rig.followers = followers;
            rig.thread
                .replace(start_follower(waiting, Clock::start()).unwrap())
                .unwrap()
                .join()
                .unwrap();
            rig
        }

        fn read(&self, stream: OutputStream, offset: u64, limit: Option<u64>) -> LiveReader {
            let range = OutputRange { offset, limit };
            self.followers.follow(self.files.clone(), stream, range).unwrap()
        }

        fn write(&self, bytes: &[u8]) {
            (&self.files.stdout).write_all(bytes).unwrap();
        }

        fn stop(mut self) {
            drop(self.followers);
            self.thread.take().unwrap().join().unwrap();
        }
    }

    fn rest(mut reader: LiveReader) -> Result<Vec<u8>, ExecError> {
        let mut whole = Vec::new();
        while let Some(piece) = block_on(reader.next())? {
            assert!(!piece.is_empty());
            whole.extend_from_slice(&piece);
        }
        Ok(whole)
    }

    #[test]
    fn a_reader_gets_old_output_then_new_output_then_the_end() {
        let rig = Rig::new(1 << 20);
        rig.write(b"first");
        let mut reader = rig.read(OutputStream::Stdout, 0, None);
        assert_eq!(block_on(reader.next()).unwrap().unwrap(), "first");
        rig.write(b"second");
        assert_eq!(block_on(reader.next()).unwrap().unwrap(), "second");
        let later = rig.read(OutputStream::Stdout, 2, None);
        let quiet = rig.read(OutputStream::Stderr, 0, None);
        rig.files.end(true);
        rig.files.end(false);
        assert!(block_on(reader.next()).unwrap().is_none());
        assert_eq!(rest(later).unwrap(), b"rstsecond");
        assert_eq!(rest(quiet).unwrap(), b"");
        rig.stop();
    }

    #[test]
    fn the_end_comes_without_a_poll() {
        let rig = Rig::polling_when_woken();
        let readers =
            [OutputStream::Stdout, OutputStream::Stderr].map(|stream| rig.read(stream, 0, None));
        rig.write(b"all");
        rig.files.end(true);
        rig.followers.wake();
        assert_eq!(readers.map(|reader| rest(reader).unwrap()), [b"all".to_vec(), Vec::new()]);
        rig.stop();
    }

    #[test]
    fn a_fast_reader_does_not_wait_for_the_next_poll() {
        let rig = Rig::polling_when_woken();
        let all = vec![b'x'; 1 << 20];
        rig.write(&all);
        rig.files.end(true);
        let reader = rig.read(OutputStream::Stdout, 0, None);
        // Gives the thread time to see that the reader has no room.
        while !reader.pieces.is_full() {
            thread::yield_now();
        }
        thread::sleep(OUTPUT_POLL_INTERVAL);
        assert!(rest(reader).unwrap() == all);
        rig.stop();
    }

    #[test]
    fn a_range_ends_the_output_and_a_limit_adds_a_note() {
        let rig = Rig::new(10);
        rig.write(b"0123456789abc");
        assert_eq!(rest(rig.read(OutputStream::Stdout, 3, Some(4))).unwrap(), b"3456");
        assert_eq!(rest(rig.read(OutputStream::Stdout, 0, Some(0))).unwrap(), b"");
        rig.files.end(true);
        let whole =
            String::from_utf8(rest(rig.read(OutputStream::Stdout, 0, None)).unwrap()).unwrap();
        let note =
            "\n[truncated: 13 bytes were written, 10 are kept (execution.stream_bytes_max)]\n";
        assert_eq!(whole, format!("0123456789{note}"));
        assert_eq!(rest(rig.read(OutputStream::Stdout, 100, None)).unwrap(), b"");
        rig.stop();
    }

    #[test]
    fn the_output_of_a_failed_worker_ends_with_an_error() {
        let rig = Rig::new(1 << 20);
        rig.write(b"half");
        let mut reader = rig.read(OutputStream::Stdout, 0, None);
        rig.files.end(false);
        assert_eq!(block_on(reader.next()).unwrap().unwrap(), "half");
        assert!(matches!(block_on(reader.next()), Err(ExecError::WorkerFailed(_))));
        let waiting = rig.read(OutputStream::Stderr, 0, None);
        assert!(matches!(rest(waiting), Err(ExecError::WorkerFailed(_))));
        rig.stop();
    }

    #[test]
    fn readers_are_limited_and_one_that_leaves_makes_room() {
        let rig = Rig::new(1 << 20);
        rig.write(b"x");
        let held: Vec<LiveReader> = (0..READERS_MAX)
            .map(|_| {
                let mut reader = rig.read(OutputStream::Stdout, 0, None);
                assert_eq!(block_on(reader.next()).unwrap().unwrap(), "x");
                reader
            })
            .collect();
        let refused = rest(rig.read(OutputStream::Stdout, 0, None));
        assert!(matches!(refused, Err(ExecError::Overloaded)), "{refused:?}");
        drop(held);
        // At its next poll the thread sees that they are gone.
        while matches!(
            block_on(rig.read(OutputStream::Stdout, 0, None).next()),
            Err(ExecError::Overloaded)
        ) {}
        rig.stop();
    }

    #[test]
    fn a_stalled_reader_gets_an_error() {
        let (sender, pieces) = async_channel::bounded(PIECES_MAX);
        let file = || tempfile::tempfile().unwrap();
        let files = Arc::new(OutputFiles::new(file(), file(), 1 << 20));
        (&files.stdout).write_all(&[7; 2 * PIECES_MAX]).unwrap();
        let stream = OutputStream::Stdout;
        let mut follower = OutputFollower {
            files,
            stream,
            offset: 0,
            remaining: u64::MAX,
            pieces: sender,
            last_taken: None,
        };
        let mut buffer = [0; 1];
        for _ in 0..PIECES_MAX {
            assert!(follower.poll(&mut buffer, Duration::ZERO) == PollResult::Sent);
        }
        assert!(follower.poll(&mut buffer, STALLED_READER_MAX) == PollResult::Full);
        assert!(
            follower.poll(&mut buffer, STALLED_READER_MAX + OUTPUT_POLL_INTERVAL)
                == PollResult::Done
        );
        drop(follower);
        let told = rest(LiveReader { pieces });
        assert!(matches!(told, Err(ExecError::WorkerFailed(_))), "{told:?}");
    }
}
