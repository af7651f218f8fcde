//! Every entry point of the cache against every state of a blob and of a node, with real nodes.
//!
//! `readers` and `writers` list the entry points. `blob_states` and `node_states` have one test per
//! state, which runs all entry points and reports the failing ones together. A new entry point or
//! state goes into these four files. The other modules test rules that span several requests.

#[macro_use]
mod table;

mod blob_states;
mod chunks;
mod content;
mod downloads;
mod edge;
mod leases;
mod node_states;
mod nodes;
mod readers;
mod replicas;
mod target;
mod writers;
