//! The space that the shards use and may use, reservations for writes, and quotas of instances.

pub(crate) mod index_memory;
pub(crate) mod quotas;
pub(crate) mod reservation;
pub(crate) mod temporary;
pub(crate) mod usage;
