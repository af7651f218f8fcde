//! A per-thread cache of freed blocks in front of mimalloc (`docs/plan/0001-executor.md`).
//!
//! mimalloc hands out every block of a 64 KiB page before it reuses a freed one. A request has
//! blocks of many sizes, so a core would cycle through more memory than its L2 cache holds. This
//! cache returns the block that was freed last.

#![expect(unsafe_code, reason = "implements GlobalAlloc")]

mod release;

pub use self::release::{discard, release_empty_pages};

use mimalloc::MiMalloc;
use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    marker::PhantomData,
    ptr,
};

/// Sizes are rounded up to the fine step until [`FINE_BYTES_MAX`], and then to the coarse one.
/// mimalloc rounds at least as much.
const FINE_STEP: usize = 16;
const FINE_BYTES_MAX: usize = 1 << 10;
const COARSE_STEP: usize = 256;
/// Larger blocks are not cached.
const BLOCK_BYTES_MAX: usize = 8 << 10;
const FINE_CLASSES: usize = FINE_BYTES_MAX / FINE_STEP;
const CLASSES: usize = FINE_CLASSES + (BLOCK_BYTES_MAX - FINE_BYTES_MAX) / COARSE_STEP;
/// The alignment of all cached blocks.
const ALIGNMENT: usize = 16;
/// A class takes no further block once it has this many bytes, so a thread holds about 1.6 MiB at
/// most.
const CLASS_BYTES_MAX: usize = 16 << 10;

/// The blocks of one size.
#[derive(Clone, Copy)]
struct SizeClass {
    index: usize,
    layout: Layout,
}

impl SizeClass {
    /// Coarse classes are repeated.
    fn all() -> impl Iterator<Item = Self> {
        (1..=BLOCK_BYTES_MAX).step_by(FINE_STEP).filter_map(|size| Self::of(size, ALIGNMENT))
    }

    #[inline]
    fn of(size: usize, alignment: usize) -> Option<Self> {
        let last = size.wrapping_sub(1);
        let (index, size) = match last {
            _ if alignment > ALIGNMENT => return None,
            0..FINE_BYTES_MAX => (last / FINE_STEP, (last | (FINE_STEP - 1)) + 1),
            FINE_BYTES_MAX..BLOCK_BYTES_MAX => {
                let index = FINE_CLASSES + (last - FINE_BYTES_MAX) / COARSE_STEP;
                (index, (last | (COARSE_STEP - 1)) + 1)
            }
            _ => return None,
        };
        Some(Self { index, layout: Layout::from_size_align(size, ALIGNMENT).ok()? })
    }
}

/// A stack of free blocks. Each begins with the address of the next.
struct FreeList {
    top: Cell<*mut u8>,
    /// Blocks are added while this is positive. It is 0 on a thread without a cache.
    room: Cell<isize>,
}

thread_local! {
    // Without a destructor, so that it needs no allocation and outlives all other thread-locals.
    static LISTS: [FreeList; CLASSES] = const {
        [const { FreeList { top: Cell::new(ptr::null_mut()), room: Cell::new(0) } }; CLASSES]
    };
}

impl FreeList {
    /// The calling thread's list. Its callers are too large for `with`, which would not be inlined.
    #[inline]
    fn of(class: SizeClass) -> &'static Self {
        // SAFETY: the lists last as long as the thread, which a reference to a `Cell` cannot leave.
        unsafe { &(*LISTS.with(ptr::from_ref))[class.index] }
    }

    #[inline]
    fn pop(&self, class: SizeClass) -> Option<*mut u8> {
        let block = Some(self.top.get()).filter(|top| !top.is_null())?;
        // SAFETY: `push` has written the next address there, and nobody else uses the block.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.room.set(self.room.get() + class.layout.size().cast_signed());
        Some(block)
    }

    /// Frees all blocks, and returns their bytes.
    fn clear(&self, class: SizeClass) -> usize {
        // SAFETY: mimalloc has allocated the blocks of this list with this layout.
        let free = |block| unsafe { MiMalloc.dealloc(block, class.layout) };
        std::iter::from_fn(|| self.pop(class)).map(free).count() * class.layout.size()
    }

    /// Returns whether the list has taken the block.
    ///
    /// # Safety
    /// The block has the layout of the class, and nobody uses it any more.
    #[inline]
    unsafe fn push(&self, class: SizeClass, block: *mut u8) -> bool {
        if self.room.get() <= 0 {
            return false;
        }
        // SAFETY: every class is large and aligned enough for an address.
        unsafe { block.cast::<*mut u8>().write(self.top.replace(block)) };
        self.room.set(self.room.get() - class.layout.size().cast_signed());
        true
    }
}

/// mimalloc, with a cache on each thread that has a [`ThreadCache`].
pub struct CachingAllocator;

/// The layout with which mimalloc knows a block.
#[inline]
fn inner_layout(layout: Layout) -> Layout {
    SizeClass::of(layout.size(), layout.align()).map_or(layout, |class| class.layout)
}

// SAFETY: each block comes from mimalloc with `inner_layout`, which is at least as large and as
// aligned as requested, and returns to it with the same. Meanwhile one owner or one list has it.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = SizeClass::of(layout.size(), layout.align());
        let cached = class.and_then(|class| FreeList::of(class).pop(class));
        cached.unwrap_or_else(|| {
            release::release_if_due();
            // SAFETY: rounding up keeps the size above zero.
            unsafe { MiMalloc.alloc(inner_layout(layout)) }
        })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { MiMalloc.alloc_zeroed(inner_layout(layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let is_cached = SizeClass::of(layout.size(), layout.align()).is_some_and(|class| {
            // SAFETY: the block was allocated with this class, and the caller gives it up.
            unsafe { FreeList::of(class).push(class, block) }
        });
        if !is_cached {
            // SAFETY: mimalloc has allocated it with this layout.
            unsafe { MiMalloc.dealloc(block, inner_layout(layout)) };
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let classes = [layout.size(), new_size].map(|size| SizeClass::of(size, layout.align()));
        match classes {
            // SAFETY: mimalloc knows both layouts unchanged.
            [None, None] => unsafe { MiMalloc.realloc(block, layout, new_size) },
            [Some(old), Some(new)] if old.index == new.index => block,
            // SAFETY: the caller guarantees a valid layout, and the two blocks are distinct.
            _ => unsafe {
                let new = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !new.is_null() {
                    new.copy_from_nonoverlapping(block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                new
            },
        }
    }
}

/// While it exists, its thread caches blocks. It has no effect under another global allocator.
pub struct ThreadCache(PhantomData<*const ()>);

impl ThreadCache {
    /// Starts the cache of the calling thread.
    #[must_use]
    pub fn start() -> Self {
        Self::reset(CLASS_BYTES_MAX.cast_signed());
        Self(PhantomData)
    }

    fn reset(room: isize) {
        for class in SizeClass::all() {
            FreeList::of(class).clear(class);
            FreeList::of(class).room.set(room);
        }
    }
}

impl Drop for ThreadCache {
    fn drop(&mut self) {
        Self::reset(0);
    }
}

#[cfg(test)]
mod tests;
