//! Tests of a node with an upstream cache: reads through the node, write modes, outages, and an
//! upstream that answers wrongly.

mod authentication;
mod contradictions;
mod edge_hits;
mod history;
pub(crate) mod node;
mod other_caches;
mod outages;
mod reads;
mod shared_reads;
mod writes;
mod wrong_answers;
