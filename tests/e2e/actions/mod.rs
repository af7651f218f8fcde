//! The execution of ordinary actions: their inputs, environment, outputs and operations.

mod command_environment;
mod execution;
mod input_roots;
mod operations;
mod outputs;
