//! Benchmarks of input staging. As in a real build, every action has a different input root that
//! shares most of its files with the previous ones.

pub(crate) mod cost;
pub(crate) mod growth;
mod shapes;
pub(crate) mod tree;
mod workload;
