//! A node's offer: the settings that decide which actions it can run. The node checks an action
//! against its own offer, and the owner of the queue checks it against those of all nodes.

use crate::{
    ExecError, ExecLimits,
    container_images::ImageNames,
    devices::RequestedDevices,
    foreign_properties,
    platform_properties::{
        Machine, NetworkAccess, PlatformProperties, is_network_allowed, property_value,
    },
    resource_limits::{self, ComputeResources, ResourceLimitSettings, format_bytes},
    sandbox_request::AllowedPrivileges,
    secret_names::requested_secrets,
    worker_offer::RemoteOffer,
};
use base::settings::{platform::DeclaredProperties, platform_names::POOL_PROPERTIES};
use proto::{
    node::{ExecutorOffer, Resources},
    reapi::Platform,
};
use sandbox::CgroupLimits;
use std::fmt;

/// The pool of an action that names none.
pub const DEFAULT_POOL: &str = "default";
/// Images that the description of an offer names.
const DESCRIBED_IMAGES_MAX: usize = 3;

/// The pool of an action.
pub fn pool_of(platform: &Platform) -> &str {
    let named = POOL_PROPERTIES.into_iter().find_map(|name| property_value(Some(platform), name));
    let in_any_case = || {
        platform.properties.iter().find(|one| is_pool_property(&one.name)).map(|one| &*one.value)
    };
    let named = named.or_else(in_any_case);
    named.filter(|pool| !pool.is_empty()).unwrap_or(DEFAULT_POOL)
}

pub(crate) fn is_pool_property(name: &str) -> bool {
    POOL_PROPERTIES.iter().any(|one| one.eq_ignore_ascii_case(name))
}

/// What a node can run.
#[derive(Clone, Debug)]
pub struct Offer {
    properties: PlatformProperties,
    devices: Vec<String>,
    images: ImageNames,
    network: NetworkAccess,
    capacity: ComputeResources,
    limits: ResourceLimitSettings,
    is_pool_only: bool,
    has_secrets: bool,
    /// Set if it is that of a remote worker.
    worker: Option<RemoteOffer>,
}

/// An action that an offer admits.
pub struct Admitted {
    /// Its platform, with native names in the place of foreign ones.
    pub(crate) platform: Platform,
    /// What it reserves; 0 where the learned size applies.
    pub declared: ComputeResources,
}

impl Offer {
    /// The offer of this node, as it travels.
    pub fn encode(limits: &ExecLimits, capacity: ComputeResources) -> ExecutorOffer {
        let properties = &limits.platform_properties;
        let ImageNames { named, registries } = limits.images.names();
        let CgroupLimits { memory_bytes, cpu_millis, .. } = limits.resource_limits.default;
        ExecutorOffer {
            os: properties.machine.os.clone(),
            isa: properties.machine.isa.clone(),
            properties: properties.entries().collect(),
            root: properties.privileges.root,
            namespaces: properties.privileges.namespaces,
            containers: properties.privileges.containers,
            devices: limits.devices.limits().map(|(name, _)| name.to_owned()).collect(),
            images: named,
            image_registries: registries,
            network: limits.network != NetworkAccess::Never,
            capacity: Some(capacity.into()),
            default_limits: Some(Resources { memory_bytes, cpu_millis, devices: Vec::new() }),
            processes_max: limits.resource_limits.max.processes,
            pool_only: limits.is_pool_only,
            secrets: limits.secrets_directory.is_some(),
            worker: None,
            persistent_workers: false,
        }
    }

    /// `None` if a property is invalid in this version.
    pub fn decode(offer: &ExecutorOffer) -> Option<Self> {
        let privileges = AllowedPrivileges {
            root: offer.root,
            namespaces: offer.namespaces,
            containers: offer.containers,
        };
        let mut properties =
            PlatformProperties::new(DeclaredProperties::parse(&offer.properties).ok()?)
                .with_privileges(privileges);
        properties.machine = Machine { os: offer.os.clone(), isa: offer.isa.clone() };
        let [capacity, default] = [&offer.capacity, &offer.default_limits]
            .map(|resources| resources.as_ref().map(ComputeResources::from).unwrap_or_default());
        let limits_of = |ComputeResources { memory_bytes, cpu_millis, .. }, processes| {
            CgroupLimits { memory_bytes, cpu_millis, processes }
        };
        let (named, registries) = (offer.images.clone(), offer.image_registries.clone());
        Some(Self {
            properties,
            devices: offer.devices.clone(),
            images: ImageNames { named, registries },
            network: if offer.network { NetworkAccess::OnRequest } else { NetworkAccess::Never },
            capacity,
            limits: ResourceLimitSettings {
                default: limits_of(default, 0),
                max: limits_of(capacity, offer.processes_max),
            },
            is_pool_only: offer.pool_only,
            has_secrets: offer.secrets,
            worker: offer.worker.clone().map(RemoteOffer::new),
        })
    }

    pub const fn capacity(&self) -> ComputeResources {
        self.capacity
    }

    pub fn isa(&self) -> &str {
        &self.properties.machine.isa
    }

    /// The pools that it names, and the default pool unless it is reserved.
    pub fn pools(&self) -> impl Iterator<Item = &str> {
        let named = POOL_PROPERTIES.into_iter().flat_map(|name| self.properties.values(name));
        let default = (!self.is_pool_only).then_some(DEFAULT_POOL);
        named.chain(default).collect::<std::collections::BTreeSet<_>>().into_iter()
    }

    pub fn serves_pool(&self, pool: &str) -> bool {
        match pool {
            DEFAULT_POOL => !self.is_pool_only || self.pools().any(|named| named == pool),
            _ => POOL_PROPERTIES.into_iter().any(|name| self.properties.allows(name, pool)),
        }
    }

    /// Whether its node gets this image from a registry.
    pub(crate) fn pulls(&self, image: &str) -> bool {
        self.images.is_fetched(image)
    }

    pub const fn is_remote_worker(&self) -> bool {
        self.worker.is_some()
    }

    /// What an action reserves, if a node or remote worker with this offer can run it.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn reservation_for(
        &self,
        platform: &Platform,
        instance: &str,
    ) -> Result<ComputeResources, ExecError> {
        match &self.worker {
            Some(worker) => worker.admit(platform, instance).map(|()| ComputeResources::default()),
            None => self.admit(platform).map(|admitted| admitted.declared),
        }
    }

    /// # Errors
    /// `NoWorker` for what the node does not offer, `Invalid` for a malformed value.
    pub fn admit(&self, platform: &Platform) -> Result<Admitted, ExecError> {
        let pool = pool_of(platform);
        if !requested_secrets(platform, &self.properties)?.is_empty() && !self.has_secrets {
            let why = "no worker has secrets for actions (execution.secrets)";
            return Err(ExecError::NoWorker(why.to_owned()));
        }
        let is_declared = |name: &str| self.properties.declares(name);
        let platform = foreign_properties::translate(Some(platform), is_declared)?;
        self.properties.check(&platform)?;
        if !self.serves_pool(pool) {
            let pools = self.pools().collect::<Vec<_>>().join(", ");
            return Err(ExecError::NoWorker(format!(
                "no worker runs actions without a pool (execution.pool_only); offered: {pools}"
            )));
        }
        let native = Some(&platform);
        resource_limits::requested_limits(native, &self.limits)?;
        let reserved = resource_limits::declared_reservation(native, &self.limits)?;
        is_network_allowed(native, self.network)?;
        self.images.check(&platform)?;
        let devices = RequestedDevices::of(native, &self.devices, self.capacity.devices).owned;
        Ok(Admitted { platform, declared: ComputeResources { devices, ..reserved } })
    }
}

/// For a client whose action no node admits.
impl fmt::Display for Offer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(worker) = &self.worker {
            return worker.fmt(out);
        }
        let memory = format_bytes(self.capacity.memory_bytes >> 20 << 20);
        let cpus = self.capacity.cpu_millis as f64 / 1000.0;
        write!(out, "{}, memory<={memory}, cpus<={cpus}", self.properties.describe().join(", "))?;
        let registries = self.images.registries.iter().map(|registry| format!("{registry}/…"));
        let images = self.images.named.iter().cloned().chain(registries);
        images.take(DESCRIBED_IMAGES_MAX).try_for_each(|image| write!(out, ", image {image}"))
    }
}
