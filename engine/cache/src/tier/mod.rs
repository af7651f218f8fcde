//! How requests reach a [`Tier`](base::tier::Tier): through a [`handle::TierHandle`].

mod absence_cache;
pub(crate) mod batcher;
pub(crate) mod combined_queries;
pub(crate) mod context;
pub(crate) mod counters;
mod fetch;
mod fetch_requests;
mod fetch_table;
pub(crate) mod handle;
mod presence;
mod proxy;
mod read_history;
mod small_writes;
