//! The commands `run`, `build`, `explain`, `bench`, `cluster`, `delete` and `store`, run as
//! processes against real nodes and stores.

mod bench;
mod bench_inputs;
mod build;
mod cluster;
mod control_characters;
mod delete;
mod digest_function;
mod explain;
mod findings;
mod root_causes;
mod run;
mod store;
