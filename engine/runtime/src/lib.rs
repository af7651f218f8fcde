//! The executor, timers and files of one core. The engine uses time and the store's files only
//! through these, so that a simulation can replace them.

pub mod buffer_pool;
pub mod compressed_file;
pub mod compressed_stream;
pub mod cpu_placement;
pub mod device;
pub mod direct_file;
pub mod direct_writer;
pub mod disk;
pub mod executor;
pub(crate) mod file_names;
pub mod file_system;
pub mod ring_file;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated;
pub mod timers;
mod writeback;

use crate::{disk::Disk, timers::Timers};
use base::clock::Clock;
use std::rc::Rc;

/// What one core uses of the outside world.
pub struct Env {
    /// The clock.
    pub clock: Clock,
    /// The timers.
    pub timers: Timers,
    /// The disk.
    pub disk: Disk,
}

impl Env {
    /// The real world, for the executor of the calling thread.
    #[must_use]
    pub fn real() -> Rc<Self> {
        let clock = Clock::start();
        Rc::new(Self { clock, timers: Timers::new(clock), disk: Disk::real() })
    }

    /// The same world, with the files of one disk.
    #[must_use]
    pub fn on_disk(&self, files: file_system::FileSystem) -> Rc<Self> {
        let disk = self.disk.with_other_files(files);
        Rc::new(Self { clock: self.clock, timers: self.timers.clone(), disk })
    }

    /// A simulated world. Its timers wake their tasks only when the simulation says so.
    #[cfg(any(test, feature = "simulation"))]
    pub fn simulated(
        time: &'static base::clock::SimulatedTime,
        files: file_system::FileSystem,
    ) -> Rc<Self> {
        let clock = Clock::simulated(time);
        Rc::new(Self { clock, timers: Timers::new(clock), disk: Disk::with_files(files) })
    }
}
