//! Starts single nodes and clusters with all their ports open.

use crate::matrix::target::Target;
use ringforge_tests::{
    Node,
    client::{Client, digest},
    cluster::Cluster,
    free_address,
};
use std::{fs, path::PathBuf};
use tempfile::TempDir;

/// Settings as pairs of `SECTION__KEY` and value.
pub(crate) type Settings<'a> = &'a [(&'a str, &'a str)];

/// No disk has this much free space, so the store accepts nothing.
pub(crate) const FULL: (&str, &str) = ("STORE__FREE_BYTES_MIN", "1000TiB");
pub(crate) const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");
/// The node compresses unused blobs, and drops those that it also has as chunks.
pub(crate) const COMPRESSING: Settings =
    &[("STORE__LEASE", "1s"), ("STORE__COMPRESS_BYTES_PER_SECOND", "1GiB")];

/// A node that is in no cluster.
pub(crate) struct Single {
    pub(crate) target: Target,
    node: Node,
    directory: TempDir,
}

impl Single {
    pub(crate) fn start(settings: Settings) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), settings)
    }

    /// Starts a node that identifies callers. [`Self::target`] may do everything, and the returned
    /// target may only read.
    pub(crate) fn start_with_reader(settings: Settings) -> (Self, Target) {
        Self::start_with_reader_in(tempfile::tempdir().unwrap(), settings)
    }

    /// Stops the node and starts it with the same data and other settings. That ends all leases.
    pub(crate) fn restart(self, settings: Settings) -> Self {
        Self::start_in(self.stop(), settings)
    }

    /// [`Self::restart`] with the callers of [`Self::start_with_reader`].
    pub(crate) fn restart_with_reader(self, settings: Settings) -> (Self, Target) {
        Self::start_with_reader_in(self.stop(), settings)
    }

    /// The value of `backing.url` that makes this node an upstream.
    pub(crate) fn url(&self) -> String {
        format!("grpc://{}", self.target.address)
    }

    fn stop(self) -> TempDir {
        assert!(self.node.stop().success());
        self.directory
    }

    fn start_in(directory: TempDir, settings: Settings) -> Self {
        let (http, metrics) = (free_address(), free_address());
        let store = directory.path().join("store");
        let ports = [("HTTP__LISTEN", &*http), ("METRICS__LISTEN", &*metrics)];
        let node = Node::start_with(&store, &[&ports, settings].concat());
        Self { target: target(&node, http, metrics, store), node, directory }
    }

    fn start_with_reader_in(directory: TempDir, settings: Settings) -> (Self, Target) {
        let (writer, reader) = ("token-of-the-ci-system", "token-of-a-developer");
        let hash = |token: &str| digest(token.as_bytes()).hash;
        let file = directory.path().join("tokens");
        fs::write(&file, format!("ci {}\ndeveloper {}\n", hash(writer), hash(reader))).unwrap();
        let auth = [
            ("AUTH__TOKENS", file.to_str().unwrap()),
            ("AUTH__GRANTS", "ci * all,developer * read"),
        ];
        let mut node = Self::start_in(directory, &[&auth, settings].concat());
        node.target.token = Some(writer);
        let reader = Target { token: Some(reader), ..node.target.clone() };
        (node, reader)
    }
}

/// Starts a cluster with one node for each list of settings, and waits until the nodes know each
/// other. Each node runs its own actions unless `common` says otherwise.
pub(crate) async fn start_cluster<const N: usize>(
    common: Settings<'_>,
    each: [Settings<'_>; N],
) -> (Cluster, [Target; N]) {
    let http: [String; N] = std::array::from_fn(|_| free_address());
    let cluster = Cluster::start_each(N as u8, |i| {
        let at = usize::from(i) - 1;
        let own = [("HTTP__LISTEN", &*http[at]), ("CLUSTER__OFFLOAD", "false")];
        let settings = own.iter().chain(common).chain(each[at]);
        settings.map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    });
    cluster.wait_until_copied().await;
    let targets = std::array::from_fn(|at| {
        let (metrics, store) = (cluster.metrics_address(at + 1), cluster.data_directory(at + 1));
        target(cluster.node(at + 1), http[at].clone(), metrics, store)
    });
    (cluster, targets)
}

fn target(node: &Node, http: String, metrics: String, store: PathBuf) -> Target {
    let address = node.address();
    let client = Client::connect_lazy(&address);
    Target { client, address, http, metrics, store, instance: String::new(), token: None }
}
