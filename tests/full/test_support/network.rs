//! Tests of the test network: hosts reach each other until a link is cut.

use ringforge_tests::{
    Node,
    client::Client,
    dns::DnsServer,
    network::{Host, Network},
    require_root, until,
};
use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    sync::atomic::{AtomicU16, Ordering},
    thread,
    time::Duration,
};

/// After this time a packet is taken to be lost.
const PACKET_TIMEOUT: Duration = Duration::from_millis(150);

/// Whether datagrams of one host arrive at another one, by IPv4 and by IPv6.
fn arrives(from: &Host, to: &Host) -> [bool; 2] {
    static PORT: AtomicU16 = AtomicU16::new(2000);
    let arrives = |source: IpAddr, target: IpAddr| {
        let port = PORT.fetch_add(1, Ordering::Relaxed);
        let target = SocketAddr::from((target, port));
        let receiver = to.enter(|| UdpSocket::bind(target)).unwrap();
        let sender = from.enter(|| UdpSocket::bind((source, 0))).unwrap();
        sender.send_to(b"datagram", target).expect("the sender sees no error");
        receiver.set_read_timeout(Some(PACKET_TIMEOUT)).unwrap();
        receiver.recv(&mut [0; 16]).is_ok()
    };
    [arrives(from.v4().into(), to.v4().into()), arrives(from.v6().into(), to.v6().into())]
}

/// Asserts that exactly these directions between hosts 1, 2 and 3 lose their packets.
fn assert_lost(network: &Network, lost: &[(u8, u8)]) {
    for (i, j) in (1..=3).flat_map(|i| (1..=3).map(move |j| (i, j))).filter(|(i, j)| i != j) {
        let arrives = || arrives(network.host(i), network.host(j));
        if lost.contains(&(i, j)) {
            assert_eq!(arrives(), [false; 2], "{i} to {j} is cut");
        } else {
            until(&format!("{i} reaches {j}"), || arrives() == [true; 2]);
        }
    }
}

#[test]
fn links_are_cut_and_healed() {
    require_root!();
    let network = Network::new(3);
    assert_lost(&network, &[]);
    until("the client and a host reach each other", || {
        let (client, node) = (network.client(), network.host(3));
        arrives(client, node) == [true; 2] && arrives(node, client) == [true; 2]
    });
    network.cut_one_way(1, 2);
    assert_lost(&network, &[(1, 2)]);
    network.heal_one_way(1, 2);
    network.cut_pair(2, 3);
    assert_lost(&network, &[(2, 3), (3, 2)]);
    network.heal_pair(2, 3);
    network.cut(1);
    assert_lost(&network, &[(1, 2), (1, 3), (2, 1), (3, 1)]);
    network.heal(1);
    assert_lost(&network, &[]);
}

#[test]
fn a_connection_stalls_while_its_link_is_cut() {
    require_root!();
    let network = Network::new(2);
    let listener =
        network.host(2).enter(|| TcpListener::bind((network.host(2).v4(), 2000))).unwrap();
    let mut sender =
        network.host(1).enter(|| TcpStream::connect((network.host(2).v4(), 2000))).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    for (cut, heal) in [
        (Network::cut as fn(&Network, u8), Network::heal as fn(&Network, u8)),
        (|network, i| network.cut_one_way(i, 2), |network, i| network.heal_one_way(i, 2)),
    ] {
        cut(&network, 1);
        sender.write_all(b"late").unwrap();
        receiver.set_read_timeout(Some(PACKET_TIMEOUT)).unwrap();
        receiver.read(&mut [0; 4]).unwrap_err();
        heal(&network, 1);
        receiver.set_read_timeout(None).unwrap();
        let mut late = [0; 4];
        receiver.read_exact(&mut late).unwrap();
        assert_eq!(&late, b"late");
    }
}

#[test]
fn a_network_is_removed_even_after_a_panic() {
    require_root!();
    let (name, program) = thread::spawn(|| {
        let network = Network::new(1);
        let name = network.host(1).name().to_owned();
        network.host(1).set_dns_server([127, 0, 0, 1].into());
        let program = network.host(1).command("sleep").arg("600").spawn().unwrap();
        until("the program runs", || {
            let path = format!("/proc/{}/comm", program.id());
            std::fs::read_to_string(path).unwrap() == "sleep\n"
        });
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
            let _net = network;
            std::panic::resume_unwind(Box::new("no message wanted"));
        }));
        panic.unwrap_err();
        (name, program)
    })
    .join()
    .unwrap();
    let mut program = program;
    program.wait().unwrap();
    for path in ["/run/netns", "/etc/netns"] {
        assert!(!Path::new(path).join(&name).exists());
    }
}

#[test]
fn namespaces_of_a_killed_process_are_removed() {
    require_root!();
    // No process has this id: the kernel assigns at most 2^22.
    let name = "rftest-99999999-0-1";
    // Networks of other tests remove it too, also while it is added or removed here.
    until("it is added", || {
        let added = std::process::Command::new("ip").args(["netns", "add", name]).status();
        let is_added = added.unwrap().success();
        drop(Network::new(0));
        is_added
    });
    until("it is removed", || !Path::new("/run/netns").join(name).exists());
}

#[test]
fn a_delay_works_or_is_reported_as_unsupported() {
    require_root!();
    let network = Network::new(1);
    match network.delay(1, 20) {
        Ok(()) => network.delay(1, 0).unwrap(),
        Err(unsupported) => assert!(!unsupported.0.is_empty()),
    }
}

#[test]
fn programs_on_a_host_resolve_names_at_its_dns_server() {
    require_root!();
    let network = Network::new(1);
    let server = IpAddr::from(network.client().v4());
    let dns = network.client().enter(|| DnsServer::start_on(SocketAddr::from((server, 53))));
    network.host(1).set_dns_server(server);
    let resolved = || {
        let output = network.host(1).command("getent").args(["ahosts", "nodes.test"]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    assert_eq!(resolved(), "");
    for i in [7, 8] {
        dns.set("nodes.test", &[IpAddr::from([10, 77, 0, i])]);
        let address = format!("10.77.0.{i} ");
        until("the name has its new address", || resolved().starts_with(&address));
    }
}

#[test]
fn a_node_on_a_host_serves_clients_until_its_link_is_cut() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let network = Network::new(1);
    let node = Node::start_on_host(network.host(1), &directory.path().join("node"), &[]);
    let address = node.address();
    network.client().run(async || {
        let client = Client::connect(&address).await;
        let digests = client.put([bytes::Bytes::from_static(b"blob")]).await;
        assert_eq!(client.find_missing(digests.clone()).await.unwrap(), []);
        let ipv6_client =
            Client::connect(&format!("[{}]:{}", network.host(1).v6(), node.port())).await;
        assert_eq!(ipv6_client.read(&digests[0]).await.unwrap(), "blob");
        network.cut(1);
        let cut_off =
            tokio::time::timeout(PACKET_TIMEOUT, client.find_missing(digests.clone())).await;
        assert!(cut_off.is_err(), "no response comes through a cut link");
        network.heal(1);
        assert_eq!(client.find_missing(digests).await.unwrap(), []);
    });
}
