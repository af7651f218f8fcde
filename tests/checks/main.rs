//! Checks that take seconds: the rules of the repository, and that the references, the chart and
//! the docs agree with the binary.

mod chart;
mod cli;
mod config;
mod docs;
mod metrics_reference;
mod tidy;
