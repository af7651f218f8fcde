//! A load generator for any Remote Execution API server. `reapi-load table` and `ringforge bench`
//! compare servers; `ringforge bench` without servers measures a few rows of one node once.

mod arrivals;
mod build_events;
mod build_headers;
mod build_mix;
mod call;
mod cluster;
mod command_line;
mod comparison;
mod cpu_binding;
mod fairness;
mod farm;
mod figures;
mod grpc_client;
mod http2;
mod input_roots;
mod inputs;
mod large_blobs;
mod latency;
mod layout;
mod machine;
mod monorepo;
mod node_cpu;
mod numbers;
mod operations;
mod outputs;
mod payload;
mod process_stats;
mod report;
mod request_loop;
mod round;
mod rows;
mod scores;
mod sequential_reader;
mod setup;
mod single_measurement;
mod tools;
mod upstream;
mod wrong_bytes;

pub use crate::{
    build_events::generator::{GeneratedBuild, publish_events},
    call::ActionFailure,
    command_line::run as run_command_line,
    comparison::{ComparisonPlan, NamedServer, compare, options::ComparisonOptions, split_name},
    report::Comparison,
    rows::{CpuUnit, InputRootChange, OperationKind, Row},
    setup::Uploaded,
    single_measurement::{Measurement, Server, measure},
    tools::{TOOLS, TargetOutcomes, Tool, ToolOutcome, ToolWorkload},
};
