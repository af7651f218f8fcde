//! Several nodes in one process, on real sockets of 127.0.0.1 and ::1. The tests wait for a
//! condition, and fail after three minutes.

use crate::*;
use std::{
    io::Write,
    net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket},
    rc::Rc,
    sync::atomic::Ordering::Relaxed,
};
use tokio::{sync::watch, task::LocalSet, time::Instant};

const V4: std::net::IpAddr = std::net::IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: std::net::IpAddr = std::net::IpAddr::V6(Ipv6Addr::LOCALHOST);
const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const KEY_2: &str = "AQAAAAAAAAAAAAAAAAAAAA==";

struct TestNode {
    membership: Rc<Membership>,
    peers: ClusterPeers,
    own: watch::Sender<OwnLoad>,
    running: tokio::task::JoinHandle<()>,
}

impl TestNode {
    async fn start(config: ClusterConfig) -> Self {
        let (own, seen) = watch::channel(OwnLoad { slots: 4, ..OwnLoad::default() });
        let (peers, membership) = start_membership(config, seen).await.unwrap();
        let membership = Rc::new(membership);
        let runs = membership.clone();
        let running = tokio::task::spawn_local(async move { runs.run().await });
        Self { membership, peers, own, running }
    }

    /// Stops the node as if the machine had lost power.
    async fn kill(self) {
        self.running.abort();
        self.membership.stop().await;
    }

    async fn leave(self) {
        self.membership.leave(Duration::from_secs(5)).await;
        self.running.abort();
    }

    fn sees(&self, ids: &[&str]) -> bool {
        let snapshot = self.peers.snapshot();
        let all = snapshot.peers.values().all(|peer| peer.state.is_some());
        all && snapshot.peers.keys().map(|id| &**id).eq(ids.iter().copied())
    }
}

/// A free address for TCP and UDP.
fn free(ip: std::net::IpAddr) -> SocketAddr {
    loop {
        let tcp = TcpListener::bind((ip, 0)).unwrap();
        let address = tcp.local_addr().unwrap();
        if UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

fn config(id: &str, listen: SocketAddr, seeds: &[SocketAddr]) -> ClusterConfig {
    ClusterConfig {
        node_id: id.into(),
        listen,
        advertise: None,
        endpoint: format!("{id}:8980"),
        seeds: seeds.iter().map(|seed| seed.to_string().parse().unwrap()).collect(),
        resolve_every: Duration::from_secs(1),
        keys: Vec::new(),
        started: 1000,
        version: "0".to_owned(),
        role: NodeRole::Both,
        shares_cache: false,
        out_after: Duration::from_secs(300),
        join_timeout: Duration::from_secs(20),
        is_ready_when_isolated: false,
        timeout_scale: 1,
        saved_roster: proto::node::Roster::default(),
        wire_version: CLUSTER_WIRE_VERSION,
    }
}

fn with_keys(config: ClusterConfig, keys: &[&str]) -> ClusterConfig {
    ClusterConfig { keys: keys.iter().map(|key| key.parse().unwrap()).collect(), ..config }
}

async fn until(what: &str, so: impl Fn() -> bool) {
    let end = Instant::now() + Duration::from_secs(180);
    while !so() {
        assert!(Instant::now() < end, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

async fn three(ip: std::net::IpAddr, keys: &[&str]) -> [TestNode; 3] {
    let seed = free(ip);
    let a = TestNode::start(with_keys(config("a", seed, &[seed]), keys)).await;
    let b = TestNode::start(with_keys(config("b", free(ip), &[seed]), keys)).await;
    let c = TestNode::start(with_keys(config("c", free(ip), &[seed]), keys)).await;
    until("three nodes find each other", || {
        a.sees(&["b", "c"]) && b.sees(&["a", "c"]) && c.sees(&["a", "b"])
    })
    .await;
    [a, b, c]
}

#[test]
fn states_and_departures_reach_all_nodes() {
    run(async {
        let [a, b, c] = three(V4, &[]).await;
        let peer = b.peers.get("c").unwrap();
        assert_eq!(peer.address, c.membership.address());
        assert_eq!(peer.state.unwrap().endpoint, "c:8980");
        let platform = vec![("os".to_owned(), "linux".to_owned())];
        for running in 1..50 {
            let platform = platform.clone();
            c.own.send_replace(OwnLoad {
                slow_owner: String::new(),
                drained: false,
                slots: 8,
                running,
                queued: 3,
                draining: false,
                platform,
                images: 7,
                offers: 8,
                recovery: None,
                cache: None,
            });
        }
        let running = |node: &TestNode| Some(node.peers.get("c")?.state?.running);
        until("the last of many changes", || running(&a) == Some(49) && running(&b) == Some(49))
            .await;
        let state = a.peers.get("c").unwrap().state.unwrap();
        let said = (state.slots, state.queued, state.platform.len(), state.images);
        assert_eq!(said, (8, 3, 1, 7));
        c.leave().await;
        until("a goodbye", || a.sees(&["b"]) && b.sees(&["a"])).await;
        let mut back = config("c", free(V4), &[a.membership.address()]);
        back.started = 2000;
        let c = TestNode::start(back).await;
        until("it comes back from another address", || {
            a.sees(&["b", "c"]) && b.sees(&["a", "c"]) && c.sees(&["a", "b"])
        })
        .await;
    });
}

#[test]
fn a_killed_node_disappears_and_may_return_from_any_address() {
    run(async {
        let [a, b, c] = three(V4, &[KEY]).await;
        c.kill().await;
        until("the dead are missed", || a.sees(&["b"]) && b.sees(&["a"])).await;
        let seed = a.membership.address();
        let mut back = with_keys(config("c", free(V4), &[seed]), &[KEY]);
        back.started = 2000;
        let c = TestNode::start(back).await;
        let all = |c: &TestNode| a.sees(&["b", "c"]) && b.sees(&["a", "c"]) && c.sees(&["a", "b"]);
        until("the dead come back", || all(&c)).await;
        // Before the others notice, and with a clock that was set back.
        c.kill().await;
        let mut back = with_keys(config("c", free(V4), &[seed]), &[KEY]);
        back.started = 1500;
        let c = TestNode::start(back).await;
        let process = |node: &TestNode| node.peers.get("c").map(|peer| peer.started);
        until("the newest process is the member", || {
            all(&c) && process(&a) == Some(1500) && process(&b) == Some(1500)
        })
        .await;
        // Once more, from the same address.
        let address = c.membership.address();
        c.kill().await;
        let mut back = with_keys(config("c", address, &[seed]), &[KEY]);
        back.started = 3000;
        let c = TestNode::start(back).await;
        until("a restart in place", || {
            all(&c) && process(&a) == Some(3000) && process(&b) == Some(3000)
        })
        .await;
    });
}

/// The sockets accept packets and connections, but nothing answers, as in a process that hangs.
#[test]
fn a_node_that_hangs_disappears() {
    run(async {
        let [a, b, c] = three(V4, &[KEY]).await;
        let address = c.membership.address();
        c.kill().await;
        let _silent = (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap());
        until("who hangs is missed", || a.sees(&["b"]) && b.sees(&["a"])).await;
    });
}

#[test]
fn gossip_works_over_ipv6() {
    run(async {
        let [a, _b, c] = three(V6, &[KEY]).await;
        assert!(a.peers.get("c").unwrap().address.is_ipv6());
        c.leave().await;
        until("a goodbye", || a.sees(&["b"])).await;
    });
}

#[test]
fn a_node_without_the_key_can_not_join() {
    run(async {
        let [a, b, c] = three(V4, &[KEY]).await;
        let seed = a.membership.address();
        let other = TestNode::start(with_keys(config("other", free(V4), &[seed]), &[KEY_2])).await;
        let failed = |node: &TestNode| node.peers.counters().joins_failed.load(Relaxed) >= 2;
        let foreign = || a.peers.counters().unreadable.load(Relaxed);
        until("another key is refused", || failed(&other) && foreign() >= 2).await;
        other.membership.stop().await;
        let before = foreign();
        let none = TestNode::start(config("none", free(V4), &[seed])).await;
        until("plain text is refused", || failed(&none) && foreign() >= before + 2).await;
        for node in [&other, &none] {
            assert!(node.peers.snapshot().peers.is_empty());
        }
        until("the others stay", || {
            a.sees(&["b", "c"]) && b.sees(&["a", "c"]) && c.sees(&["a", "b"])
        })
        .await;
    });
}

#[test]
fn keys_can_be_rotated_by_restarting_one_node_after_another() {
    run(async {
        // Each step of a rotation, together with the step before.
        let steps: [&[&str]; 4] = [&[KEY], &[KEY, KEY_2], &[KEY_2, KEY], &[KEY_2]];
        for two in steps.windows(2) {
            let seed = free(V4);
            let a = TestNode::start(with_keys(config("a", seed, &[seed]), two[0])).await;
            let b = TestNode::start(with_keys(config("b", free(V4), &[seed]), two[1])).await;
            until("they meet", || a.sees(&["b"]) && b.sees(&["a"])).await;
            a.own.send_replace(OwnLoad { running: 7, ..OwnLoad::default() });
            b.own.send_replace(OwnLoad { running: 8, ..OwnLoad::default() });
            let running = |node: &TestNode, of: &str| Some(node.peers.get(of)?.state?.running);
            until("states arrive", || running(&b, "a") == Some(7) && running(&a, "b") == Some(8))
                .await;
            a.leave().await;
            b.leave().await;
        }
    });
}

#[test]
fn a_node_with_another_wire_version_is_refused() {
    run(async {
        let [a, b, _c] = three(V4, &[]).await;
        let mut newer = config("newer", free(V4), &[a.membership.address()]);
        newer.wire_version = CLUSTER_WIRE_VERSION + 1;
        let newer = TestNode::start(newer).await;
        let refused = |node: &TestNode| node.peers.counters().refused.load(Relaxed) >= 2;
        until("both sides refuse", || refused(&a) && refused(&newer)).await;
        assert!(newer.peers.snapshot().peers.is_empty());
        until("the others stay", || a.sees(&["b", "c"]) && b.sees(&["a", "c"])).await;
    });
}

#[test]
fn of_two_nodes_with_one_name_the_second_is_refused() {
    run(async {
        let [a, b, c] = three(V4, &[]).await;
        let mut second = config("c", free(V4), &[a.membership.address()]);
        second.started = 9000;
        let second = TestNode::start(second).await;
        let conflicts = |node: &TestNode| node.peers.counters().conflicts.load(Relaxed) >= 2;
        until("both sides say so", || conflicts(&a) && conflicts(&second)).await;
        for node in [&a, &b] {
            let peer = node.peers.get("c").unwrap();
            assert_eq!((peer.address, peer.started), (c.membership.address(), 1000));
        }
    });
}

#[test]
fn packets_that_are_no_gossip_are_ignored() {
    run(async {
        let [a, b, c] = three(V4, &[KEY]).await;
        let target = a.membership.address();
        let socket = UdpSocket::bind((V4, 0)).unwrap();
        let mut streams = Vec::new();
        for first in 0..=20_u8 {
            // A length of 4 GiB in any type of message.
            let bytes = [first, 2, 0xff, 0xff, 0xff, 0xff, 0x0f, 1, 2, 3];
            socket.send_to(&bytes, target).unwrap();
            let bytes = [first, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
            for length in 1..bytes.len() {
                socket.send_to(&bytes[..length], target).unwrap();
            }
            let mut stream = TcpStream::connect(target).unwrap();
            stream.write_all(&bytes).unwrap();
            streams.push(stream);
        }
        until("all are counted", || a.peers.counters().unreadable.load(Relaxed) >= 200).await;
        a.own.send_replace(OwnLoad { running: 7, ..OwnLoad::default() });
        let running = |node: &TestNode| Some(node.peers.get("a")?.state?.running);
        until("states arrive", || running(&b) == Some(7) && running(&c) == Some(7)).await;
    });
}

#[test]
fn the_cluster_is_the_same_after_gossip_restarts() {
    run(async {
        let [a, b, c] = three(V4, &[KEY]).await;
        let told =
            |node: &TestNode, id: &str| node.peers.get(id)?.state.map(|state| state.generation);
        let before = told(&b, "a");
        a.membership.restart_gossip().await;
        until("all see all", || a.sees(&["b", "c"]) && b.sees(&["a", "c"]) && c.sees(&["a", "b"]))
            .await;
        until("it goes on to tell", || told(&b, "a") > before && told(&c, "a") > before).await;
        c.leave().await;
        until("it goes on to hear", || a.sees(&["b"])).await;
    });
}

#[test]
fn an_invalid_configuration_is_refused_at_the_start() {
    run(async {
        let refused = |change: fn(&mut ClusterConfig)| async move {
            let mut config = config("a", free(V4), &[]);
            change(&mut config);
            let (_own, seen) = watch::channel(OwnLoad::default());
            start_membership(config, seen).await.err().expect("it can't be").to_string()
        };
        assert_eq!(
            refused(|c| c.node_id = "".into()).await,
            "the node's name must have 1 to 128 bytes"
        );
        assert_eq!(refused(|c| c.listen.set_port(0)).await, "gossip needs a port other than 0");
        let long = refused(|c| c.endpoint = "a".repeat(2000)).await;
        assert!(long.contains("a gossip packet holds only 1024"), "{long}");
        let many = refused(|c| c.keys = vec![KEY.parse().unwrap(); GOSSIP_KEYS_MAX + 1]).await;
        assert_eq!(many, "9 keys exceed the limit of 8");
        let elsewhere = refused(|c| c.listen = "192.0.2.1:7946".parse().unwrap()).await;
        assert!(elsewhere.starts_with("gossip on 192.0.2.1:7946: "), "{elsewhere}");
        assert!("c2hvcnQ=".parse::<GossipKey>().is_err());
        assert_eq!(format!("{:?}", KEY.parse::<GossipKey>().unwrap()), "Key(…)");
    });
}
