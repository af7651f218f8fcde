//! Which actions a remote worker can run.
//!
//! A worker gives an action nothing but its machine. So it must declare every property that the
//! action asks for, also those that a node would act on, such as limits, images and isolation.

use crate::{
    ExecError,
    foreign_properties::{self, native_spelling},
    offer::{DEFAULT_POOL, is_pool_property, pool_of},
    platform_properties::{NETWORK_IF_ALLOWED, normalize_isa},
    sandbox_request,
    secret_names::SECRETS_PROPERTY,
};
use base::settings::platform_names::{
    ISA_PROPERTIES, NETWORK_PROPERTY, OS_FAMILY_PROPERTY, PERSISTENT_WORKER_PROPERTIES,
    POOL_PROPERTY, RESERVED_CPUS_PROPERTY, RESERVED_MEMORY_PROPERTY,
};
use proto::{
    node::{ExecutorOffer, Resources, WorkerOffer},
    reapi::{Platform, platform::Property},
};
use std::{collections::BTreeSet, fmt};

/// The properties by which other servers select a kind of sandbox.
const ISOLATION_PROPERTIES: [&str; 2] = ["workload-isolation-type", "dockerRuntime"];

/// The pool of a remote worker with this platform.
///
/// # Errors
/// `Invalid` for a malformed name, for two pools, and for a worker that claims to have secrets.
pub fn worker_pool(platform: &Platform) -> Result<&str, ExecError> {
    let pool = pool_of(platform);
    let is_name_char = |one: char| one.is_alphanumeric() || "-_.:/".contains(one);
    let properties = || platform.properties.iter();
    let is_other_pool = |one: &Property| is_pool_property(&one.name) && one.value != pool;
    let why = if pool.len() > 100 || !pool.chars().all(is_name_char) {
        "the pool of a worker must have at most 100 letters, digits and -_.:/"
    } else if properties().any(is_other_pool) {
        "a worker's platform must name at most one pool; add a runner for each further pool"
    } else if properties().any(|one| one.name.eq_ignore_ascii_case(SECRETS_PROPERTY)) {
        "remote workers get no secrets; remove env-secrets from the worker's platform"
    } else {
        return Ok(pool);
    };
    Err(ExecError::Invalid(why.to_owned()))
}

/// A worker's offer, prepared for matching.
#[derive(Clone, Debug)]
pub struct RemoteOffer {
    encoded: WorkerOffer,
    /// Without the pool.
    properties: BTreeSet<(String, String)>,
    /// The same in native names.
    translated: Vec<Property>,
}

impl RemoteOffer {
    pub fn new(encoded: WorkerOffer) -> Self {
        let declared = encoded.platform.iter().flat_map(|platform| &platform.properties);
        // One by one, because a worker may offer several values for a name.
        let translated =
            declared.clone().flat_map(|one| translate(vec![one.clone()])).flatten().collect();
        Self { properties: declared.filter_map(normalize).collect(), translated, encoded }
    }

    pub fn pool(&self) -> &str {
        self.encoded.platform.as_ref().map_or(DEFAULT_POOL, pool_of)
    }

    /// The offer as the queue passes it on. A worker's slots are its only limit.
    pub fn encode(&self) -> ExecutorOffer {
        let value = |wanted: &str| {
            let found = self.properties.iter().find(|(name, _)| name == wanted);
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let unlimited =
            Resources { memory_bytes: u64::MAX, cpu_millis: u64::MAX, devices: Vec::new() };
        ExecutorOffer {
            os: value(OS_FAMILY_PROPERTY),
            isa: value(ISA_PROPERTIES[0]),
            properties: vec![format!("{POOL_PROPERTY}={}", self.pool())],
            capacity: Some(unlimited),
            pool_only: true,
            worker: Some(self.encoded.clone()),
            ..ExecutorOffer::default()
        }
    }

    /// The part of an instance after the worker's prefix; `None` if it is not below that.
    pub fn instance_suffix<'a>(&self, instance: &'a str) -> Option<&'a str> {
        let prefix = &*self.encoded.instance_prefix;
        let rest = instance.strip_prefix(prefix)?;
        if prefix.is_empty() || rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
    }

    /// # Errors
    /// `NoWorker` for what the worker does not offer, `Invalid` for a malformed value.
    pub(crate) fn admit(&self, platform: &Platform, instance: &str) -> Result<(), ExecError> {
        let pool = self.pool();
        let refusal =
            |why: &str| Err(ExecError::NoWorker(format!("the workers of pool {pool:?} {why}")));
        // No node runs an action of another operating system, so it needs no pool.
        let mut named = platform.properties.iter().filter_map(normalize);
        let takes_any_pool = pool_of(platform) == DEFAULT_POOL
            && named.any(|(name, value)| name == OS_FAMILY_PROPERTY && value != "linux");
        if pool_of(platform) != pool && (!takes_any_pool || self.encoded.is_restricted) {
            return refusal("run no actions of other pools");
        }
        let is_granted = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => instance.starts_with(prefix),
            None => instance == pattern,
        };
        if self.instance_suffix(instance).is_none()
            || !self.encoded.granted_instances.iter().any(is_granted)
        {
            return refusal("do not serve this instance (instanceNamePrefix, auth.grants)");
        }
        let is_secret = |one: &Property| one.name.eq_ignore_ascii_case(SECRETS_PROPERTY);
        if platform.properties.iter().any(|one| is_secret(one) && !is_off(&one.value)) {
            return refusal("get no secrets");
        }
        let is_declared = |one: &Property| {
            normalize(one).is_none_or(|property| self.properties.contains(&property))
        };
        let (declared, others): (Vec<_>, _) =
            platform.properties.iter().cloned().partition(is_declared);
        for property in &others {
            if !self.fulfills(property)? {
                let name: String = property.name.chars().take(40).collect();
                return refusal(&format!(
                    "do not declare that value of the property {name:?} (platform, in the \
                     configuration of bb_worker)"
                ));
            }
        }
        // Each is fulfilled, but they may contradict each other.
        translate(others.into_iter().filter(|one| !is_isolation(one)).collect())?;
        // An action without properties must not end up on another operating system.
        let named: BTreeSet<_> = declared.iter().filter_map(normalize).collect();
        if pool == DEFAULT_POOL && named != self.properties {
            return refusal("run only actions that name all their properties");
        }
        Ok(())
    }

    /// Whether the worker has a property that it does not declare in these words.
    fn fulfills(&self, property: &Property) -> Result<bool, ExecError> {
        if is_isolation(property) {
            return Ok(matches!(&*property.value, "" | "none"));
        }
        let declared = &self.translated;
        let is_fulfilled = |wanted: &Property| {
            let is_declared = declared.iter().any(|one| one.name == wanted.name);
            is_hint(&wanted.name) || declared.contains(wanted) || !is_declared && is_default(wanted)
        };
        Ok(translate(vec![property.clone()])?.iter().all(is_fulfilled))
    }
}

fn is_isolation(property: &Property) -> bool {
    ISOLATION_PROPERTIES.iter().any(|name| name.eq_ignore_ascii_case(&property.name))
}

fn translate(properties: Vec<Property>) -> Result<Vec<Property>, ExecError> {
    let platform = Platform { properties };
    Ok(foreign_properties::translate(Some(&platform), |_| false)?.properties)
}

/// Whether a bare machine has a native property: it has a network, and gives no privilege.
fn is_default(Property { name, value }: &Property) -> bool {
    match &**name {
        NETWORK_PROPERTY => matches!(&**value, "true" | NETWORK_IF_ALLOWED),
        name => sandbox_request::PROPERTIES.contains(&name) && is_off(value),
    }
}

/// For a client whose action no executor admits.
impl fmt::Display for RemoteOffer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "remote workers: pool={}", self.pool())?;
        self.properties.iter().try_for_each(|(name, value)| write!(out, ", {name}={value}"))
    }
}

fn is_off(value: &str) -> bool {
    value.is_empty() || value.eq_ignore_ascii_case("false")
}

/// Whether the result is the same if the property is ignored.
fn is_hint(name: &str) -> bool {
    matches!(name, RESERVED_CPUS_PROPERTY | RESERVED_MEMORY_PROPERTY)
        || PERSISTENT_WORKER_PROPERTIES.contains(&name)
}

/// One spelling for each machine; `None` for the pool.
fn normalize(Property { name, value }: &Property) -> Option<(String, String)> {
    let name = native_spelling(name);
    let (name, value) = match name {
        _ if is_pool_property(name) => return None,
        _ if ISA_PROPERTIES.contains(&name) => (ISA_PROPERTIES[0], normalize_isa(value)),
        OS_FAMILY_PROPERTY => (name, value.to_lowercase().replace("darwin", "macos")),
        _ => (name, value.clone()),
    };
    Some((name.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::for_tests::platform;

    fn offer(properties: &str, prefix: &str, granted: &str) -> RemoteOffer {
        RemoteOffer::new(WorkerOffer {
            platform: Some(platform(properties)),
            instance_prefix: prefix.to_owned(),
            granted_instances: vec![granted.to_owned()],
            is_restricted: properties.contains("signing"),
        })
    }

    #[test]
    fn a_worker_gets_only_actions_whose_properties_it_declares() {
        let mac = "pool=mac OSFamily=macos ISA=arm-a64 xcode=16 xcode=26";
        let unnamed = "OSFamily=windows container-image=docker://a";
        for (worker, action, is_admitted) in [
            (mac, "pool=mac", true),
            (mac, "Pool=mac OSFamily=Darwin Arch=arm64 xcode=26", true),
            (mac, "pool=mac EstimatedCPU=4 recycle-runner=true persistentWorkerKey=a", true),
            (mac, "", false),
            (mac, "OSFamily=Darwin", true),
            ("pool=signing OSFamily=macos", "OSFamily=macos", false),
            ("pool=other OSFamily=linux", "OSFamily=linux", false),
            (mac, "pool=mac dockerNetwork=standard dockerRunAsRoot=false", true),
            (mac, "pool=mac network=if-allowed workload-isolation-type=none", true),
            (mac, "pool=mac workload-isolation-type=sandbox", false),
            ("pool=mac block-network=true", "pool=mac dockerNetwork=off", true),
            ("pool=mac block-network=true", "pool=mac network=true", false),
            ("pool=a network=true network=false", "pool=a block-network=true", true),
            ("pool=a network=true network=false", "pool=a block-network=true Network=host", false),
            (mac, "pool=release", false),
            (mac, "pool=mac OSFamily=linux", false),
            (mac, "pool=mac xcode=15", false),
            (mac, "pool=mac container-image=docker://a", false),
            (mac, "pool=mac memory=1GiB", false),
            (mac, "pool=mac dockerNetwork=off", false),
            (mac, "pool=mac init-dockerd=true", false),
            (mac, "pool=mac env-secrets=KEY", false),
            (unnamed, unnamed, true),
            (unnamed, "OSFamily=windows", false),
            (unnamed, "", false),
            ("", "", true),
        ] {
            let admitted = offer(worker, "", "*").admit(&platform(action), "");
            assert_eq!(admitted.is_ok(), is_admitted, "{worker}, {action}: {admitted:?}");
        }
    }

    #[test]
    fn a_worker_gets_only_actions_of_its_prefix_and_its_grants() {
        for (prefix, granted, instance, suffix) in [
            ("", "*", "a/b", Some("a/b")),
            ("a", "*", "a/b", Some("b")),
            ("a", "a", "a", Some("")),
            ("a", "*", "ab", None),
            ("a", "a", "a/b", None),
            ("", "team/*", "team/x", Some("team/x")),
            ("", "team/*", "release", None),
        ] {
            let offer = offer("", prefix, granted);
            let admitted = offer.admit(&Platform::default(), instance).ok();
            assert_eq!(admitted.and(offer.instance_suffix(instance)), suffix, "{instance}");
        }
    }

    #[test]
    fn a_worker_has_one_well_formed_pool() {
        for (properties, pool) in [
            ("", Some("default")),
            ("Pool=mac", Some("mac")),
            ("pool=mac Pool=release", None),
            ("pool=*", None),
            ("pool=mac env-secrets=KEY", None),
        ] {
            assert_eq!(worker_pool(&platform(properties)).ok(), pool, "{properties}");
        }
    }
}
