//! The queries about builds. Each covers all nodes, shows only what its viewer may see, and names
//! the nodes that did not respond. Pages and RPCs only format the results.

mod build;
mod calls;
mod cursor;
mod events;
pub mod list;
mod local_records;
pub mod test_results;
mod trends;
pub mod usage;

pub use self::build::Build;
pub(crate) use self::calls::RecordedBuild;

use crate::{BuildContext, Viewer};
use net::auth::Caller;
use reports::summaries::gaps_text;
use tonic::Status;

/// The builds as one viewer may see them. It may be used on any thread.
#[derive(Clone)]
pub struct Builds {
    pub(crate) context: BuildContext,
    pub(crate) viewer: Viewer,
    /// Whether another node asks, which wants this node's data alone and shortens lists itself.
    is_from_peer: bool,
}

impl Builds {
    pub const fn new(context: BuildContext, viewer: Viewer) -> Self {
        Self { context, viewer, is_from_peer: false }
    }

    /// For reading secrets: a viewer who may not read them must not see more for that.
    pub(crate) fn of_node(context: &BuildContext) -> Self {
        Self::new(context.clone(), Viewer::new(Caller::peer(&context.node.node_id)))
    }

    #[must_use]
    pub fn for_peer(self, is_from_peer: bool) -> Self {
        Self { is_from_peer, ..self }
    }

    /// Runs a query on the thread `builds`.
    async fn run<T, F>(&self, query: impl FnOnce(Self) -> F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        self.context.run(query(self.clone())).await
    }
}

pub(crate) fn no_such_build() -> Status {
    Status::not_found("no such build was found in the instances that you may read")
}

pub(crate) fn with_gaps(status: Status, gaps: &[String]) -> Status {
    match gaps_text(gaps) {
        Some(gaps) => Status::new(status.code(), format!("{}. {gaps}", status.message())),
        None => status,
    }
}

/// Adds the gaps that are not listed yet.
pub(crate) fn add_gaps(gaps: &mut Vec<String>, more: impl IntoIterator<Item = impl ToString>) {
    for gap in more.into_iter().map(|gap| gap.to_string()) {
        if !gaps.contains(&gap) {
            gaps.push(gap);
        }
    }
}
