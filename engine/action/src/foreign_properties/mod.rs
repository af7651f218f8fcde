//! Translates the platform properties of other servers into native ones.
//!
//! 1. A name that the operator declared stays as it is, and is matched against the declaration.
//! 2. A known foreign name is replaced by native properties, dropped as a hint, or refused.
//! 3. A native property overrides the foreign names for the same thing. Among foreign names the
//!    largest amount counts, and other contradictions are refused.
//!
//! A native name that BuildBuddy also has counts as foreign if its letter case differs.
//! Unknown names are left for the check against the offers of the nodes.

mod names;
#[cfg(test)]
mod tests;

use crate::{
    ExecError,
    offer::DEFAULT_POOL,
    platform_properties::NETWORK_IF_ALLOWED,
    sandbox_request::{CONTAINERS_PROPERTY, GID_PROPERTY, Privilege, UID_PROPERTY, parse_boolean},
};
use base::settings::platform_names::{
    CPUS_PROPERTY, IMAGE_PROPERTY, INPUT_ROOT_PROPERTY, MEMORY_PROPERTY, NETWORK_PROPERTY,
    POOL_PROPERTY, RESERVED_CPUS_PROPERTY, RESERVED_MEMORY_PROPERTY,
};
pub(crate) use names::native_spelling;
use names::{Meaning, meaning_of, respelled_name};
use proto::reapi::{Platform, platform::Property};
use std::collections::BTreeMap;

/// Bazel and BuildBuddy put this before the name of a countable resource, such as a GPU.
const RESOURCE_PREFIX: &str = "resources:";
/// The memory of one of BuildBuddy's compute units, which has one CPU.
const COMPUTE_UNIT_BYTES: u64 = 2_500_000_000;
/// The user and group ID of `nobody`.
const NOBODY_ID: u32 = 65534;
/// Characters of a name or a value that an error message repeats.
const SHOWN_CHARS_MAX: usize = 40;

/// The platform with native properties in the place of foreign ones. `is_declared` says whether the
/// operator declared a name.
///
/// # Errors
/// `Invalid` for a malformed value or a contradiction, `NoWorker` for an unsupported property that
/// would change the result.
pub(crate) fn translate(
    platform: Option<&Platform>,
    is_declared: impl Fn(&str) -> bool,
) -> Result<Platform, ExecError> {
    let (mut properties, mut requests) = (Vec::new(), ForeignRequests::default());
    for property in platform.into_iter().flat_map(|platform| &platform.properties) {
        match (meaning_of(&property.name), is_declared(&property.name)) {
            (Some(meaning), false) => requests.add(meaning, property)?,
            (Some(meaning), true) => {
                requests.add_declared(meaning, property)?;
                properties.push(property.clone());
            }
            (None, true) => properties.push(property.clone()),
            (None, false) => {
                match (respelled_name(&property.name), with_native_spelling(property, &is_declared))
                {
                    (Some(name), Some(native)) => requests.choose(name, native.value, property)?,
                    (_, native) => properties.extend(native),
                }
            }
        }
    }
    let drops_capabilities = requests.drops_capabilities;
    for (name, value) in requests.into_native() {
        if properties.iter().all(|native| native.name != name) {
            properties.push(Property { name: name.to_owned(), value });
        }
    }
    let is_root =
        |one: &Property| Privilege::requested_by(&one.name, &one.value) == Some(Privilege::Root);
    if let Some(property) = drops_capabilities.filter(|_| properties.iter().any(is_root)) {
        return Err(unsupported(
            property,
            "the capabilities of an action that runs as root are fixed",
        ));
    }
    Ok(Platform { properties })
}

/// Whether an action of this platform may ask any server for secrets or a network.
#[must_use]
pub fn reaches_outside(platform: Option<&Platform>) -> bool {
    let is_outside = |Property { name, value }: &Property| {
        let is_off = matches!(value.trim(), "" | "false") || parse_network(value) == Some(false);
        let is_network = name.eq_ignore_ascii_case(NETWORK_PROPERTY);
        !is_off && (is_network || name.to_lowercase().contains("secret"))
    };
    // One property that no node supports must not hide the meaning of the others.
    platform.into_iter().flat_map(|platform| &platform.properties).any(|property| {
        let alone = Platform { properties: vec![property.clone()] };
        let native = translate(Some(&alone), |_| false).unwrap_or_default();
        is_outside(property) || native.properties.iter().any(is_outside)
    })
}

/// A native property whose name or value another server spells differently. `None` if the value
/// means that the property is absent.
fn with_native_spelling(
    property: &Property,
    is_declared: impl Fn(&str) -> bool,
) -> Option<Property> {
    let (name, value) = (native_spelling(&property.name), property.value.as_str());
    let resource =
        names::strip_prefix(name, RESOURCE_PREFIX).filter(|resource| is_declared(resource));
    let value = match (name, parse_network(value)) {
        (CONTAINERS_PROPERTY, _) if value.trim().is_empty() => return None,
        (IMAGE_PROPERTY, _) if matches!(value, "" | "none") => return None,
        (NETWORK_PROPERTY, Some(is_on)) => is_on.to_string(),
        _ => value.to_owned(),
    };
    Some(Property { name: resource.unwrap_or(name).to_owned(), value })
}

/// What the foreign properties of one action ask for. An amount of 0 is not asked for.
#[derive(Default)]
struct ForeignRequests<'a> {
    /// Values by native name, each with the foreign name that gave it.
    choices: BTreeMap<&'static str, (String, &'a str)>,
    reserved_cpu_millis: u64,
    reserved_bytes: u64,
    cpu_millis_max: u64,
    bytes_max: u64,
    /// In thousandths.
    compute_units: u64,
    drops_capabilities: Option<&'a Property>,
}

impl<'a> ForeignRequests<'a> {
    fn add(&mut self, meaning: Meaning, property: &'a Property) -> Result<(), ExecError> {
        let value = property.value.trim();
        // Starlark macros write an empty value for an option that is not set.
        if value.is_empty() {
            return Ok(());
        }
        let raise = |amount: &mut u64, parsed: Option<u64>, expected| {
            *amount = parsed.ok_or_else(|| malformed(property, expected))?.max(*amount);
            Ok(())
        };
        let cpus = |amount| raise(amount, parse_cpus(value), "a number of CPUs, such as 2 or 500m");
        let size = |amount| raise(amount, parse_size(value), "a size, such as 5000000 or 1.5GB");
        match meaning {
            Meaning::Pool if value == DEFAULT_POOL => Ok(()),
            Meaning::Pool => self.choose(POOL_PROPERTY, value.to_owned(), property),
            Meaning::Network | Meaning::BlockNetwork => {
                let is_on = wants_network(meaning, property)?;
                self.choose(NETWORK_PROPERTY, is_on.to_string(), property)
            }
            Meaning::InputRoot => self.choose(INPUT_ROOT_PROPERTY, value.to_owned(), property),
            Meaning::AsNobody => match parse_boolean(value) {
                Some(true) => self.add_user("nobody:nogroup", property),
                Some(false) => Ok(()),
                None => Err(malformed(property, "true or false")),
            },
            Meaning::Containers => match parse_boolean(value) {
                Some(true) => self.choose(CONTAINERS_PROPERTY, true.to_string(), property),
                Some(false) => Ok(()),
                None => Err(malformed(property, "true or false")),
            },
            Meaning::User => self.add_user(value, property),
            Meaning::ReservedCpus => cpus(&mut self.reserved_cpu_millis),
            Meaning::CpuLimit => cpus(&mut self.cpu_millis_max),
            Meaning::Cpus => {
                cpus(&mut self.reserved_cpu_millis).and(cpus(&mut self.cpu_millis_max))
            }
            Meaning::ReservedMemory => size(&mut self.reserved_bytes),
            Meaning::MemoryLimit => size(&mut self.bytes_max),
            Meaning::ReservedMebibytes => {
                raise(&mut self.reserved_bytes, scale(value, 1 << 20), "a number of megabytes")
            }
            Meaning::ComputeUnits => raise(&mut self.compute_units, scale(value, 1000), "a number"),
            Meaning::Hint | Meaning::Secrets => Ok(()),
            Meaning::DropCapabilities => {
                self.drops_capabilities = Some(property);
                Ok(())
            }
            Meaning::Unsupported { harmless, reason } => {
                let is_harmless = harmless.iter().any(|one| one.eq_ignore_ascii_case(value));
                if is_harmless { Ok(()) } else { Err(unsupported(property, reason)) }
            }
        }
    }

    /// A declaration admits the action whatever the node's network settings are. Within those
    /// settings, the action still must not get the opposite of what it asked for. It always gets
    /// the path of its input root.
    fn add_declared(&mut self, meaning: Meaning, property: &'a Property) -> Result<(), ExecError> {
        if meaning == Meaning::InputRoot {
            return self.add(meaning, property);
        }
        if !matches!(meaning, Meaning::Network | Meaning::BlockNetwork) {
            return Ok(());
        }
        match wants_network(meaning, property) {
            Ok(true) => self.choose(NETWORK_PROPERTY, NETWORK_IF_ALLOWED.to_owned(), property),
            Ok(false) => self.choose(NETWORK_PROPERTY, false.to_string(), property),
            Err(_) => Ok(()),
        }
    }

    fn add_user(&mut self, value: &str, property: &'a Property) -> Result<(), ExecError> {
        for (native, id) in [UID_PROPERTY, GID_PROPERTY].into_iter().zip(value.splitn(2, ':')) {
            let id = match id {
                "root" => 0,
                "nobody" | "nogroup" => NOBODY_ID,
                _ => id.parse().map_err(|_| {
                    unsupported(property, "users and groups must be numbers, root or nobody")
                })?,
            };
            self.choose(native, id.to_string(), property)?;
        }
        Ok(())
    }

    fn choose(
        &mut self,
        native: &'static str,
        value: String,
        property: &'a Property,
    ) -> Result<(), ExecError> {
        let (chosen, by) = self.choices.entry(native).or_insert((value.clone(), &property.name));
        if *chosen == value {
            return Ok(());
        }
        let name = &property.name;
        Err(ExecError::Invalid(format!(
            "platform properties {by:?} and {name:?} contradict each other"
        )))
    }

    fn into_native(self) -> impl Iterator<Item = (&'static str, String)> {
        let first_set = |amounts: &[u64]| amounts.iter().copied().find(|amount| *amount > 0);
        // Buildfarm claims one core for an action that only sets a maximum.
        let cpus = [self.reserved_cpu_millis, self.compute_units, self.cpu_millis_max.min(1000)];
        let memory =
            [self.reserved_bytes, self.compute_units.saturating_mul(COMPUTE_UNIT_BYTES / 1000)];
        let as_cpus = |millis: u64| format!("{}.{:03}", millis / 1000, millis % 1000);
        let amounts = [
            (CPUS_PROPERTY, first_set(&[self.cpu_millis_max]).map(as_cpus)),
            (MEMORY_PROPERTY, first_set(&[self.bytes_max]).map(|bytes| bytes.to_string())),
            (RESERVED_CPUS_PROPERTY, first_set(&cpus).map(as_cpus)),
            (RESERVED_MEMORY_PROPERTY, first_set(&memory).map(|bytes| bytes.to_string())),
        ];
        let amounts = amounts.into_iter().filter_map(|(name, value)| Some((name, value?)));
        self.choices.into_iter().map(|(name, (value, _))| (name, value)).chain(amounts)
    }
}

fn wants_network(meaning: Meaning, property: &Property) -> Result<bool, ExecError> {
    let value = property.value.trim();
    let (wanted, expected) = match meaning {
        Meaning::BlockNetwork => (parse_boolean(value).map(|blocks| !blocks), "true or false"),
        _ => (parse_network(value), "off, standard, bridge or host"),
    };
    wanted.ok_or_else(|| malformed(property, expected))
}

/// Whether a network mode has a network.
fn parse_network(mode: &str) -> Option<bool> {
    let is_among = |modes: &[&str]| modes.iter().any(|one| one.eq_ignore_ascii_case(mode));
    let is_on = is_among(&["standard", "bridge", "host", "external"]);
    (is_on || is_among(&["off", "none"])).then_some(is_on)
}

/// Thousandths of a CPU, from `2`, `0.5` or `500m`.
fn parse_cpus(value: &str) -> Option<u64> {
    value.strip_suffix('m').map_or_else(|| scale(value, 1000), |millis| scale(millis, 1))
}

/// Bytes, from a size as Docker writes it: `2GB`, `2g` and `2GiB` are all 2^31.
fn parse_size(value: &str) -> Option<u64> {
    let number = value.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = value[number.len()..].to_ascii_lowercase();
    let prefix = unit.strip_suffix('b').unwrap_or(&unit);
    let prefix = prefix.strip_suffix('i').filter(|rest| !rest.is_empty()).unwrap_or(prefix);
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == prefix)?;
    scale(number.trim_end(), 1 << (10 * power))
}

/// A non-negative decimal number times `factor`, rounded.
fn scale(number: &str, factor: u64) -> Option<u64> {
    let scaled = (number.parse::<f64>().ok()? * factor as f64).round();
    (0.0..u64::MAX as f64).contains(&scaled).then_some(scaled as u64)
}

fn malformed(Property { name, value }: &Property, expected: &str) -> ExecError {
    let value: String = value.chars().take(SHOWN_CHARS_MAX).collect();
    ExecError::Invalid(format!("platform property {name:?} = {value:?} is not {expected}"))
}

/// The message leaves out the value, which may be a secret.
fn unsupported(property: &Property, reason: &str) -> ExecError {
    let name: String = property.name.chars().take(SHOWN_CHARS_MAX).collect();
    ExecError::NoWorker(format!("platform property {name:?} is not supported: {reason}"))
}
