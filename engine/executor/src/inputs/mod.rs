//! Stages an action's input root: as an overlay of cached trees and the difference from them, or as
//! pooled or new copies. `run::stage_inputs` has the steps.

pub(crate) mod blob_pins;
pub(crate) mod change_history;
pub(crate) mod changed_files;
pub(crate) mod counts;
pub(crate) mod directories;
pub(crate) mod directory_plan;
pub(crate) mod directory_remover;
pub(crate) mod exec_root;
pub(crate) mod file_source;
pub(crate) mod footprint;
pub(crate) mod input_cache;
pub(crate) mod input_changes;
pub(crate) mod leftover_remover;
pub(crate) mod observer;
pub(crate) mod python_sources;
pub(crate) mod reused_inodes;
pub(crate) mod sketch;
pub(crate) mod staging_choice;
pub(crate) mod stamp;
pub(crate) mod trash;
pub(crate) mod tree;
pub(crate) mod tree_reader;
pub(crate) mod tree_writer;
pub(crate) mod unused;
pub(crate) mod used_inputs;
