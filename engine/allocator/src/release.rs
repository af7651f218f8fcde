//! Returns unused memory to the kernel.
//!
//! Only its own thread can release a page of mimalloc, and it does so after 10,000 allocations
//! that miss the fast path. Until then, each thread keeps the peak of each size class.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

/// Counts the calls of [`release_empty_pages`].
static ROUND: AtomicU32 = AtomicU32::new(0);

thread_local! {
    static LAST_ROUND: Cell<u32> = const { Cell::new(0) };
}

// SAFETY: this is the declaration in mimalloc.h, and any thread may call it at any time.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Makes each thread release its empty pages at its next allocation from mimalloc. Those that were
/// released before go to the kernel now.
pub fn release_empty_pages() {
    ROUND.fetch_add(1, Relaxed);
    mi_collect(true);
}

#[inline]
pub(crate) fn release_if_due() {
    let round = ROUND.load(Relaxed);
    if LAST_ROUND.replace(round) != round {
        mi_collect(false);
    }
}

/// Returns the whole pages in a buffer to the kernel; they become zeros. A freed buffer would stay
/// resident for as long as one of its neighbours is in use.
pub fn discard(buffer: &mut [u8]) {
    // SAFETY: it only reads a constant.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs() as usize;
    let start = buffer.as_ptr().align_offset(page);
    let Some(pages) = buffer.get_mut(start..) else { return };
    // SAFETY: the range is within the buffer, which is borrowed exclusively and may hold any bytes.
    unsafe {
        libc::madvise(pages.as_mut_ptr().cast(), pages.len() / page * page, libc::MADV_DONTNEED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discarding_changes_only_bytes_of_the_buffer() {
        let mut bytes = vec![1; 1 << 20];
        discard(&mut bytes[1000..500_000]);
        discard(&mut bytes[600_001..600_002]);
        assert!(bytes[..1000].iter().chain(&bytes[500_000..]).all(|byte| *byte == 1));
        assert!(bytes[100_000..400_000].iter().all(|byte| *byte == 0));
    }
}
