//! Makes the uploads of clients wait while their core has too many open ones. One Bazel starts up
//! to 10,000 at a time, and fails its build if they are refused for a few seconds.
//!
//! An upload has its slot until it is stored, dropped or parked. That never depends on another
//! node, so nodes that replicate to each other can't deadlock.

use crate::blob::Result;
use base::{blob_error::BlobError, limits::Limits};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory of a waiting upload: at least its call's state, and at most its stream's window.
const WAITING_BYTES_MIN: u64 = 16 << 10;
const WAITING_BYTES_MAX: u64 = 160 << 10;

/// The right to have one open upload.
pub(crate) type UploadSlot = OwnedSemaphorePermit;

/// The slots of one core.
pub(crate) struct UploadSlots {
    free: Arc<Semaphore>,
    waiting_bytes: Semaphore,
}

impl UploadSlots {
    pub(crate) fn new(limits: &Limits) -> Self {
        // These are for uploads that don't wait, such as the outputs of actions and cache fills.
        // Even without spare memory, as many uploads of clients may wait instead.
        let reserved = limits.uploads_max / 8;
        let waiting_bytes = limits.waiting_upload_bytes.max(reserved * WAITING_BYTES_MAX as usize);
        Self {
            free: Arc::new(Semaphore::new(limits.uploads_max - reserved)),
            waiting_bytes: Semaphore::new(waiting_bytes),
        }
    }

    /// Waits for a slot, in the order of arrival. `Overloaded` if too many uploads are waiting.
    pub(crate) async fn acquire(&self, size: u64) -> Result<UploadSlot> {
        if let Ok(slot) = self.free.clone().try_acquire_owned() {
            return Ok(slot);
        }
        let bytes = size.clamp(WAITING_BYTES_MIN, WAITING_BYTES_MAX) as u32;
        let memory = self.waiting_bytes.try_acquire_many(bytes);
        let _memory = memory.map_err(|_| BlobError::Overloaded)?;
        self.free.clone().acquire_owned().await.map_err(|_| BlobError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn uploads_wait_in_order_while_there_is_memory_for_them() {
        let limits = Limits { uploads_max: 1, waiting_upload_bytes: 400_000, ..Limits::FOR_TESTS };
        let slots = UploadSlots::new(&limits);
        let open = slots.acquire(1 << 30).now_or_never().unwrap().unwrap();
        let mut waiting = [(); 2].map(|()| Box::pin(slots.acquire(1 << 30)));
        assert!(waiting.iter_mut().all(|upload| upload.now_or_never().is_none()));
        assert!(matches!(slots.acquire(1 << 30).now_or_never(), Some(Err(BlobError::Overloaded))));
        assert!(slots.acquire(1000).now_or_never().is_none());
        drop(open);
        let [first, second] = &mut waiting;
        assert!(second.now_or_never().is_none());
        assert!(first.now_or_never().unwrap().is_ok());
    }
}
