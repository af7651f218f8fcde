//! The Build Event Service and the queries about its builds, with generated streams. Real Bazel
//! publishes in tests/full/clients/bazel_9/build_events.rs.

mod access;
mod cluster;
mod disks;
mod limits;
mod matrix;
mod rule_secrets;
mod secrets;
mod streams;

use bench::{GeneratedBuild, publish_events};
use futures_util::stream;
use proto::{
    bes::PublishBuildToolEventStreamRequest as Request,
    node::{
        GetInvocationRequest, Invocation, InvocationFilter, InvocationName, InvocationSummary,
        ListInvocationsRequest, ReadConsoleRequest, invocations_client::InvocationsClient,
    },
};
use ringforge_tests::{Node, client::Client, http};
use std::path::Path;
use tonic::{Status, transport::Channel};

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// Starts a node that executes no actions, and connects to its build services.
fn start_cache(directory: &Path, settings: &[(&str, &str)]) -> (Node, Builds) {
    let node = Node::start_with(directory, &[&[CACHE_ONLY], settings].concat());
    let builds = Builds::of(&node);
    (node, builds)
}

/// A build with 20 targets, of which 4 are tests.
fn build(id: &str) -> GeneratedBuild {
    GeneratedBuild { id: id.to_owned(), targets: 20, console_bytes: 1000, ..Default::default() }
}

/// The status and body of a page.
async fn page(address: &str, path: &str) -> (u16, String) {
    let response = http::request(address, &format!("GET {path}"), &[], b"").await.unwrap();
    (response.status, String::from_utf8_lossy(&response.body).into_owned())
}

fn name(id: &str) -> Option<InvocationName> {
    Some(InvocationName { id: id.to_owned(), instance_name: None })
}

/// A client of both services.
struct Builds {
    channel: Channel,
    token: Option<&'static str>,
}

impl Builds {
    fn of(node: &Node) -> Self {
        Self { channel: Client::connect_lazy(&node.address()).channel, token: None }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = self.token {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        request
    }

    fn queries(&self) -> InvocationsClient<Channel> {
        InvocationsClient::new(self.channel.clone())
    }

    /// Sends one stream, all of whose events must be acknowledged unless it fails.
    async fn send(&self, requests: impl IntoIterator<Item = Request>) -> Result<(), Status> {
        let requests: Vec<_> = requests.into_iter().collect();
        let count = requests.len() as u64;
        let acknowledged =
            publish_events(self.channel.clone(), self.request(stream::iter(requests))).await?;
        assert_eq!(acknowledged, count);
        Ok(())
    }

    async fn get(&self, id: &str) -> Result<Invocation, Status> {
        let request = GetInvocationRequest { name: name(id), ..Default::default() };
        Ok(self.queries().get_invocation(self.request(request)).await?.into_inner())
    }

    async fn summary(&self, id: &str) -> InvocationSummary {
        self.get(id).await.unwrap().summary.unwrap()
    }

    async fn console(&self, id: &str) -> String {
        let request = ReadConsoleRequest { name: name(id), ..Default::default() };
        let chunk = self.queries().read_console(self.request(request)).await.unwrap().into_inner();
        String::from_utf8(chunk.data.into()).unwrap()
    }

    /// The sorted IDs of the builds that match.
    async fn ids(&self, filter: InvocationFilter) -> Vec<String> {
        let request = ListInvocationsRequest { filter: Some(filter), count: 0 };
        let list =
            self.queries().list_invocations(self.request(request)).await.unwrap().into_inner();
        let mut ids: Vec<_> =
            list.invocations.into_iter().map(|one| one.source.unwrap().id).collect();
        ids.sort();
        ids
    }

    /// Asserts that a build has the same content as another one of the same shape.
    async fn assert_same(&self, id: &str, whole: &str) {
        let content = async |id| {
            let invocation = self.get(id).await.unwrap();
            let summary = invocation.summary.unwrap();
            let counts = [
                summary.targets,
                summary.passed_tests,
                summary.missing_events,
                summary.dropped_events,
            ];
            (summary.status(), counts, summary.received, invocation.targets, self.console(id).await)
        };
        assert_eq!(content(id).await, content(whole).await, "{id}");
    }
}
