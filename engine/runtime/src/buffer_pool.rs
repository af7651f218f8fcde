//! Reusable, page-aligned buffers for disk and network. The first touch of a new page costs more
//! than copying it. And some CPUs copy 7 to 25 times more slowly between a page and an address just
//! past one, which is where an allocator puts large vectors.

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use parking_lot::Mutex;
use std::sync::{
    Arc, Weak,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Buffers begin at a page.
const ALIGNMENT: usize = 4096;
/// Bytes of the unused buffers that a pool keeps: as much as a quick client has on its way to the
/// disk.
const POOLED_BYTES_MAX: usize = 16 << 20;
/// Bytes of those that are used first, so that the CPU's caches still have them.
const RECENT_BYTES_MAX: usize = 512 << 10;

static POOLS: Mutex<Vec<Weak<UnusedBuffers>>> = Mutex::new(Vec::new());

/// Frees the buffers that no pool has needed since the last call, and the allocator's empty pages.
/// Otherwise a node would keep the sum of the largest bursts of all its threads.
pub fn release_unused_memory() {
    let pools: Vec<_> = POOLS.lock().iter().filter_map(Weak::upgrade).collect();
    pools.iter().for_each(|pool| pool.trim());
    allocator::release_empty_pages();
}

/// A pool of buffers of one size. Any thread can return a buffer.
#[derive(Clone)]
pub struct BufferPool {
    unused: Arc<UnusedBuffers>,
    size: usize,
}

struct UnusedBuffers {
    recent: ArrayQueue<Vec<u8>>,
    others: ArrayQueue<Vec<u8>>,
    /// The shortest that `others` has been since the last trim.
    surplus: AtomicUsize,
}

impl UnusedBuffers {
    fn new(size: usize) -> Self {
        let queue = |bytes: usize| ArrayQueue::new((bytes / size).max(1));
        Self { recent: queue(RECENT_BYTES_MAX), others: queue(POOLED_BYTES_MAX), surplus: 0.into() }
    }

    fn take(&self) -> Option<Vec<u8>> {
        self.recent.pop().or_else(|| {
            let buffer = self.others.pop();
            self.surplus.fetch_min(self.others.len(), Relaxed);
            buffer
        })
    }

    fn trim(&self) {
        for mut buffer in std::iter::from_fn(|| self.others.pop()).take(self.surplus.load(Relaxed))
        {
            allocator::discard(&mut buffer);
        }
        self.surplus.store(self.others.len(), Relaxed);
    }

    /// A full pool drops the buffer.
    fn put(&self, buffer: Vec<u8>) {
        if let Err(buffer) = self.recent.push(buffer) {
            drop(self.others.push(buffer));
        }
    }
}

/// A buffer that returns to its pool when it is dropped.
pub struct PooledBuffer {
    storage: Vec<u8>,
    start: usize,
    length: usize,
    size: usize,
    pool: Arc<UnusedBuffers>,
}

impl BufferPool {
    /// A pool of buffers for `size` bytes each.
    #[must_use]
    pub fn new(size: usize) -> Self {
        let unused = Arc::new(UnusedBuffers::new(size));
        let mut pools = POOLS.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        pools.push(Arc::downgrade(&unused));
        Self { unused, size }
    }

    /// Takes an empty buffer.
    #[must_use]
    pub fn take(&self) -> PooledBuffer {
        let storage = self.unused.take().unwrap_or_else(|| vec![0; self.size + ALIGNMENT]);
        // `align_offset` may fail only in const evaluation, where any start is right.
        let start = storage.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        PooledBuffer { storage, start, length: 0, size: self.size, pool: self.unused.clone() }
    }
}

impl PooledBuffer {
    /// The bytes in the buffer.
    #[must_use]
    pub fn filled(&self) -> &[u8] {
        &self.storage[self.start..self.start + self.length]
    }

    /// The unused part. After writing to it, call `add_filled`.
    pub fn spare_capacity(&mut self) -> &mut [u8] {
        &mut self.storage[self.start + self.length..self.start + self.size]
    }

    /// Counts bytes that were written to `spare_capacity`.
    ///
    /// # Panics
    /// If there was less room.
    pub fn add_filled(&mut self, count: usize) {
        assert!(count <= self.size - self.length, "no more than there was room for");
        self.length += count;
    }

    /// Copies as many bytes as fit, and returns how many.
    pub fn fill_from(&mut self, bytes: &[u8]) -> usize {
        let room = self.spare_capacity();
        let count = room.len().min(bytes.len());
        room[..count].copy_from_slice(&bytes[..count]);
        self.add_filled(count);
        count
    }

    /// Whether the buffer is full.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.length == self.size
    }

    /// Shares the content. The buffer returns to the pool with the last reference.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self.filled()
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.put(std::mem::take(&mut self.storage));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_aligned_bounded_and_used_again() {
        let buffers = BufferPool::new(10_000);
        let mut buffer = buffers.take();
        assert_eq!(buffer.fill_from(&[7; 6000]), 6000);
        assert_eq!(buffer.fill_from(&[8; 6000]), 4000);
        assert!(buffer.is_full());
        let first = buffer.filled().as_ptr();
        assert_eq!(first.addr() % ALIGNMENT, 0);
        let shared = buffer.into_bytes();
        let other = shared.slice(6000..);
        drop(shared);
        assert!(other.iter().all(|&byte| byte == 8));
        assert_ne!(buffers.take().filled().as_ptr(), first, "somebody still reads it");
        drop(other);
        let again: Vec<_> = (0..2).map(|_| buffers.take()).collect();
        assert!(again.iter().any(|buffer| buffer.filled().as_ptr() == first));
        assert!(again.iter().all(|buffer| buffer.filled().is_empty()));
    }

    #[test]
    fn a_trim_keeps_the_buffers_that_were_needed_since_the_last_one() {
        let buffers = BufferPool::new(RECENT_BYTES_MAX);
        for (needed, kept) in [(10, 10), (10, 10), (4, 4), (0, 1)] {
            drop((0..needed).map(|_| buffers.take()).collect::<Vec<_>>());
            buffers.unused.trim();
            assert_eq!(buffers.unused.recent.len() + buffers.unused.others.len(), kept);
        }
    }

    #[test]
    fn a_pool_keeps_so_many_bytes_and_returns_the_last_ones_first() {
        let size = 256 << 10;
        let buffers = BufferPool::new(size);
        let taken: Vec<_> = (0..100).map(|_| buffers.take()).collect();
        let recent: Vec<_> = taken[..2].iter().map(|buffer| buffer.filled().as_ptr()).collect();
        drop(taken);
        let kept = buffers.unused.recent.len() + buffers.unused.others.len();
        assert_eq!(kept * size, POOLED_BYTES_MAX + RECENT_BYTES_MAX);
        for _ in 0..10 {
            assert!(recent.contains(&buffers.take().filled().as_ptr()));
        }
    }
}
