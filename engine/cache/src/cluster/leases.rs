//! Whether requests to other nodes lease what they use there. Like the trace context, this belongs
//! to the future that makes the requests, and the connection to a peer turns it into a header.

tokio::task_local! {
    static TAKES_LEASES: bool;
}

/// Runs `requests` for a caller that takes leases or not.
pub fn with_leases<F: Future>(takes_leases: bool, requests: F) -> impl Future<Output = F::Output> {
    TAKES_LEASES.scope(takes_leases, requests)
}

/// Whether the requests of the current future take leases. They do by default.
#[must_use]
pub fn requests_take_leases() -> bool {
    TAKES_LEASES.try_with(|takes_leases| *takes_leases).unwrap_or(true)
}

/// How long the blobs stay that other nodes report present.
#[derive(Clone, Copy, Debug)]
pub struct ClusterLeases {
    /// Grows when a storage node announces a lost blob or disconnects, and when they change.
    pub generation: u64,
    /// The shortest lease among the storage nodes; 0 if one of them promises nothing.
    pub seconds: u32,
}

impl ClusterLeases {
    /// How long a check that blobs are present holds. It leases them for one and a half leases, and
    /// the check of a result may rely on that of a blob, so each gets a quarter.
    pub(crate) const fn check_seconds(self) -> u32 {
        self.seconds / 4
    }
}
