//! Shared by all layers: digests, limits, and the environment of a data core (clock, timers and
//! disk), which the feature `simulation` lets tests replace.

pub mod backoff;
pub mod checksums;
pub mod chunking;
pub mod cpu_placement;
pub mod digest;
pub mod env;
pub mod limits;
pub mod log_limiter;
pub mod random;
pub mod shared_lock;
pub mod single_flight;
pub mod state_file;
pub mod trace;
