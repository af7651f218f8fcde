//! Platform properties: which ones this node offers, and what an action asks for with them.
//!
//! An action that requests a property which the node lacks is refused. In a different environment,
//! it could produce a plausible but wrong result.

use crate::{
    ExecError,
    devices::OfferedDevices,
    foreign_properties::native_spelling,
    sandbox_request::{self, AllowedPrivileges, Privilege},
};
use base::{
    digest::Digest,
    settings::{
        platform::{AllowedValues, DeclaredProperties},
        platform_names::{
            ISA_PROPERTIES, NETWORK_PROPERTY, OS_FAMILY_PROPERTY, REUSE_PROPERTY,
            WRITABLE_INPUTS_PROPERTY, is_built_in_property, is_machine_property,
        },
    },
};
use proto::reapi::{Platform, platform::Property};
use std::{
    collections::BTreeMap,
    env::consts::{ARCH, OS},
    sync::Arc,
};

/// A third value of `network`: the action uses it if the node allows that, and runs either way.
pub(crate) const NETWORK_IF_ALLOWED: &str = "if-allowed";

/// The properties of this machine, as names and values.
#[must_use]
pub fn machine_properties() -> [(String, String); 2] {
    [
        (OS_FAMILY_PROPERTY.to_owned(), OS.to_owned()),
        (ISA_PROPERTIES[0].to_owned(), normalize_isa(ARCH)),
    ]
}

/// REAPI's name for an instruction set, from any common name.
pub fn normalize_isa(name: &str) -> String {
    let name = name.to_lowercase().replace('_', "-");
    match &*name {
        "amd64" | "x64" => "x86-64".to_owned(),
        "aarch64" | "arm64" => "arm-a64".to_owned(),
        _ => name,
    }
}

/// Whether an action names its instruction set.
pub fn names_isa(platform: &Platform) -> bool {
    let is_isa = |name: &str| ISA_PROPERTIES.contains(&native_spelling(name));
    platform.properties.iter().any(|property| is_isa(&property.name))
}

/// The operating system and instruction set of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) os: String,
    pub(crate) isa: String,
}

impl Default for Machine {
    /// This machine.
    fn default() -> Self {
        let [(_, os), (_, isa)] = machine_properties();
        Self { os, isa }
    }
}

/// The platform properties that the settings declare (`execution.platform`) or allow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlatformProperties {
    declared: Arc<BTreeMap<String, AllowedValues>>,
    pub(crate) privileges: AllowedPrivileges,
    pub(crate) machine: Machine,
}

impl PlatformProperties {
    /// Those of this machine, without devices and privileges.
    #[must_use]
    pub fn new(declared: DeclaredProperties) -> Self {
        Self { declared: Arc::new(declared.0), ..Self::default() }
    }

    /// Adds the properties that stand for devices, whose values go up to the number of devices.
    #[must_use]
    pub fn with_devices(&self, devices: &OfferedDevices) -> Self {
        let mut properties = (*self.declared).clone();
        for (name, max) in devices.limits() {
            let values = AllowedValues { max: Some(max), ..AllowedValues::default() };
            properties.insert(name.to_owned(), values);
        }
        Self { declared: Arc::new(properties), ..self.clone() }
    }

    /// Also admits the actions that ask for these privileges.
    #[must_use]
    pub fn with_privileges(self, privileges: AllowedPrivileges) -> Self {
        Self { privileges, ..self }
    }

    /// Whether the settings declare a property of this name, or name a device for it.
    pub(crate) fn declares(&self, name: &str) -> bool {
        self.declared.contains_key(name)
    }

    /// A hash of all entries; 0 for none. Nodes with the same one accept the same actions.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let allowed = Privilege::ALL.into_iter().filter(|one| one.is_in(self.privileges));
        let settings = allowed.map(|privilege| privilege.setting().to_owned());
        fingerprint_names(&self.entries().chain(settings).collect::<Vec<_>>())
    }

    /// The exact values that the settings declare for a name.
    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let values = self.declared.get(name).into_iter();
        values.flat_map(|values| &values.exact).map(String::as_str)
    }

    /// Whether the settings declare this name and value.
    pub(crate) fn allows(&self, name: &str, value: &str) -> bool {
        self.declared.get(name).is_some_and(|values| values.allow(value))
    }

    /// Checks all properties but those whose values are checked where they are used.
    ///
    /// # Errors
    /// `NoWorker` for a property that the node does not have.
    pub(crate) fn check(&self, platform: &Platform) -> Result<(), ExecError> {
        let wants_containers = || {
            let requested = |one: &Property| Privilege::requested_by(&one.name, &one.value);
            platform.properties.iter().any(|one| requested(one) == Some(Privilege::Containers))
        };
        for property @ Property { name, value } in &platform.properties {
            let is_offered = if name == OS_FAMILY_PROPERTY {
                value.eq_ignore_ascii_case(&self.machine.os)
            } else if is_machine_property(name) {
                normalize_isa(value) == self.machine.isa
            } else if is_built_in_property(name) || self.allows(name, value) {
                true
            } else if let Some(privilege) = Privilege::requested_by(name, value) {
                let is_part = self.privileges.containers && wants_containers();
                (is_part || privilege.is_in(self.privileges))
                    .then_some(true)
                    .ok_or_else(|| privilege.refusal())?
            } else {
                sandbox_request::PROPERTIES.contains(&name.as_str())
            };
            if !is_offered {
                return Err(self.unsupported_property_error(property));
            }
        }
        Ok(())
    }

    /// The machine's properties and the declared ones, as the settings write them.
    pub(crate) fn describe(&self) -> Vec<String> {
        let Machine { os, isa } = &self.machine;
        let machine =
            [format!("{OS_FAMILY_PROPERTY}={os}"), format!("{}={isa}", ISA_PROPERTIES[0])];
        machine.into_iter().chain(self.entries()).collect()
    }

    /// Names the values that the node offers for this property, or else all its properties.
    fn unsupported_property_error(&self, Property { name, value }: &Property) -> ExecError {
        let offered: Vec<String> = match self.declared.get(name) {
            Some(values) => values.entries(name).collect(),
            None => self.describe(),
        };
        let shorten = |text: &str| text.chars().take(40).collect::<String>();
        let (name, value, offered) = (shorten(name), shorten(value), offered.join(", "));
        ExecError::NoWorker(format!(
            "no worker has the platform property {name:?} = {value:?}; offered \
             (execution.platform, sandbox.devices): {offered}"
        ))
    }

    /// The entries as the settings write them, sorted.
    pub(crate) fn entries(&self) -> impl Iterator<Item = String> {
        self.declared.iter().flat_map(|(name, values)| values.entries(name))
    }
}

/// A hash of a list of names; 0 for an empty one.
pub(crate) fn fingerprint_names(names: &[String]) -> u64 {
    match names {
        [] => 0,
        names => Digest::of(names.join("\n").as_bytes()).hash_prefix().max(1),
    }
}

/// Whether an action asks for the scratch directories of earlier ones. Elsewhere the property is a
/// hint, because an executor that can't keep them runs the action just as correctly.
///
/// Bazel can add a property for a release build, but can neither remove nor change one.
pub(crate) fn wants_warm_state(platform: &Platform) -> bool {
    let value =
        |name| property_value(Some(platform), name).and_then(sandbox_request::parse_boolean);
    value("recycle-runner") == Some(true) && value(REUSE_PROPERTY) != Some(false)
}

/// The value of the first property with this name.
pub(crate) fn property_value<'a>(platform: Option<&'a Platform>, name: &str) -> Option<&'a str> {
    let property = platform?.properties.iter().find(|property| property.name == name)?;
    Some(&property.value)
}

/// The value of a property that is `true` or `false`; `None` where the platform does not have it.
///
/// # Errors
/// `Invalid` for any other value.
fn boolean_property(platform: Option<&Platform>, name: &str) -> Result<Option<bool>, ExecError> {
    let Some(value) = property_value(platform, name) else { return Ok(None) };
    match value {
        "true" => Ok(Some(true)),
        "false" => Ok(Some(false)),
        _ => {
            let message = format!("platform property {name:?} is neither true nor false");
            Err(ExecError::Invalid(message))
        }
    }
}

/// Whether the action asks for copies of its inputs.
///
/// # Errors
/// `Invalid` for a value that is neither true nor false.
pub(crate) fn wants_writable_inputs(platform: Option<&Platform>) -> Result<bool, ExecError> {
    Ok(boolean_property(platform, WRITABLE_INPUTS_PROPERTY)?.unwrap_or(false))
}

/// Whether the action accepts a reused result.
///
/// # Errors
/// `Invalid` for a value that is neither true nor false.
pub(crate) fn allows_reuse(platform: Option<&Platform>) -> Result<bool, ExecError> {
    Ok(boolean_property(platform, REUSE_PROPERTY)?.unwrap_or(true))
}

/// Which actions use the host's network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkAccess {
    /// No action.
    #[default]
    Never,
    /// Actions that ask for it.
    OnRequest,
    /// All actions, except those that ask for `network=false`.
    Always,
}

/// Whether an action of this platform uses the host's network.
///
/// # Errors
/// `Invalid` for a value that is neither true nor false, `NoWorker` where the node allows no
/// network.
pub(crate) fn is_network_allowed(
    platform: Option<&Platform>,
    access: NetworkAccess,
) -> Result<bool, ExecError> {
    if property_value(platform, NETWORK_PROPERTY) == Some(NETWORK_IF_ALLOWED) {
        return Ok(access != NetworkAccess::Never);
    }
    match (boolean_property(platform, NETWORK_PROPERTY)?, access) {
        (None, _) => Ok(access == NetworkAccess::Always),
        (Some(false), _) => Ok(false),
        (Some(true), NetworkAccess::OnRequest | NetworkAccess::Always) => Ok(true),
        (Some(true), NetworkAccess::Never) => {
            let why = "no worker allows actions to use the network (sandbox.network_on_request)";
            Err(ExecError::NoWorker(why.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::for_tests::platform_of;
    use base::settings::platform::{ENTRIES_MAX, ENTRY_BYTES_MAX};
    use std::collections::BTreeSet;

    fn offers(entries: &[&str]) -> Result<PlatformProperties, String> {
        DeclaredProperties::new(
            &entries.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>(),
        )
        .map(PlatformProperties::new)
    }

    #[test]
    fn an_action_gets_what_is_offered_and_nothing_else() {
        let none = offers(&[]).unwrap();
        let some = ["pool=linux", "pool = small", "cores<=32", "cores=all", "user=*", "empty="];
        let some = offers(&some).unwrap();
        let own = normalize_isa(ARCH);
        for (offers, name, value, is_offered) in [
            (&none, "OSFamily", "linux", true),
            (&none, "OSFamily", "Linux", true),
            (&none, "OSFamily", "windows", false),
            (&none, "osfamily", "linux", false),
            (&none, "ISA", &*own, true),
            (&none, "ISA", ARCH, true),
            (&none, "Arch", ARCH, true),
            (&none, "ISA", "mips", false),
            (&some, "OSArch", "mips", false),
            (&none, WRITABLE_INPUTS_PROPERTY, "true", true),
            (&none, "persistentWorkerKey", "any", true),
            (&none, base::settings::platform_names::IMAGE_PROPERTY, "docker://any", true),
            (&none, "pool", "linux", false),
            (&some, "pool", "linux", true),
            (&some, "pool", "small", true),
            (&some, "pool", "Linux", false),
            (&some, "pool", "", false),
            (&some, "Pool", "linux", false),
            (&some, "cores", "32", true),
            (&some, "cores", "0", true),
            (&some, "cores", "33", false),
            (&some, "cores", "-1", false),
            (&some, "cores", "1.5", false),
            (&some, "cores", "99999999999999999999", false),
            (&some, "cores", "all", true),
            (&some, "cores<", "32", false),
            (&some, "user", "", true),
            (&some, "user", "root", true),
            (&some, "empty", "", true),
            (&some, "", "", false),
        ] {
            let found = offers.check(&platform_of(&[(name, value)])).is_ok();
            assert_eq!(found, is_offered, "{name}={value} of {offers:?}");
        }
        assert!(some.check(&Platform::default()).is_ok());
        let both = platform_of(&[("cores", "8"), ("pool", "linux"), ("pool", "small")]);
        assert!(some.check(&both).is_ok(), "each of them holds");
        let one = platform_of(&[("pool", "linux"), ("pool", "gpu")]);
        assert!(some.check(&one).is_err(), "each of them has to hold");
    }

    #[test]
    fn a_privilege_needs_its_setting_and_a_node_with_the_same_settings() {
        let with = |root, namespaces| {
            offers(&[]).unwrap().with_privileges(AllowedPrivileges {
                root,
                namespaces,
                containers: false,
            })
        };
        let (none, root, namespaces) = (with(false, false), with(true, false), with(false, true));
        let declared = offers(&["dockerRunAsRoot=*"]).unwrap();
        for (offers, property, expected) in [
            (&none, ("dockerRunAsRoot", "false"), Ok(())),
            (&none, ("unixUID", "7"), Ok(())),
            (&none, ("unixGID", "0"), Ok(())),
            (&none, ("unixUID", "0"), Err("sandbox.root_on_request")),
            (&namespaces, ("dockerRunAsRoot", "True"), Err("sandbox.root_on_request")),
            (&root, ("namespaces", "true"), Err("sandbox.namespaces_on_request")),
            (&root, ("dockerRunAsRoot", "true"), Ok(())),
            (&root, ("unixUID", "0"), Ok(())),
            (&namespaces, ("namespaces", "true"), Ok(())),
            (&declared, ("dockerRunAsRoot", "true"), Ok(())),
        ] {
            match (offers.check(&platform_of(&[property])), expected) {
                (Ok(()), Ok(())) => {}
                (Err(error), Err(named)) => assert!(error.to_string().contains(named), "{error}"),
                (found, _) => panic!("{property:?} of {offers:?}: {found:?}"),
            }
        }
        let all = [none, root, namespaces, declared, with(true, true)];
        assert_eq!(BTreeSet::from(all.map(|offers| offers.fingerprint())).len(), 5);
    }

    #[test]
    fn an_isa_has_one_name() {
        for (name, known) in [
            ("x86_64", "x86-64"),
            ("X86-64", "x86-64"),
            ("amd64", "x86-64"),
            ("aarch64", "arm-a64"),
            ("arm64", "arm-a64"),
            ("riscv64", "riscv64"),
        ] {
            assert_eq!(normalize_isa(name), known);
        }
    }

    #[test]
    fn what_can_not_be_declared_is_said() {
        let many = vec!["a=b"; ENTRIES_MAX + 1];
        let long = format!("a={}", "b".repeat(ENTRY_BYTES_MAX));
        for (entries, expected) in [
            (&["pool"][..], "entries, not `pool`"),
            (&["=linux"], "entries, not `=linux`"),
            (&["cores<=many"], "entries, not `cores<=many`"),
            (&["cores<="], "entries, not `cores<=`"),
            (&["cores>=1"], "entries, not `cores>=1`"),
            (&["a=b\nc"], "entries, not"),
            (&[&long], "entries, not"),
            (&many, "at most 100 entries"),
            (&["pool=linux", "memory<=64"], "are not reserved, not `memory`"),
            (&["OSFamily=windows"], "not `OSFamily`"),
            (&["Arch=*"], "not `Arch`"),
            (&["container-image=*"], "not `container-image` (sandbox.images takes"),
            (&["persistentWorkerKey=*"], "not `persistentWorkerKey`"),
        ] {
            let said = offers(entries).unwrap_err();
            assert!(said.contains(expected), "{entries:?}: {said}");
        }
    }

    #[test]
    fn who_asks_for_something_else_is_told_what_there_is() {
        let [(_, system), (_, isa)] = machine_properties();
        let machine = format!(": OSFamily={system}, ISA={isa}");
        let some = ["pool=b", "pool=a", "cores<=8", "cores<=4"];
        for (entries, name, said) in [
            (&[][..], "pool", machine.clone()),
            (&some, "pool", ": pool=a, pool=b".to_owned()),
            (&some, "cores", ": cores<=8".to_owned()),
            (&some, "other", format!("{machine}, cores<=8, pool=a, pool=b")),
        ] {
            let refused = offers(entries).unwrap().check(&platform_of(&[(name, "gpu")]));
            let refused = refused.unwrap_err().to_string();
            assert!(refused.ends_with(&said), "{refused}");
        }
    }

    #[test]
    fn nodes_that_offer_the_same_have_the_same_mark() {
        let mark = |entries: &[&str]| offers(entries).unwrap().fingerprint();
        assert_eq!(mark(&[]), 0);
        assert_eq!(mark(&["a=1", "b<=2"]), mark(&["b <= 2", "a=1", "a = 1"]));
        let marks = [&["a=1"][..], &["a<=1"], &["a=*"], &["a=1", "a=2"]].map(mark);
        assert_eq!(BTreeSet::from(marks).len(), 4, "{marks:?}");
    }

    #[test]
    fn an_action_has_the_network_where_the_node_gives_it_and_it_may_do_without() {
        use NetworkAccess::{Always, Never, OnRequest};
        for (value, reach, given) in [
            (None, Never, Some(false)),
            (None, OnRequest, Some(false)),
            (None, Always, Some(true)),
            (Some("true"), Never, None),
            (Some("true"), OnRequest, Some(true)),
            (Some("true"), Always, Some(true)),
            (Some("false"), Never, Some(false)),
            (Some("false"), Always, Some(false)),
            (Some(NETWORK_IF_ALLOWED), Never, Some(false)),
            (Some(NETWORK_IF_ALLOWED), OnRequest, Some(true)),
            (Some("yes"), Always, None),
            (Some(""), Never, None),
        ] {
            let (name, value) = (NETWORK_PROPERTY.to_owned(), value.map(str::to_owned));
            let properties = value.into_iter().map(|value| Property { name: name.clone(), value });
            let platform = Platform { properties: properties.collect() };
            assert_eq!(
                is_network_allowed(Some(&platform), reach).ok(),
                given,
                "{platform:?} {reach:?}"
            );
        }
    }

    #[test]
    fn an_action_may_ask_for_inputs_that_it_can_write_in() {
        for (value, expected) in
            [("true", Some(true)), ("false", Some(false)), ("", None), ("1", None), ("True", None)]
        {
            let (name, value) = (WRITABLE_INPUTS_PROPERTY.to_owned(), value.to_owned());
            let platform = Platform { properties: vec![Property { name, value }] };
            assert_eq!(wants_writable_inputs(Some(&platform)).ok(), expected, "{platform:?}");
        }
        assert!(!wants_writable_inputs(None).unwrap());
    }
}
