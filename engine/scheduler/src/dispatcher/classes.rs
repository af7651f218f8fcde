//! Classes: the tickets with the same platform properties and instance, and the offers that admit
//! them. Each class is searched separately, so that one whose nodes are full holds up no other.

use crate::{
    dispatcher::{
        QueueConfig,
        backlog::Backlog,
        executors::{Executors, OfferGroup, OfferId},
        shares::ShareKey,
        tickets::Place,
    },
    peer::PeerId,
};
use action::{
    ExecError,
    offer::{DEFAULT_POOL, Offer, pool_of},
    platform_properties::{names_isa, normalize_isa},
    resource_limits::ComputeResources,
    size::hash_platform,
};
use base::digest::Digest;
use prost::Message;
use proto::reapi::Platform;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The instruction set of actions that name none, if a node with it admits them.
const PREFERRED_ISA: &str = "x86-64";
/// Offers that a refusal lists.
const LISTED_OFFERS_MAX: usize = 8;
/// Characters of a platform in messages.
const SHOWN_CHARS_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClassId(u64);

pub(super) struct Class {
    platform: Platform,
    /// Remote workers may be limited to some instances.
    instance: String,
    pub(super) platform_hash: u64,
    /// The only node that may run its actions.
    pub(super) only: Option<PeerId>,
    pub(super) pool: Arc<str>,
    pub(super) pool_hash: u64,
    /// The offers that admit it, and what it declares under each.
    pub(super) offers: BTreeMap<OfferId, ComputeResources>,
    /// Set if no node can run it, now or later.
    pub(super) refusal: Option<ExecError>,
    /// The version of the offers from which these two were computed.
    version: Option<u64>,
    /// The waiting tickets by build. No backlog is empty.
    pub(super) waiting: BTreeMap<ShareKey, Backlog>,
    /// Whether each node that takes its actions has failed the last one.
    pub(super) fails_everywhere: bool,
    /// Since when no node takes its actions.
    pub(super) unserved_since: Option<Duration>,
}

impl Class {
    /// The platform for people.
    pub(super) fn platform_text(&self) -> String {
        let properties = self.platform.properties.iter();
        let pairs: Vec<_> = properties.map(|one| format!("{}={}", one.name, one.value)).collect();
        pairs.join(", ").chars().filter(|one| !one.is_control()).take(SHOWN_CHARS_MAX).collect()
    }

    /// The nodes that take its actions.
    pub(super) fn active_nodes(&self, executors: &Executors) -> u32 {
        match self.only {
            Some(node) => executors.get(node).is_some_and(|only| only.is_active()).into(),
            None => self.offers.keys().map(|offer| executors.groups[offer].active).sum(),
        }
    }

    /// Those of them that report to another dispatcher.
    pub(super) fn stray_nodes(&self, executors: &Executors) -> u32 {
        let offers = self.offers.keys().filter(|_| self.only.is_none());
        offers.map(|offer| executors.groups[offer].strays).sum()
    }

    /// Whether a node takes actions, and its offer admits these.
    pub(super) fn is_taken_by(&self, node: PeerId, executors: &Executors) -> bool {
        executors
            .get(node)
            .is_some_and(|one| one.is_active() && self.offers.contains_key(&one.offer))
    }

    /// All waiting tickets.
    pub(super) fn places(&self) -> impl Iterator<Item = Place> {
        self.waiting.values().flat_map(Backlog::iter)
    }

    /// Finds the offers that admit it, unless they are unchanged.
    fn refresh(&mut self, executors: &Executors, config: &QueueConfig) {
        if self.version.replace(executors.version()) == Some(executors.version()) {
            return;
        }
        let (mut admitting, mut errors) = (Vec::new(), Vec::new());
        let mut worker_error = None;
        for (id, group) in &executors.groups {
            match group.offer.reservation_for(&self.platform, &self.instance) {
                Ok(declared) => admitting.push((*id, group, declared)),
                // That the workers of another pool refuse it explains nothing.
                Err(_)
                    if group.offer.is_remote_worker() && !group.offer.serves_pool(&self.pool) => {}
                Err(error) if group.offer.is_remote_worker() => worker_error = Some(error),
                Err(error) => errors.push(error),
            }
        }
        if let Some(error) =
            worker_error.filter(|_| errors.is_empty() || *self.pool != *DEFAULT_POOL)
        {
            errors = vec![error];
        }
        // Workers of other pools stand in only if the action's own pool has none.
        let is_own = |group: &OfferGroup| group.offer.serves_pool(&self.pool);
        if admitting.iter().any(|(_, group, _)| is_own(group)) {
            admitting.retain(|(_, group, _)| is_own(group));
        }
        if self.only.is_none() && !names_isa(&self.platform) && !admitting.is_empty() {
            let groups: Vec<&OfferGroup> = admitting.iter().map(|(_, group, _)| *group).collect();
            let isa = choose_isa(&groups, &config.default_isa);
            // A remote worker need not name its instruction set.
            admitting.retain(|(_, group, _)| [&*isa, ""].contains(&group.offer.isa()));
            let why = format!("an action without ISA runs on {isa} (cluster.default_isa)");
            errors = vec![ExecError::NoWorker(why)];
        }
        self.offers = admitting.into_iter().map(|(id, _, declared)| (id, declared)).collect();
        let known: Vec<&Offer> = executors.groups.values().map(|group| &group.offer).collect();
        let is_awaited = config.pools.iter().any(|pool| **pool == *self.pool)
            && !known.iter().any(|offer| offer.serves_pool(&self.pool));
        let is_impossible = self.offers.is_empty() && !is_awaited;
        self.refusal = is_impossible.then(|| self.explain_refusal(errors, &known, config));
    }

    fn explain_refusal(
        &self,
        errors: Vec<ExecError>,
        known: &[&Offer],
        config: &QueueConfig,
    ) -> ExecError {
        let distinct: BTreeSet<String> = errors.iter().map(ToString::to_string).collect();
        let common = errors.into_iter().next().filter(|_| distinct.len() == 1);
        let why = match common {
            Some(error @ ExecError::Invalid(_)) => return error,
            Some(error) if known.len() == 1 && config.pools.is_empty() => return error,
            Some(error) => error.to_string(),
            None => format!("no worker has the platform properties [{}]", self.platform_text()),
        };
        let offered: BTreeSet<String> = known.iter().map(|offer| format!("[{offer}]")).collect();
        let awaited = config.pools.iter().filter(|pool| !known.iter().any(|o| o.serves_pool(pool)));
        let awaited = awaited.map(|pool| format!("[pool={pool}, no node yet]"));
        let listed: Vec<_> = offered.into_iter().chain(awaited).take(LISTED_OFFERS_MAX).collect();
        ExecError::NoWorker(match listed.is_empty() {
            true => format!("{why}; no node of the cluster executes actions (cluster.pools)"),
            false => format!("{why}; the cluster offers {}", listed.join(", ")),
        })
    }
}

/// The instruction set of an action that names none. The setting does not cut off a pool of remote
/// workers that all have another one.
fn choose_isa(admitting: &[&OfferGroup], configured: &str) -> String {
    let configured = normalize_isa(configured);
    let applies =
        |group: &&OfferGroup| !group.offer.is_remote_worker() || group.offer.isa() == configured;
    if !configured.is_empty() && admitting.iter().any(applies) {
        return configured;
    }
    let known = admitting.iter().map(|group| (group.has_departed, group.offer.isa()));
    let best = known
        .filter(|(_, isa)| !isa.is_empty())
        .min_by_key(|&(has_departed, isa)| (has_departed, isa != PREFERRED_ISA, isa));
    best.map(|(_, isa)| isa.to_owned()).unwrap_or_default()
}

#[derive(Default)]
pub(super) struct Classes {
    pub(super) all: BTreeMap<ClassId, Class>,
    ids: BTreeMap<(Option<PeerId>, Vec<u8>, String), ClassId>,
    last_id: u64,
}

impl Classes {
    /// Finds or adds the class of a platform.
    pub(super) fn find(
        &mut self,
        platform: Platform,
        instance: String,
        only: Option<PeerId>,
    ) -> ClassId {
        *self.ids.entry((only, platform.encode_to_vec(), instance)).or_insert_with_key(
            |(_, _, instance)| {
                self.last_id += 1;
                let pool: Arc<str> = pool_of(&platform).into();
                let class = Class {
                    pool_hash: Digest::of(pool.as_bytes()).hash_prefix(),
                    pool,
                    platform_hash: hash_platform(&platform),
                    platform,
                    instance: instance.clone(),
                    fails_everywhere: false,
                    only,
                    offers: BTreeMap::new(),
                    refusal: None,
                    version: None,
                    waiting: BTreeMap::new(),
                    unserved_since: None,
                };
                self.all.insert(ClassId(self.last_id), class);
                ClassId(self.last_id)
            },
        )
    }

    /// A class with its current offers.
    pub(super) fn refreshed(
        &mut self,
        id: ClassId,
        executors: &Executors,
        config: &QueueConfig,
    ) -> &mut Class {
        let class = self.all.get_mut(&id).expect("a class lasts while it has waiting tickets");
        class.refresh(executors, config);
        class
    }

    /// Makes the next refresh examine each class again.
    pub(super) fn invalidate(&mut self) {
        self.all.values_mut().for_each(|class| class.version = None);
    }

    /// Updates the offers of all classes that have waiting tickets.
    pub(super) fn refresh(&mut self, executors: &Executors, config: &QueueConfig) {
        let waiting = self.all.values_mut().filter(|class| !class.waiting.is_empty());
        waiting.for_each(|class| class.refresh(executors, config));
    }

    pub(super) fn with_waiting(&self) -> impl Iterator<Item = (ClassId, &Class)> {
        let all = self.all.iter().map(|(id, class)| (*id, class));
        all.filter(|(_, class)| !class.waiting.is_empty())
    }

    pub(super) fn remove_unused(&mut self) {
        self.all.retain(|_, class| !class.waiting.is_empty());
        self.ids.retain(|_, id| self.all.contains_key(id));
    }
}
