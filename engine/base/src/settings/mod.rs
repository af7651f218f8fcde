//! The values of settings that the engine uses as the configuration has parsed them.

pub mod cluster;
pub mod devices;
pub mod platform;
pub mod platform_names;
pub mod seeds;
pub mod store;
pub mod upstream;

/// The variables that replace the flags of the commands that call a node.
pub const NODE_VARIABLE: &str = "RINGFORGE_NODE";
pub const CA_VARIABLE: &str = "RINGFORGE_CA";
pub const TOKEN_VARIABLE: &str = "RINGFORGE_TOKEN";
