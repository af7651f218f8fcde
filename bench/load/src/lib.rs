//! A load generator for any Remote Execution API server. `reapi-load table` and `ringforge bench`
//! compare servers; `ringforge bench` without servers measures a few rows of one node once.

#![expect(missing_docs, reason = "used only by our binaries; a comment must add to the name")]

pub mod arrivals;
pub mod build_headers;
mod build_mix;
pub mod call;
pub mod comparison;
pub mod cpu_binding;
mod curve;
pub mod grpc_client;
mod http2;
mod input_roots;
pub mod machine;
pub mod numbers;
pub mod operations;
pub mod payload;
pub mod process_stats;
pub mod replay;
pub mod report;
pub mod request_loop;
pub mod round;
pub mod rows;
mod scores;
pub mod setup;
pub mod single_measurement;
mod wrong_bytes;

pub use crate::{
    call::ActionFailure,
    comparison::{ComparisonPlan, NamedServer, compare, options::ComparisonOptions, split_name},
    curve::Curve,
    report::Comparison,
    rows::{CpuUnit, InputRootChange, OperationKind, Row},
    setup::Uploaded,
    single_measurement::{Measurement, Server, measure},
};
