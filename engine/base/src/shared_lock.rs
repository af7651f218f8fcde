//! [`SharedLock`]: a mutex that threads of several cores take while they serve requests.
//!
//! Work under such a lock does not multiply with the cores, so its time is measured.

use crate::clock::Clock;
use crossbeam_utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

static HELD_NANOSECONDS: CachePadded<AtomicU64> = CachePadded::new(AtomicU64::new(0));

/// The time for which all shared locks of this process were held, added up.
#[must_use]
pub fn total_held_time() -> Duration {
    Duration::from_nanos(HELD_NANOSECONDS.load(Relaxed))
}

/// A mutex that counts the time for which it is held.
#[derive(Debug, Default)]
pub struct SharedLock<T>(Mutex<T>);

impl<T> SharedLock<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    /// Waits for the lock. The wait is not counted.
    pub fn lock(&self) -> SharedLockGuard<'_, T> {
        let guard = self.0.lock();
        SharedLockGuard { guard, held: Clock::start() }
    }
}

/// Holds a [`SharedLock`].
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub struct SharedLockGuard<'a, T> {
    #[deref(forward)]
    #[deref_mut(forward)]
    guard: MutexGuard<'a, T>,
    held: Clock,
}

impl<T> Drop for SharedLockGuard<'_, T> {
    fn drop(&mut self) {
        HELD_NANOSECONDS.fetch_add(self.held.now().as_nanos() as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_under_a_lock_is_counted_when_it_is_released() {
        let lock = SharedLock::new(0);
        let before = total_held_time();
        let mut guard = lock.lock();
        let clock = Clock::start();
        (0..1000).for_each(|step| *guard += std::hint::black_box(step));
        let held = clock.now();
        drop(guard);
        assert!(total_held_time() >= before + held);
        assert_eq!(*lock.lock(), 499_500);
    }
}
