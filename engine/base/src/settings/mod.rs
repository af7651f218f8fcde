//! The values of settings that the engine uses as the configuration has parsed them.

pub mod cluster;
pub mod devices;
pub mod platform;
pub mod platform_names;
pub mod seeds;
pub mod store;
pub mod upstream;
