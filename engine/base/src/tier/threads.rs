//! The numbers of the transfer threads. A tier keeps separate connections for each.

use std::cell::Cell;

/// The largest number of transfer threads. Each has up to two connections to every peer.
pub const THREADS_MAX: usize = 32;

thread_local! {
    static NUMBER: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Declares the calling thread to be the transfer thread with this number.
pub fn set_current_thread(number: usize) {
    NUMBER.set(Some(number));
}

/// The number of the calling transfer thread, which is below [`THREADS_MAX`]. `None` on any other
/// thread.
#[must_use]
pub fn current_thread() -> Option<usize> {
    NUMBER.get()
}
