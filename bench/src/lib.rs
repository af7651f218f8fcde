//! The benchmarks of `reapi-load`, on top of the load generator in `load`.

mod build_events;
mod cluster;
mod command_line;
mod fairness;
mod farm;
mod figures;
mod inputs;
mod large_blobs;
mod layout;
mod monorepo;
mod node_cpu;
mod outputs;
mod relay;
mod sequential_reader;
mod tools;
mod upstream;

pub use crate::{
    build_events::generator::{GeneratedBuild, publish_events},
    command_line::run as run_command_line,
    tools::{TOOLS, TargetOutcomes, Tool, ToolOutcome, ToolWorkload},
};
