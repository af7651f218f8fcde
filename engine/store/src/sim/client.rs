//! A simulated client. It sends random requests and tells the oracle the answers.

use crate::{
    BlobReader, CompressedReader, CompressedUpload, Store, UploadWithoutDigest,
    blob::{HashedFile, Result},
    sim::oracle::{Oracle, RequestKind, action_key},
    simulated_cores::SimulatedCoreHandle,
};
use base::{blob_error::BlobError, clock::SimulatedTime, digest::Digest, random::SeededRandom};
use bytes::Bytes;
use runtime::{
    Env,
    simulated::{ActionLink, SimulatedMachine},
};
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

/// The largest number of blobs in one batch.
const BATCH_MAX: usize = 6;
/// One of so many results of an action is a deletion.
const DELETED_ONE_OF: u64 = 5;
/// Files that the actions of one client have linked at a time.
const LINKED_INPUTS_MAX: usize = 5;

/// What all clients of one node share.
#[derive(Clone)]
pub struct ClientSession {
    pub store: Store,
    pub cores: Vec<SimulatedCoreHandle>,
    pub env: Rc<Env>,
    pub machine: SimulatedMachine,
    pub time: &'static SimulatedTime,
    pub(crate) oracle: Rc<RefCell<Oracle>>,
    pub(crate) spool_directory: PathBuf,
    /// Whether some of the clients' uploads and reads are compressed.
    pub(crate) compresses: bool,
    /// Requests and answers, to be printed if a test fails.
    pub log: Rc<RefCell<Vec<String>>>,
}

pub(crate) struct SimulatedClient {
    pub session: ClientSession,
    pub number: usize,
    pub random: SeededRandom,
    /// When the current request began.
    pub(crate) step_started: Rc<Cell<Option<Duration>>>,
    /// Files that its actions have linked.
    pub inputs: VecDeque<ActionLink>,
}

impl SimulatedClient {
    /// Sends `steps` requests, as long as the node runs.
    pub(crate) async fn run(mut self, steps: usize) {
        for _ in 0..steps {
            if self.is_node_gone() {
                return;
            }
            self.step_started.set(Some(self.now()));
            self.random_step().await;
            self.step_started.set(None);
            if self.random.chance_per_mille(300) {
                let most = self.random.choose(&[3, 300, 6000]);
                let pause = self.random.duration_up_to(Duration::from_millis(most));
                self.session.env.timers.sleep(pause).await;
            }
        }
    }

    async fn random_step(&mut self) {
        let damages = self.session.oracle.borrow().damages_at_any_time();
        if damages && self.random.chance_per_mille(200) {
            self.note(format_args!("flips a bit"));
            self.session.machine.flip_random_bit();
            self.session.oracle.borrow_mut().bit_flipped();
        }
        match self.random.below(18) {
            0..3 => self.put().await,
            3..5 => self.put_many().await,
            5..8 => self.upload_in_parts().await,
            8..10 => self.read().await,
            10 => self.read_range().await,
            11 => self.read_many().await,
            12 => self.find_missing().await,
            13 => self.link().await,
            14 => self.upload_without_digest().await,
            15 | 16 => self.put_result().await,
            _ => self.get_result().await,
        }
    }

    fn now(&self) -> Duration {
        self.session.time.elapsed()
    }

    /// Whether the node has stopped, so that its answers reach nobody.
    fn is_node_gone(&self) -> bool {
        self.session.machine.is_halted()
    }

    fn note(&self, what: std::fmt::Arguments<'_>) {
        let line = format!("{:?} client {}: {what}", self.now(), self.number);
        self.session.log.borrow_mut().push(line);
    }

    fn pick_blob(&mut self) -> (usize, Digest, Bytes) {
        let oracle = self.session.oracle.borrow();
        let at = self.random.index(oracle.blobs.len());
        let content = &oracle.blobs[at];
        (at, content.digest, content.bytes.clone())
    }

    fn report_write(&self, blob: usize, requested_at: RequestKind, answer: Result<()>) {
        self.note(format_args!("{requested_at:?} of blob {blob}: {answer:?}"));
        if self.is_node_gone() {
            return;
        }
        let mut oracle = self.session.oracle.borrow_mut();
        match answer {
            Ok(()) => {
                let now = self.now();
                oracle.blob_acknowledged(blob, self.step_started.get().unwrap_or(now), now);
            }
            Err(error) => oracle.check_error(requested_at, &error),
        }
    }

    fn report_read(
        &self,
        blob: usize,
        start: usize,
        requested_at: Duration,
        answer: Result<Bytes>,
    ) {
        let said = answer.as_ref().map(Bytes::len);
        self.note(format_args!("read of blob {blob} from {start} on: {said:?}"));
        if self.is_node_gone() {
            return;
        }
        let mut oracle = self.session.oracle.borrow_mut();
        match answer {
            Ok(bytes) => oracle.blob_read(blob, start, &bytes, self.now()),
            Err(BlobError::NotFound(_)) => {
                oracle.blob_reported_absent(blob, requested_at, self.now())
            }
            Err(error) => oracle.check_error(RequestKind::Read, &error),
        }
    }

    async fn put(&mut self) {
        let (blob, digest, bytes) = self.pick_blob();
        let answer = self.session.store.put(digest, bytes.clone()).await;
        if answer.is_ok() && self.is_sent_compressed(&digest) {
            let kept = keep_compressed(&self.session, &(digest, bytes)).await;
            self.note(format_args!("compressed bytes of blob {blob}: {kept:?}"));
        }
        self.report_write(blob, RequestKind::Write, answer);
    }

    /// No random number decides this: known seeds would lead to other histories.
    fn is_sent_compressed(&self, digest: &Digest) -> bool {
        self.session.compresses && digest.hash()[9].is_multiple_of(2)
    }

    async fn put_many(&mut self) {
        let picked: Vec<_> = (0..=self.random.index(BATCH_MAX)).map(|_| self.pick_blob()).collect();
        let blobs = picked.iter().map(|(_, digest, bytes)| (*digest, bytes.clone())).collect();
        match self.session.store.put_many(blobs).await {
            Ok(answers) => {
                for ((blob, ..), answer) in picked.into_iter().zip(answers) {
                    self.report_write(blob, RequestKind::Write, answer);
                }
            }
            Err(error) => self.report_write(picked[0].0, RequestKind::Write, Err(error)),
        }
    }

    /// Uploads a blob in parts, and sometimes stops in the middle.
    async fn upload_in_parts(&mut self) {
        let (blob, digest, bytes) = self.pick_blob();
        let mut name = *digest.hash();
        name[0] = name[0].wrapping_add(u8::try_from(self.random.below(2)).unwrap_or(0));
        let mut upload = match self.session.store.open_upload(name, digest).await {
            Ok(upload) => upload,
            Err(error) => return self.report_write(blob, RequestKind::Upload, Err(error)),
        };
        let leaves = self.random.chance_per_mille(200);
        let mut sent = usize::try_from(upload.committed_bytes()).expect("blobs are small");
        while sent < bytes.len() {
            if leaves && self.random.chance_per_mille(300) {
                self.note(format_args!("left the upload of blob {blob} at {sent}"));
                return;
            }
            let end = bytes.len().min(sent + 1 + self.random.index(20_000));
            if let Err(error) = upload.write(vec![bytes.slice(sent..end)]).await {
                return self.report_write(blob, RequestKind::Upload, Err(error));
            }
            sent = end;
        }
        let answer = upload.finish().await;
        self.report_write(blob, RequestKind::Upload, answer);
    }

    /// Uploads a blob without saying its digest first.
    async fn upload_without_digest(&mut self) {
        let (blob, digest, bytes) = self.pick_blob();
        let ClientSession { store: cores, env, spool_directory: spool, .. } = self.session.clone();
        let answer = async {
            let settings = (digest.function(), 1 << 20);
            let mut spool = UploadWithoutDigest::open(env, spool, settings.0, settings.1).await?;
            spool.write(&bytes).await?;
            let HashedFile { digest, checksums, file } = spool.finish().await?;
            cores.adopt_file((digest, checksums), file).await
        };
        let answer = answer.await;
        self.report_write(blob, RequestKind::Write, answer);
    }

    async fn read(&mut self) {
        let (blob, digest, _) = self.pick_blob();
        let requested_at = self.now();
        if self.is_sent_compressed(&digest)
            && let Some(bytes) = read_compressed(&self.session, digest).await
        {
            return self.report_read(blob, 0, requested_at, Ok(bytes));
        }
        let answer = self.session.store.read(digest, u64::MAX).await;
        self.report_read(blob, 0, requested_at, answer);
    }

    async fn read_many(&mut self) {
        let picked: Vec<_> = (0..=self.random.index(BATCH_MAX)).map(|_| self.pick_blob()).collect();
        let requested_at = self.now();
        let digests = picked.iter().map(|(_, digest, _)| *digest).collect();
        match self.session.store.get_many(digests).await {
            Ok(answers) => {
                for ((blob, ..), answer) in picked.into_iter().zip(answers) {
                    self.report_read(blob, 0, requested_at, answer);
                }
            }
            Err(error) => self.report_read(picked[0].0, 0, requested_at, Err(error)),
        }
    }

    async fn read_range(&mut self) {
        let (blob, digest, bytes) = self.pick_blob();
        let requested_at = self.now();
        let start = self.random.index(bytes.len());
        let end = start + 1 + self.random.index(bytes.len() - start);
        let ClientSession { store: cores, env, .. } = self.session.clone();
        let range = start as u64..end as u64;
        let mut at = start;
        match BlobReader::open(cores, env, digest, range).await {
            Err(error) => self.report_read(blob, start, requested_at, Err(error)),
            Ok(mut reader) => loop {
                match reader.next().await {
                    Ok(Some(piece)) => {
                        let length = piece.len();
                        self.report_read(blob, at, requested_at, Ok(piece));
                        at += length;
                    }
                    Ok(None) => break assert_eq!(at, end, "blob {blob} ends there"),
                    Err(error) => break self.report_read(blob, at, requested_at, Err(error)),
                }
                if self.is_node_gone() {
                    return;
                }
            },
        }
    }

    async fn find_missing(&mut self) {
        let picked: Vec<_> = (0..=self.random.index(10)).map(|_| self.pick_blob()).collect();
        let requested_at = self.now();
        let digests = picked.iter().map(|(_, digest, _)| *digest).collect();
        let missing = self.session.store.find_missing(digests).await;
        if self.is_node_gone() {
            return;
        }
        let missing = missing.expect("nothing is asked that could fail");
        for (blob, digest, _) in picked {
            let absent = missing.contains(&digest);
            self.note(format_args!("blob {blob} is missing: {absent}"));
            let mut oracle = self.session.oracle.borrow_mut();
            if absent {
                oracle.blob_reported_absent(blob, requested_at, self.now());
            } else {
                oracle.blob_reported_present(blob, requested_at, self.now());
            }
        }
    }

    async fn link(&mut self) {
        let (blob, digest, _) = self.pick_blob();
        let requested_at = self.now();
        let answer = self.session.store.prepare_links(vec![digest]).await;
        self.note(format_args!("link of blob {blob}: {answer:?}"));
        if self.is_node_gone() {
            return;
        }
        match &answer {
            Ok(links) => {
                self.report_link(blob, requested_at, &links[0].path);
                self.link_as_input(blob, &links[0].path);
            }
            Err(BlobError::NotFound(_)) => {
                self.session.oracle.borrow_mut().blob_reported_absent(
                    blob,
                    requested_at,
                    self.now(),
                );
            }
            Err(error) => self.session.oracle.borrow().check_error(RequestKind::Write, error),
        }
    }

    /// The store has offered this file for linking.
    fn report_link(&self, blob: usize, requested_at: Duration, path: &Path) {
        let mut oracle = self.session.oracle.borrow_mut();
        let size = oracle.blobs[blob].digest.size();
        let names = self.session.machine.file_lengths(path.parent().expect("it has one"));
        let name = path.file_name().and_then(|name| name.to_str()).expect("a hash");
        let found = names.iter().any(|(found, length)| found == name && *length == size);
        // Another reader may have found it damaged.
        let right = found || oracle.damages_at_any_time();
        assert!(right, "blob {blob} was linked at {}", path.display());
        oracle.blob_reported_present(blob, requested_at, self.now());
    }

    /// Links a file as a worker does it for an action's input.
    fn link_as_input(&mut self, blob: usize, path: &Path) {
        // The file may be evicted, or other actions may have taken all links.
        let Ok(link) = self.session.machine.link_for_action(path) else { return };
        let oracle = self.session.oracle.borrow();
        let right = link.content() == oracle.blobs[blob].bytes;
        assert!(right || oracle.may_damage(), "an action has other bytes of blob {blob}");
        self.inputs.push_back(link);
        if self.inputs.len() > LINKED_INPUTS_MAX {
            self.inputs.pop_front();
        }
    }

    async fn put_result(&mut self) {
        // Each client has actions of its own, so the order of their results is known.
        let action = self.number * 2 + self.random.index(2);
        let requested_at = self.now();
        let number = self.session.oracle.borrow_mut().next_result_number(action);
        // No random number decides this: known seeds would lead to other histories.
        if number.is_multiple_of(DELETED_ONE_OF) {
            return self.delete_result(action, number, requested_at).await;
        }
        let bytes = Bytes::copy_from_slice(&number.to_le_bytes());
        let answer = self.session.store.put_action_result(action_key(action), bytes).await;
        self.note(format_args!("result {number} of {action}: {answer:?}"));
        if self.is_node_gone() {
            return;
        }
        let mut oracle = self.session.oracle.borrow_mut();
        match answer {
            Ok(()) => oracle.result_acknowledged(action, number, requested_at),
            Err(error) => oracle.check_error(RequestKind::Write, &error),
        }
    }

    async fn delete_result(&self, action: usize, number: u64, requested_at: Duration) {
        let before = self.session.oracle.borrow_mut().result_deletion_sent(action, number);
        let answer = self.session.store.delete_action_result(action_key(action)).await;
        self.note(format_args!("deletion {number} of the result of {action}: {answer:?}"));
        if self.is_node_gone() {
            return;
        }
        let mut oracle = self.session.oracle.borrow_mut();
        match answer {
            Ok(true) => oracle.result_acknowledged(action, number, requested_at),
            Ok(false) => oracle.no_result_deleted(action, before),
            Err(error) => oracle.check_error(RequestKind::Write, &error),
        }
    }

    async fn get_result(&mut self) {
        let action = self.number * 2 + self.random.index(2);
        self.get_result_of(action).await;
    }

    pub(crate) async fn get_result_of(&self, action: usize) {
        let requested_at = self.now();
        let answer = self.session.store.get_action_result(action_key(action)).await;
        self.note(format_args!("the result of {action}: {answer:?}"));
        if self.is_node_gone() {
            return;
        }
        let mut oracle = self.session.oracle.borrow_mut();
        match answer {
            Ok(stored) => {
                let number =
                    |bytes: Bytes| u64::from_le_bytes(bytes[..].try_into().expect("eight"));
                let number = stored.map(number);
                oracle.result_read(action, number, requested_at);
            }
            Err(error) => oracle.check_error(RequestKind::Read, &error),
        }
    }

    /// Reads every blob and action result once.
    pub(crate) async fn read_everything(self, actions: usize) {
        let count = self.session.oracle.borrow().blobs.len();
        for blob in 0..count {
            if self.is_node_gone() {
                return;
            }
            let digest = self.session.oracle.borrow().blobs[blob].digest;
            let requested_at = self.now();
            let answer = self.session.store.read(digest, u64::MAX).await;
            self.report_read(blob, 0, requested_at, answer);
        }
        for action in 0..actions {
            self.get_result_of(action).await;
        }
    }
}

/// Has the store keep a blob also as a client might have sent it. The blob is stored.
pub(crate) async fn keep_compressed(
    session: &ClientSession,
    (digest, bytes): &(Digest, Bytes),
) -> Result<()> {
    let stream = zstd::bulk::compress(bytes, 1).expect("there is memory");
    let upload = CompressedUpload::open(&session.store, &session.env, *digest).await?;
    let Some(mut upload) = upload else { return Ok(()) };
    upload.write(&stream).await?;
    upload.finish().await
}

/// Reads a blob as it lies compressed, and decompresses it; `None` if it does not, or if it can't
/// be read so.
async fn read_compressed(session: &ClientSession, digest: Digest) -> Option<Bytes> {
    let reader = CompressedReader::open(&session.store, &session.env, digest, 0).await.ok()??;
    let stream = reader.read_all().await.ok()?;
    let bytes = zstd::decode_all(&stream[..]).expect("it is a whole stream");
    assert_eq!(bytes.len() as u64, digest.size());
    Some(bytes.into())
}
