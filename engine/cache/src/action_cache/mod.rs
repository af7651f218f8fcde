//! [`ActionCache`]: records that are stored under a key, and refer to blobs.
//!
//! | Record | Key | File |
//! |---|---|---|
//! | action result | instance and action | `lookup.rs`, `hit_decision.rs`, `write.rs` |
//! | raw entry of the HTTP cache | instance and path | `raw.rs` |
//! | asset | instance, URI and qualifiers | `asset.rs` |
//! | chunk list | blob and chunking function | `../chunks/chunk_list.rs` |
//! | observed runs | instance and action, without its inputs | `reuse.rs` |
//! | private result | instance and action | `private_results.rs` |
//! | tombstone | that of the deleted record | `delete.rs` |
//!
//! Every record is encoded as an ActionResult that names its blobs as outputs (`stored_result.rs`),
//! so that any upstream can store it. A record is a hit only if all of these blobs are available,
//! including the files of trees: a client that builds without the bytes would notice a missing blob
//! too late to run the action. An incomplete record stays stored, because its blobs may return.

mod asset;
mod checked_hit;
mod delete;
mod deletion_set;
mod events;
mod hit_decision;
mod lookup;
pub(crate) mod lookup_order;
pub(crate) mod output_prefetch;
mod private_results;
mod provenance;
mod raw;
mod referenced_blobs;
mod reuse;
mod stored_result;
mod upstream_lookup;
mod warm_state;
mod write;

pub use self::{
    asset::{AssetKind, AssetRecord},
    checked_hit::add_confirmation,
    delete::ResultDeletion,
    deletion_set::DeletionSet,
    events::{FinishedRun, ResultEvents, TEST_MNEMONIC},
    lookup::CompleteResult,
    private_results::{client_instance, is_private_instance, private_instance, private_owner},
    provenance::{ResultRecord, UnusableRecord},
    raw::RawEntry,
    referenced_blobs::{TreeLimits, UnusableResult, directly_referenced_blobs},
    reuse::{command_key, reused_run, shared_original},
    stored_result::{ACTION_SIZE_UNKNOWN, decode_stored, deletion_request, is_copy_for, is_newer},
    warm_state::warm_state_marker,
};
pub(crate) use self::{
    referenced_blobs::add_tree,
    stored_result::{client_write_time, stored_function, stored_origin},
};

use crate::Cas;

/// The action cache, for one caller in one instance. See [`Cas::action_cache`].
#[derive(Clone, Copy)]
pub struct ActionCache<'a> {
    pub(crate) cas: &'a Cas,
}
