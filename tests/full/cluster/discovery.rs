//! Tests of `cluster.peers` with a DNS name.

use ringforge_tests::{
    cluster::{Cluster, wait_for_workers},
    dns::DnsServer,
    network::Network,
    require_root, until,
};
use std::net::{IpAddr, SocketAddr};

#[test]
fn nodes_find_each_other_by_a_name_whose_addresses_change() {
    require_root!();
    let network = Network::new(3);
    let server = IpAddr::from(network.client().v4());
    let dns = network.client().enter(|| DnsServer::start_on(SocketAddr::from((server, 53))));
    for i in 1..=3 {
        network.host(i).set_dns_server(server);
    }
    let v4 = |i: u8| IpAddr::from(network.host(i).v4());
    let mut cluster = Cluster::start_on_network(&network, 3, Some("nodes.test:7946"));
    // First the name does not exist, then its address belongs to no node.
    until("the nodes have looked up the name", || dns.query_count("nodes.test") > 3);
    dns.set("nodes.test", &[IpAddr::from([10, 77, 0, 77])]);
    network.client().run(async || wait_for_workers(&cluster.client(1), 1).await);
    dns.set("nodes.test", &[v4(1)]);
    network.client().run(async || cluster.wait_for_all_workers().await);
    // A restarted node finds the others by their new addresses.
    cluster.kill(1);
    dns.set("nodes.test", &[v4(2), IpAddr::from(network.host(3).v6()), v4(3)]);
    cluster.restart_on_network(Some(&network), 1);
    network.client().run(async || cluster.wait_for_all_workers().await);
}
