//! Starts, stops and kills the nodes of a simulated cluster.

use super::*;

async fn keep_saved(deletions: Arc<DeletionSet>, file: DeletionFile, all: Arc<DeletionSet>) {
    let save = |content: Arc<[u8]>| {
        assert!(all.load(&content));
        *file.lock() = content;
        std::future::ready(Ok(()))
    };
    deletions.keep_saved(save).await;
}

impl Cluster {
    pub(super) fn start_node(&mut self, name: &'static str) {
        let DataDirectory { disk, roster: saved, is_handed_off, deletions: deletion_file } =
            self.disks.remove(name).unwrap_or_default();
        (self.starts, self.has_strangers) = (self.starts + 1, true);
        let store_id = if saved.store_id == 0 { self.starts } else { saved.store_id };
        let mut roster = Roster::new(name.into(), OUT_AFTER, now());
        roster.merge(&saved, now());
        roster.update(&[&node_state(name, self.starts, own_cache(store_id))], now());
        if self.has_skew {
            self.model.node_has_returned_with_skew(&disk);
        }
        let (store, serve) = disk.open();
        let most = if self.has_skew { CLOCK_DIFFERENCE_MAX } else { Duration::ZERO };
        let ahead = self.random.duration_up_to(most);
        let clock: &'static SimulatedTime = Box::leak(Box::default());
        clock.set(self.time + self.began.elapsed() + ahead);
        let (local, mut tasks) = (Cache::simulated(store, Clock::simulated(clock)), JoinSet::new());
        let deletions = local.deletions().clone();
        tasks.spawn(serve);
        deletions.load(&deletion_file.lock());
        tasks.spawn(keep_saved(
            deletions.clone(),
            deletion_file.clone(),
            self.all_deletions.clone(),
        ));
        let holds_replicas = !is_executor(name);
        let config =
            PlacementConfig { node_id: name.into(), zone: "".into(), holds_replicas, copies: 2 };
        let alone = Placement::with_partitions(PARTITIONS, config, roster.view().clone());
        let (placement, receiver) = watch::channel(Arc::new(alone));
        let config = ClusterCacheConfig {
            mode: self.mode,
            rebalancing_bytes_per_second: self.random.choose(self.bandwidths),
            was_handed_off: is_handed_off,
            clock: Clock::simulated(clock),
        };
        let (local, cache) = self.connect(name, local, config, receiver, &mut tasks);
        let node = Node {
            disk,
            has_joined: false,
            deletions,
            deletion_file,
            blobs: local.cas("", Access::Client),
            local,
            cache,
            placement,
            clock,
            ahead,
            started: self.starts,
            store_id,
            roster,
            is_stalled: false,
            tasks,
        };
        self.note(format_args!("{name} starts, with a clock that is {:?} ahead", node.ahead));
        self.nodes.insert(name, node);
    }

    /// Connects the cache of a node to the other nodes, and to the upstream.
    fn connect(
        &self,
        name: &'static str,
        local: Cache,
        config: ClusterCacheConfig,
        receiver: watch::Receiver<Arc<Placement>>,
        tasks: &mut JoinSet<()>,
    ) -> (Cache, ClusterCache) {
        let (store, clock) = (local.replica(), config.clock);
        let peers = Peers::new(receiver, Arc::new(self.network.seen_by(name)));
        let reader = Arc::new(ReplicaReader(peers.clone()));
        let (replicas, read) = store.open_tier(reader, TIER_CONFIG);
        tasks.spawn(read);
        let (cache, copy) = ClusterCache::new(config, &store, replicas, peers);
        tasks.spawn(copy);
        // Every other process replicates small blobs as a data core does.
        let mut replicas: Arc<dyn Replicas> = Arc::new(cache.clone());
        if self.starts.is_multiple_of(2) {
            let (for_core, queries) = cache.for_core(false);
            tasks.spawn(self.network.seen_by(name).send_direct_writes(queries));
            replicas = for_core;
        }
        let mut local = local.with_replicas(replicas);
        self.network.connect(name, local.replica());
        if self.has_upstream {
            let client = self.network.seen_by(name).upstream();
            let (cache, work) =
                local.with_simulated_upstream(client, farm::upstream_config(), clock);
            tasks.spawn(work);
            local = cache;
        }
        (local, cache)
    }

    /// Ends a node, whose disk may be lost, too. The others do not know it yet.
    pub(super) fn end_node(&mut self, name: &'static str, loses_disk: bool) {
        self.note(format_args!("{name} ends; it loses its disk: {loses_disk}"));
        // This ends its tasks.
        let Node { disk, store_id, roster, cache, deletion_file: deletions, .. } =
            self.nodes.remove(name).expect("it runs");
        if !self.nodes.keys().any(|other| self.knows_all_deletions(other)) {
            self.model.deletions_may_be_lost();
        }
        self.network.disconnect(name);
        let has_drained = cache.counters().progress().borrow().is_stopping;
        self.model.node_has_gone(&disk, &self.alive_disks(), has_drained);
        if !loses_disk {
            let roster = node::Roster { store_id, ..roster.for_restart(now()) };
            let is_handed_off = cache.is_handed_off();
            self.disks.insert(name, DataDirectory { disk, roster, is_handed_off, deletions });
        }
    }

    /// Kills a node.
    pub(super) async fn kill_node(&mut self) {
        if self.nodes.len() <= 2 {
            return;
        }
        if self.random.chance_per_mille(500) {
            self.settle().await;
        }
        let (name, loses_disk) = (self.random_node(), self.random.chance_per_mille(500));
        self.end_node(name, loses_disk);
        // The other copies answer at once.
        self.read_blob().await;
        let writer = self.random_node();
        assert!(self.put_blob_at(writer).await.is_some() || self.network.loses_messages());
        if self.random.chance_per_mille(300) {
            // It returns before the others have missed it.
            self.start_node(name);
            self.put_blob().await;
        } else {
            tokio::time::sleep(self.random.duration_up_to(FAILURE_DETECTION)).await;
        }
        self.publish_members();
        self.settle().await;
    }

    pub(super) async fn remove_node(&mut self) {
        if self.nodes.len() <= 2 {
            return;
        }
        let name = self.random_node();
        self.stop_node(name, true).await;
        self.settle().await;
    }

    /// Stops a node, which hands over what no other has.
    pub(super) async fn stop_node(&mut self, name: &'static str, loses_disk: bool) {
        self.note(format_args!("{name} hands over"));
        let cache = self.nodes[name].cache.clone();
        let hand_off = tokio::spawn(async move { cache.hand_off().await });
        while !hand_off.is_finished() {
            tokio::time::sleep(GOSSIP_INTERVAL).await;
            self.publish_members();
        }
        self.end_node(name, loses_disk);
        self.publish_members();
    }

    /// Stops a node, and starts it with its disk before it is out. Clients go on meanwhile.
    pub(super) async fn restart_node(&mut self) {
        if self.nodes.len() <= 2 {
            return;
        }
        let name = self.random_node();
        self.stop_node(name, false).await;
        self.use_cache().await;
        tokio::time::sleep(self.random.duration_up_to(OUT_AFTER / 2)).await;
        self.start_node(name);
        self.publish_members();
        self.settle().await;
    }

    pub(super) fn add_node(&mut self) {
        let names = NODES.into_iter().filter(|name| !self.nodes.contains_key(name));
        let names: Vec<&'static str> = names.collect();
        if !names.is_empty() {
            let name = self.random.choose(&names);
            self.start_node(name);
            self.publish_members();
        }
    }
}
