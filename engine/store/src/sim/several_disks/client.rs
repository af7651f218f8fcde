//! A client that sends random requests, and has the history check the answers.

use crate::{
    UploadWithoutDigest,
    blob::{HashedFile, Result},
    sim::{
        oracle::action_key,
        several_disks::{
            history::{ACTIONS, Trouble},
            host::Rig,
            node::Session,
        },
    },
};
use base::{blob_error::BlobError, random::SeededRandom};
use bytes::Bytes;
use std::{rc::Rc, time::Duration};

pub(super) struct Client {
    pub(super) rig: Rc<Rig>,
    pub(super) session: Session,
}

/// The two clients have separate actions, so that the order of their results is known.
pub(super) async fn work(rig: Rc<Rig>, session: Session, number: usize, mut random: SeededRandom) {
    let client = Client { rig, session };
    for _ in 0..10 + random.below(40) {
        let blob = random.index(client.rig.blobs.len());
        let action = 2 * random.index(ACTIONS / 2) + number;
        let kind = random.below(12);
        client.rig.note(format_args!("client {number} begins request {kind}: {blob}, {action}"));
        let answer = match kind {
            way @ 0..4 => client.put_blob(blob, way).await,
            4..6 => client.read_blob(blob).await,
            6..8 => client.put_result(action).await,
            8 => client.delete_result(action).await,
            _ => client.read_result(action).await,
        };
        if let Err(error) = answer {
            client.check_error(&error);
        }
        let most = random.choose(&[1, 1, 20, 300, 1500]);
        client.session.env.timers.sleep(random.duration_up_to(Duration::from_millis(most))).await;
    }
}

impl Client {
    fn now(&self) -> Duration {
        self.rig.time.elapsed()
    }

    fn check_error(&self, error: &BlobError) {
        self.rig.note(format_args!("error: {error:?}"));
        let is_overfull = self.rig.settings.borrow().bytes_max > 0;
        let is_expected = match error {
            _ if self.rig.is_halted() => true,
            BlobError::Full | BlobError::TooLarge { .. } => {
                is_overfull || self.rig.trouble == Trouble::Errors
            }
            // A temporary file may be on a disk whose drain has just ended.
            BlobError::Disk(error) if error.to_string().contains("out of service") => true,
            BlobError::Disk(_) | BlobError::Overloaded => self.rig.trouble != Trouble::None,
            _ => false,
        };
        assert!(is_expected, "a request was answered by {error:?}");
    }

    pub(super) async fn put_blob(&self, blob: usize, way: u64) -> Result<()> {
        let (store, requested_at) = (&self.session.store, self.now());
        let (digest, bytes) = (self.rig.blobs[blob].digest, self.rig.blobs[blob].bytes.clone());
        match way {
            0 => store.put(digest, bytes).await?,
            1 => {
                let other = &self.rig.blobs[(blob + 1) % self.rig.blobs.len()];
                let batch = vec![(digest, bytes), (other.digest, other.bytes.clone())];
                store.put_many(batch).await?.swap_remove(0)?;
            }
            2 => {
                let mut name = *digest.hash();
                name[..16].copy_from_slice(&requested_at.as_nanos().to_le_bytes());
                let Ok(mut upload) = store.open_upload(name, digest).await else { return Ok(()) };
                upload.write(vec![bytes]).await?;
                upload.finish().await?;
            }
            _ => {
                let disk = self.session.context.disks.for_temporary_file()?;
                let (env, root) =
                    (self.session.env.on_disk(disk.files().clone()), disk.layout().root());
                let mut file =
                    UploadWithoutDigest::open(env, root.into(), digest.function(), u64::MAX)
                        .await?;
                file.write(&bytes).await?;
                let HashedFile { digest, checksums, file } = file.finish().await?;
                store.adopt_file((digest, checksums), file).await?;
            }
        }
        if !self.rig.is_halted() {
            self.rig.note(format_args!("stored blob {blob} in way {way}"));
            self.rig.history.borrow_mut().blob_stored(blob, requested_at, self.now());
        }
        Ok(())
    }

    pub(super) async fn read_blob(&self, blob: usize) -> Result<()> {
        let (store, requested_at, known) = (&self.session.store, self.now(), &self.rig.blobs[blob]);
        let is_missing = !store.find_missing(vec![known.digest]).await?.is_empty();
        let read = store.get_many(vec![known.digest]).await?.swap_remove(0);
        self.rig.note(format_args!("blob {blob} is missing: {is_missing}; read: {}", read.is_ok()));
        if !self.rig.is_halted() && (is_missing || matches!(read, Err(BlobError::NotFound(_)))) {
            self.rig.history.borrow().blob_absent(blob, requested_at);
        }
        match read {
            Ok(bytes) => assert!(bytes == known.bytes, "wrong bytes of blob {blob}"),
            Err(BlobError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) async fn put_result(&self, action: usize) -> Result<()> {
        let (number, requested_at) =
            (self.rig.history.borrow_mut().next_number(action, false), self.now());
        let bytes = Bytes::copy_from_slice(&number.to_le_bytes());
        self.session.store.put_action_result(action_key(action), bytes).await?;
        self.acknowledge(action, number, requested_at);
        Ok(())
    }

    async fn delete_result(&self, action: usize) -> Result<()> {
        let (number, requested_at) =
            (self.rig.history.borrow_mut().next_number(action, true), self.now());
        let was_there = self.session.store.delete_action_result(action_key(action)).await?;
        self.rig.note(format_args!("deleted the result of {action}: {was_there}"));
        self.acknowledge(action, number, requested_at);
        Ok(())
    }

    fn acknowledge(&self, action: usize, number: u64, requested_at: Duration) {
        if !self.rig.is_halted() {
            self.rig.note(format_args!("action {action} has number {number}"));
            self.rig.history.borrow_mut().result_acknowledged(action, number, requested_at);
        }
    }

    pub(super) async fn read_result(&self, action: usize) -> Result<()> {
        let stored = self.session.store.get_action_result(action_key(action)).await?;
        let number = stored.map(|it| u64::from_le_bytes(it[..].try_into().expect("eight")));
        self.rig.note(format_args!("read the result of {action}: {number:?}"));
        if !self.rig.is_halted() {
            self.rig.history.borrow().result_read(action, number);
        }
        Ok(())
    }
}
