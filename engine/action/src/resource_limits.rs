//! An action's memory, CPU and process limits and reservations: the requested values, or the
//! defaults.

use crate::{ExecError, devices::DeviceCounts, size::ActionSize};
use base::settings::platform_names::{
    CPUS_PROPERTY, MEMORY_PROPERTY, PROCESSES_PROPERTY, RESERVED_CPUS_PROPERTY,
    RESERVED_MEMORY_PROPERTY,
};
use proto::{
    node::Resources,
    reapi::{Platform, platform::Property},
};
use sandbox::{CgroupLimits, EnforcedLimits};
use std::ops::RangeInclusive;

/// With less, a shell does not start in its sandbox.
const MEMORY_BYTES_MIN: u64 = 4 << 20;
const PROCESSES_MIN: u64 = 8;
/// The smallest quota that the kernel accepts.
const CPU_MILLIS_MIN: u64 = 10;

const BYTE_UNITS: [(&str, u64); 9] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("", 1),
];

/// What actions may ask for.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceLimitSettings {
    /// The limits of an action that asks for none; 0 = unlimited.
    pub default: CgroupLimits,
    /// The most that an action may ask for. Of memory and CPUs: what all actions share.
    pub max: CgroupLimits,
}

/// What an action reserves, or what a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComputeResources {
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Devices with one owner at a time.
    pub devices: DeviceCounts,
}

/// A resource that platform properties limit or reserve.
#[derive(Clone, Copy)]
enum Resource {
    Memory,
    Cpus,
    Processes,
}

/// The limit and the reservation of one resource; 0 = none.
struct Amounts {
    limit: u64,
    reserved: u64,
}

/// The limits of an action of this platform.
///
/// # Errors
/// `Invalid` for a malformed value, `NoWorker` for more than this node has.
pub(crate) fn requested_limits(
    platform: Option<&Platform>,
    settings: &ResourceLimitSettings,
) -> Result<CgroupLimits, ExecError> {
    Ok(CgroupLimits {
        memory_bytes: Resource::Memory.amounts(platform, settings)?.limit,
        cpu_millis: Resource::Cpus.amounts(platform, settings)?.limit,
        processes: Resource::Processes.amounts(platform, settings)?.limit,
    })
}

/// The memory and CPUs that an action of this platform reserves: its reservation, or else its
/// limit, which may be the node's default. With 0 nothing is declared, and the learned size
/// applies.
///
/// # Errors
/// As [`requested_limits`].
pub(crate) fn declared_reservation(
    platform: Option<&Platform>,
    settings: &ResourceLimitSettings,
) -> Result<ComputeResources, ExecError> {
    Ok(ComputeResources {
        memory_bytes: Resource::Memory.amounts(platform, settings)?.reserved,
        cpu_millis: Resource::Cpus.amounts(platform, settings)?.reserved,
        devices: DeviceCounts::NONE,
    })
}

impl ComputeResources {
    pub fn plus(self, other: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            devices: self.devices.plus(other.devices),
        }
    }

    pub fn minus(self, other: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            cpu_millis: self.cpu_millis.saturating_sub(other.cpu_millis),
            devices: self.devices.minus(other.devices),
        }
    }

    /// With no more memory and CPUs than a node has.
    pub fn at_most(self, capacity: Self) -> Self {
        let memory_bytes = self.memory_bytes.min(capacity.memory_bytes);
        Self { memory_bytes, cpu_millis: self.cpu_millis.min(capacity.cpu_millis), ..self }
    }

    /// With the learned size in the place of what is not declared. The learned CPUs come on top of
    /// those that the action's slot stands for.
    pub const fn or_learned(mut self, learned: ActionSize, slot_cpu_millis: u64) -> Self {
        if self.memory_bytes == 0 {
            self.memory_bytes = learned.memory_bytes;
        }
        if self.cpu_millis == 0 {
            self.cpu_millis = slot_cpu_millis + learned.cpu_millis;
        }
        self
    }

    /// Whether these fit into `capacity` beside `taken`. What they need none of does not count.
    pub fn fits(self, taken: Self, capacity: Self) -> bool {
        let sum = self.plus(taken);
        (self.memory_bytes == 0 || sum.memory_bytes <= capacity.memory_bytes)
            && (self.cpu_millis == 0 || sum.cpu_millis <= capacity.cpu_millis)
            && self.devices.fit_beside(taken.devices, capacity.devices)
    }
}

impl From<ComputeResources> for Resources {
    fn from(ComputeResources { memory_bytes, cpu_millis, devices }: ComputeResources) -> Self {
        Self { memory_bytes, cpu_millis, devices: devices.encode() }
    }
}

impl From<&Resources> for ComputeResources {
    fn from(&Resources { memory_bytes, cpu_millis, ref devices }: &Resources) -> Self {
        Self { memory_bytes, cpu_millis, devices: DeviceCounts::decode(devices) }
    }
}

impl Resource {
    fn amounts(
        self,
        platform: Option<&Platform>,
        settings: &ResourceLimitSettings,
    ) -> Result<Amounts, ExecError> {
        let (limit_name, reservation_name, limit_min) = match self {
            Self::Memory => (MEMORY_PROPERTY, Some(RESERVED_MEMORY_PROPERTY), MEMORY_BYTES_MIN),
            Self::Cpus => (CPUS_PROPERTY, Some(RESERVED_CPUS_PROPERTY), CPU_MILLIS_MIN),
            Self::Processes => (PROCESSES_PROPERTY, None, PROCESSES_MIN),
        };
        let (default, max) = (self.of(&settings.default), self.of(&settings.max));
        let reserved = reservation_name.map(|name| self.requested(platform, name, 1..=max));
        let Some(reserved) = reserved.transpose()?.flatten() else {
            let limit = self.requested(platform, limit_name, limit_min..=max)?.unwrap_or(default);
            return Ok(Amounts { limit, reserved: limit });
        };
        // The reservation decides whether the node is large enough, so the limit may exceed it.
        Ok(match self.requested(platform, limit_name, limit_min..=u64::MAX)? {
            Some(limit) => Amounts { limit: limit.min(max), reserved: reserved.min(limit) },
            None if default == 0 => Amounts { limit: 0, reserved },
            None => Amounts { limit: default.max(reserved), reserved },
        })
    }

    /// The value of the last property with this name.
    fn requested(
        self,
        platform: Option<&Platform>,
        name: &str,
        allowed: RangeInclusive<u64>,
    ) -> Result<Option<u64>, ExecError> {
        let properties = platform.into_iter().flat_map(|platform| &platform.properties);
        let mut named = properties.filter(|property| property.name == name);
        named.try_fold(None, |_, property| self.parse(property, &allowed).map(Some))
    }

    fn parse(self, property: &Property, allowed: &RangeInclusive<u64>) -> Result<u64, ExecError> {
        let Property { name, value } = property;
        let (parsed, expected, setting) = match self {
            Self::Memory => (
                parse_bytes(value),
                "a size, such as 512MiB, 4GiB or 5000000",
                "execution.memory_bytes_max",
            ),
            Self::Cpus => {
                (parse_thousandths(value), "a number, such as 2 or 0.5", "execution.cpus_max")
            }
            Self::Processes => (value.parse().ok(), "a whole number", "sandbox.processes_max"),
        };
        let shown: String = value.chars().take(40).collect();
        let invalid =
            |why| ExecError::Invalid(format!("platform property {name:?} = {shown:?} is {why}"));
        match parsed {
            None => Err(invalid(format!("not {expected}"))),
            Some(amount) if amount < *allowed.start() => {
                Err(invalid(format!("below the minimum of {}", self.format(*allowed.start()))))
            }
            Some(amount) if amount > *allowed.end() => Err(ExecError::NoWorker(format!(
                "no worker has the platform property {name:?} = {shown:?}; the limit is {} \
                 ({setting})",
                self.format(*allowed.end())
            ))),
            Some(amount) => Ok(amount),
        }
    }

    const fn of(self, limits: &CgroupLimits) -> u64 {
        match self {
            Self::Memory => limits.memory_bytes,
            Self::Cpus => limits.cpu_millis,
            Self::Processes => limits.processes,
        }
    }

    /// An amount as its platform property writes it.
    fn format(self, amount: u64) -> String {
        match self {
            Self::Memory => format_bytes(amount),
            Self::Cpus => format!("{}", amount as f64 / 1000.0),
            Self::Processes => amount.to_string(),
        }
    }
}

/// The limits without those that this node can't enforce.
pub const fn enforceable_limits(limits: CgroupLimits, enforced: EnforcedLimits) -> CgroupLimits {
    CgroupLimits {
        memory_bytes: if enforced.memory { limits.memory_bytes } else { 0 },
        processes: if enforced.processes { limits.processes } else { 0 },
        cpu_millis: if enforced.cpu { limits.cpu_millis } else { 0 },
    }
}

fn parse_bytes(value: &str) -> Option<u64> {
    let number = value.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let letters = &value[number.len()..];
    // Settings take `4Gi` and `4G` too, as Kubernetes writes sizes.
    let is_unit = |unit: &str| unit == letters || unit.strip_suffix('B') == Some(letters);
    let (_, factor) = BYTE_UNITS.into_iter().find(|(unit, _)| is_unit(unit))?;
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// Parses `2`, `0.5` and `1.25` as 2000, 500 and 1250.
fn parse_thousandths(value: &str) -> Option<u64> {
    let (whole, decimals) = value.split_once('.').unwrap_or((value, ""));
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if decimals.len() > 3 || !is_digits(whole) || !is_digits(decimals) {
        return None;
    }
    let decimals = format!("{decimals:0<3}").parse::<u64>().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(1000)?.checked_add(decimals)
}

/// `64MiB` for 67108864.
pub fn format_bytes(bytes: u64) -> String {
    let units = BYTE_UNITS[..4].iter().rev();
    match units.into_iter().find(|(_, factor)| bytes >= *factor && bytes.is_multiple_of(*factor)) {
        Some((unit, factor)) => format!("{}{unit}", bytes / factor),
        None => format!("{bytes} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::for_tests::platform_of;

    fn limits() -> ResourceLimitSettings {
        ResourceLimitSettings {
            default: CgroupLimits { memory_bytes: 1 << 30, processes: 0, cpu_millis: 500 },
            max: CgroupLimits { memory_bytes: 8 << 30, processes: 4096, cpu_millis: 4000 },
        }
    }

    fn request(name: &str, value: &str) -> Result<CgroupLimits, ExecError> {
        let property = Property { name: name.to_owned(), value: value.to_owned() };
        requested_limits(Some(&Platform { properties: vec![property] }), &limits())
    }

    #[test]
    fn a_requested_limit_replaces_the_default() {
        let default = limits().default;
        assert_eq!(requested_limits(None, &limits()).unwrap(), default);
        assert_eq!(request("OSFamily", "linux").unwrap(), default);
        for (value, memory_bytes) in [
            ("4GiB", 4 << 30),
            ("512MiB", 512 << 20),
            ("5000000", 5_000_000),
            ("1GB", 1_000_000_000),
            ("1G", 1_000_000_000),
            ("2Gi", 2 << 30),
        ] {
            assert_eq!(request("memory", value).unwrap(), CgroupLimits { memory_bytes, ..default });
        }
        for (value, cpu_millis) in [("2", 2000), ("0.5", 500), ("1.25", 1250), ("4", 4000)] {
            assert_eq!(request("cpus", value).unwrap(), CgroupLimits { cpu_millis, ..default });
        }
        assert_eq!(request("processes", "64").unwrap(), CgroupLimits { processes: 64, ..default });
    }

    #[test]
    fn a_reservation_is_no_limit_and_a_limit_without_one_is_reserved() {
        let no_default = ResourceLimitSettings { default: CgroupLimits::default(), ..limits() };
        for (settings, properties, limit, reserved) in [
            (no_default, &[][..], 0, 0),
            (limits(), &[], 1, 1),
            (no_default, &[("memory", "2GiB")], 2, 2),
            (no_default, &[("reserved-memory", "2GiB")], 0, 2),
            (limits(), &[("reserved-memory", "2GiB")], 2, 2),
            (no_default, &[("memory", "4GiB"), ("reserved-memory", "2GiB")], 4, 2),
            (no_default, &[("memory", "2GiB"), ("reserved-memory", "4GiB")], 2, 2),
            (no_default, &[("memory", "64GiB"), ("reserved-memory", "2GiB")], 8, 2),
        ] {
            let platform = platform_of(properties);
            let found = (
                requested_limits(Some(&platform), &settings).unwrap().memory_bytes,
                declared_reservation(Some(&platform), &settings).unwrap().memory_bytes,
            );
            assert_eq!(found, (limit << 30, reserved << 30), "{properties:?}");
        }
        let reserve = |cpus| {
            declared_reservation(Some(&platform_of(&[("reserved-cpus", cpus)])), &no_default)
        };
        assert_eq!(reserve("1.5").unwrap().cpu_millis, 1500);
        assert!(matches!(reserve("5"), Err(ExecError::NoWorker(_))));
        assert!(matches!(reserve("0"), Err(ExecError::Invalid(_))));
    }

    #[test]
    fn a_request_above_the_maximum_finds_no_worker() {
        for (name, value, most) in
            [("memory", "9GiB", "8GiB"), ("cpus", "4.001", "4"), ("processes", "4097", "4096")]
        {
            let Err(ExecError::NoWorker(why)) = request(name, value) else {
                panic!("{name} {value}")
            };
            assert!(why.contains(most) && why.contains(value), "{why}");
        }
    }

    #[test]
    fn malformed_and_too_small_requests_are_refused() {
        for (name, values) in [
            (
                "memory",
                &["", "GiB", "-1", "1.5GiB", "1 GiB", "1gib", "99999999999TiB", "0", "1MiB"][..],
            ),
            ("cpus", &["", ".", "-1", "0", "0.0001", "1e3", "x", "0.001"]),
            ("processes", &["", "0", "-1", "1.5", "x"]),
        ] {
            for value in values {
                let refused = request(name, value);
                assert!(
                    matches!(refused, Err(ExecError::Invalid(_))),
                    "{name} {value}: {refused:?}"
                );
            }
        }
        for (value, why) in [("lots", "is not a size"), ("1MiB", "is below the minimum of 4MiB")] {
            let Err(ExecError::Invalid(said)) = request("memory", value) else { panic!("{value}") };
            assert!(said.contains(why), "{said}");
        }
    }
}
