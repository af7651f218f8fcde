//! Devices of the machine that actions may ask for, such as GPUs.
//!
//! Each entry of `sandbox.devices` gives a device to a platform property, whose value is the number
//! of devices that an action wants. Devices are exclusive unless they are marked as shared.

use base::settings::devices::{DeviceEntry, DeviceSettings, PROPERTIES_MAX};
use proto::reapi::{Platform, platform::Property};
use rustix::fs::{Access, access};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

/// The devices that a node offers.
#[derive(Clone, Debug, Default)]
pub struct OfferedDevices(pub Arc<[PropertyDevices]>);

/// The devices of one platform property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyDevices {
    pub name: String,
    /// Those with one owner at a time.
    pub owned: Vec<PathBuf>,
    /// What every action with this property gets besides.
    pub shared: Vec<PathBuf>,
}

/// Numbers of devices, by the place of their property in [`OfferedDevices`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceCounts([u8; PROPERTIES_MAX]);

/// What an action asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestedDevices {
    /// Whether it has each property.
    pub properties: [bool; PROPERTIES_MAX],
    /// The devices that it owns while it runs.
    pub owned: DeviceCounts,
}

impl OfferedDevices {
    /// Looks for the devices. Those that appear later are not offered.
    ///
    /// # Errors
    /// A line for each entry without a device that actions can use.
    pub fn find(settings: &DeviceSettings) -> Result<Self, String> {
        let found: Vec<_> = settings.0.iter().map(|entry| (entry, find_devices(entry))).collect();
        group_by_property(found)
    }
}

/// Joins the devices that the entries have found.
fn group_by_property(
    found: Vec<(&DeviceEntry, Result<Vec<PathBuf>, String>)>,
) -> Result<OfferedDevices, String> {
    let (mut offered, mut errors) = (Vec::<PropertyDevices>::new(), Vec::new());
    let mut is_shared_by_path = BTreeMap::new();
    for (entry, found) in found {
        let paths = found.unwrap_or_else(|error| {
            errors.push(error);
            Vec::new()
        });
        for path in &paths {
            let before = is_shared_by_path.insert(path.clone(), entry.is_shared);
            if before.is_some_and(|was_shared| !(was_shared && entry.is_shared)) {
                errors
                    .push(format!("{} is an exclusive device: list it only once", path.display()));
            }
        }
        let at = offered.iter().position(|devices| devices.name == entry.property);
        let at = at.unwrap_or_else(|| {
            let name = entry.property.clone();
            offered.push(PropertyDevices { name, owned: Vec::new(), shared: Vec::new() });
            offered.len() - 1
        });
        match entry.is_shared {
            true => offered[at].shared.extend(paths),
            false => offered[at].owned.extend(paths),
        }
    }
    if errors.is_empty() {
        return Ok(OfferedDevices(offered.into()));
    }
    let lines: Vec<_> = errors.iter().map(|error| format!("sandbox.devices: {error}")).collect();
    Err(lines.join("\n"))
}

/// The devices that the entry stands for.
///
/// # Errors
/// Why there is none, or why actions can't use one of them.
fn find_devices(entry: &DeviceEntry) -> Result<Vec<PathBuf>, String> {
    let name = entry.path.file_name().unwrap_or_default().as_bytes();
    let mut paths = vec![entry.path.clone()];
    if name.iter().any(|byte| b"*?[".contains(byte)) {
        let directory = entry.path.parent().map(fs::read_dir);
        let entries = directory.into_iter().flatten().flatten().flatten();
        let is_meant = |entry: &fs::DirEntry| {
            matches_pattern(name, entry.file_name().as_bytes())
                && entry.file_type().is_ok_and(|kind| is_device(&kind))
        };
        paths = entries.filter(is_meant).map(|entry| entry.path()).collect();
        // With nvidia2 before nvidia10.
        paths.sort_by_cached_key(|path| (path.as_os_str().len(), path.clone()));
    }
    if paths.is_empty() {
        return Err(format!("device {} does not exist", entry.path.display()));
    }
    match paths.iter().find_map(|path| find_problem(path)) {
        Some(problem) => Err(problem),
        None => Ok(paths),
    }
}

fn is_device(kind: &fs::FileType) -> bool {
    kind.is_char_device() || kind.is_block_device()
}

/// Why actions can't use a device; `None` if they can.
fn find_problem(path: &Path) -> Option<String> {
    let shown = path.display();
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return Some(format!("can't access device {shown}: {error}")),
    };
    if metadata.is_symlink() {
        let target = fs::canonicalize(path).unwrap_or_default();
        return Some(format!("{shown} is a symlink: use {} instead", target.display()));
    }
    if !is_device(&metadata.file_type()) {
        return Some(format!("{shown} is not a device"));
    }
    if !sandbox::is_grantable_device(path) {
        return Some(format!("{shown} is already available to every action"));
    }
    let is_usable = match rustix::process::geteuid().is_root() {
        // Actions run as other users.
        true => metadata.mode() & 0o006 != 0,
        false => [Access::READ_OK, Access::WRITE_OK].iter().any(|way| access(path, *way).is_ok()),
    };
    (!is_usable).then(|| {
        let mode = metadata.mode() & 0o777;
        format!(
            "actions can't open {shown}, which has mode {mode:04o}: let all users read and write \
             it, for example by a udev rule with MODE=\"0666\""
        )
    })
}

/// Whether a name matches a pattern with `*`, `?` and sets such as `[0-9]`.
fn matches_pattern(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern, name) {
        ([], _) => name.is_empty(),
        ([b'*', rest @ ..], _) => {
            (0..=name.len()).any(|start| matches_pattern(rest, &name[start..]))
        }
        (_, []) => false,
        ([b'[', rest @ ..], [byte, name @ ..]) => {
            let Some(end) = rest.iter().position(|byte| *byte == b']') else { return false };
            is_in_set(&rest[..end], *byte) && matches_pattern(&rest[end + 1..], name)
        }
        ([expected, rest @ ..], [byte, name @ ..]) => {
            (*expected == b'?' || expected == byte) && matches_pattern(rest, name)
        }
    }
}

/// Whether a set of bytes and ranges, such as `a0-9`, has this byte.
fn is_in_set(set: &[u8], byte: u8) -> bool {
    match set {
        [] => false,
        [first, b'-', last, rest @ ..] => (*first..=*last).contains(&byte) || is_in_set(rest, byte),
        [one, rest @ ..] => *one == byte || is_in_set(rest, byte),
    }
}

impl OfferedDevices {
    /// The properties, and the highest number that an action may ask for.
    pub(crate) fn limits(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|devices| (&*devices.name, devices.owned.len().clamp(1, 255) as u64))
    }

    /// All devices that have one owner at a time.
    #[must_use]
    pub fn counts(&self) -> DeviceCounts {
        let count = |at: usize| self.0.get(at).map_or(0, |devices| devices.owned.len());
        DeviceCounts(std::array::from_fn(|at| u8::try_from(count(at)).unwrap_or(u8::MAX)))
    }

    /// What an action of this platform asks for. Numbers were checked before, with all properties
    /// that a node offers.
    pub fn requested(&self, platform: Option<&Platform>) -> RequestedDevices {
        let names: Vec<&str> = self.0.iter().map(|devices| &*devices.name).collect();
        RequestedDevices::of(platform, &names, self.counts())
    }

    /// For people: `gpu (2), kvm`.
    #[must_use]
    pub fn summary(&self) -> String {
        let describe = |devices: &PropertyDevices| match devices.owned.len() {
            0 => devices.name.clone(),
            count => format!("{} ({count})", devices.name),
        };
        self.0.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

impl RequestedDevices {
    /// What an action asks of a node with these device properties and exclusive devices.
    pub(crate) fn of(
        platform: Option<&Platform>,
        names: &[impl AsRef<str>],
        exclusive: DeviceCounts,
    ) -> Self {
        let mut requested = Self::default();
        for Property { name, value } in platform.into_iter().flat_map(|all| &all.properties) {
            let mut names = names.iter().take(PROPERTIES_MAX);
            let Some(at) = names.position(|known| known.as_ref() == name) else { continue };
            let count = value.parse::<u8>().unwrap_or(0);
            requested.properties[at] |= count > 0;
            if exclusive.0[at] > 0 {
                requested.owned.0[at] = requested.owned.0[at].max(count);
            }
        }
        requested
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl DeviceCounts {
    /// No devices.
    pub const NONE: Self = Self([0; PROPERTIES_MAX]);

    /// The number of devices of one property.
    pub fn of_property(self, at: usize) -> usize {
        self.0.get(at).copied().unwrap_or_default().into()
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at].saturating_add(other.0[at])))
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at].saturating_sub(other.0[at])))
    }

    /// Whether these fit into `total` beside `taken`. Properties that it has none of do not count.
    pub(crate) fn fit_beside(self, taken: Self, total: Self) -> bool {
        let sum = self.plus(taken);
        (0..PROPERTIES_MAX).all(|at| self.0[at] == 0 || sum.0[at] <= total.0[at])
    }

    /// One byte for each property; none if there are no devices.
    pub(crate) fn encode(self) -> Vec<u8> {
        if self == Self::NONE { Vec::new() } else { self.0.to_vec() }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        Self(std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(entries: &[&str]) -> Result<DeviceSettings, String> {
        DeviceSettings::new(&entries.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    /// Devices that each entry has found, as if they existed.
    fn offered(entries: &[(&str, &[&str])]) -> Result<OfferedDevices, String> {
        let names: Vec<&str> = entries.iter().map(|(entry, _)| *entry).collect();
        let settings = settings(&names)?;
        let found = entries.iter().map(|(_, paths)| Ok(paths.iter().map(PathBuf::from).collect()));
        group_by_property(settings.0.iter().zip(found).collect())
    }

    #[test]
    fn entries_name_a_property_and_a_device() {
        let entry = |property: &str, is_shared, path: &str| DeviceEntry {
            property: property.to_owned(),
            is_shared,
            path: path.into(),
        };
        let parsed =
            settings(&["gpu=/dev/nvidia[0-9]", "gpu += /dev/nvidiactl", "tap=/dev/net/tun"]);
        let expected = vec![
            entry("gpu", false, "/dev/nvidia[0-9]"),
            entry("gpu", true, "/dev/nvidiactl"),
            entry("tap", false, "/dev/net/tun"),
        ];
        assert_eq!(parsed.unwrap().0, expected);
        for wrong in
            ["gpu", "=/dev/kvm", "+=/dev/kvm", "a<=/dev/kvm", "a=kvm", "a=/dev", "a=/dev/../etc/x"]
        {
            let error = settings(&[wrong]).unwrap_err();
            assert!(error.ends_with(&format!("entries, not `{wrong}`")), "{error}");
        }
        let error = settings(&["memory=/dev/kvm"]).unwrap_err();
        assert!(error.contains("not `memory`"), "{error}");
        let many: Vec<String> = (0..=PROPERTIES_MAX).map(|n| format!("p{n}=/dev/kvm")).collect();
        assert_eq!(DeviceSettings::new(&many).unwrap_err(), "at most 8 names");
    }

    #[test]
    fn a_pattern_matches_as_in_a_shell() {
        for (pattern, name, expected) in [
            ("nvidia*", "nvidia-uvm", true),
            ("nvidia[0-9]", "nvidia3", true),
            ("nvidia[0-9]", "nvidiactl", false),
            ("nvidia[0-9]", "nvidia12", false),
            ("nvidia[0-9]*", "nvidia12", true),
            ("tty[A-CU]?", "ttyU1", true),
            ("tty[A-CU]?", "ttyD1", false),
            ("*D*", "renderD128", true),
            ("*", "", true),
            ("?", "", false),
            ("a[", "a[", false),
        ] {
            let found = matches_pattern(pattern.as_bytes(), name.as_bytes());
            assert_eq!(found, expected, "{pattern} {name}");
        }
    }

    #[test]
    fn an_entry_without_a_usable_device_is_an_error_that_says_why() {
        for (entry, said) in [
            ("a=/dev/no-such-device", "can't access device /dev/no-such-device: "),
            ("a=/dev/no-such-[0-9]", "device /dev/no-such-[0-9] does not exist"),
            ("a=/dev/null", "/dev/null is already available to every action"),
            ("a=/dev/shm", "/dev/shm is not a device"),
            ("a=/dev/fd", "/dev/fd is a symlink: use /"),
        ] {
            let error = OfferedDevices::find(&settings(&[entry]).unwrap()).unwrap_err();
            assert!(error.starts_with(&format!("sandbox.devices: {said}")), "{error}");
        }
        let both =
            OfferedDevices::find(&settings(&["a=/dev/no-such-device", "b=/dev/null"]).unwrap());
        assert_eq!(both.unwrap_err().lines().count(), 2);
    }

    #[test]
    fn a_device_with_an_owner_is_named_once() {
        let twice =
            offered(&[("a=/dev/x*", &["/dev/x0", "/dev/xctl"]), ("a+=/dev/xctl", &["/dev/xctl"])]);
        let expected = "sandbox.devices: /dev/xctl is an exclusive device: list it only once";
        assert_eq!(twice.unwrap_err(), expected);
        let shared = [("a+=/dev/x", &["/dev/x"][..]), ("b+=/dev/x", &["/dev/x"])];
        assert!(offered(&shared).is_ok());
    }

    #[test]
    fn an_action_asks_for_a_number_of_devices() {
        let offered = offered(&[
            ("gpu=/dev/x*", &["/dev/x0", "/dev/x1"]),
            ("kvm+=/dev/kvm", &["/dev/kvm"]),
            ("gpu+=/dev/ctl", &["/dev/ctl"]),
        ]);
        let offered = offered.unwrap();
        assert_eq!(offered.summary(), "gpu (2), kvm");
        assert_eq!(offered.limits().collect::<Vec<_>>(), [("gpu", 2), ("kvm", 1)]);
        for (properties, has, owned) in [
            (&[("gpu", "2")][..], [true, false], 2),
            (&[("gpu", "0")], [false, false], 0),
            (&[("kvm", "1"), ("other", "3")], [false, true], 0),
            (&[("gpu", "1"), ("gpu", "2"), ("kvm", "1")], [true, true], 2),
            (&[], [false, false], 0),
        ] {
            let property = |(name, value): &(&str, &str)| Property {
                name: (*name).to_owned(),
                value: (*value).to_owned(),
            };
            let platform = Platform { properties: properties.iter().map(property).collect() };
            let requested = offered.requested(Some(&platform));
            assert_eq!(requested.properties[..2], has, "{properties:?}");
            assert_eq!(requested.owned.of_property(0), owned, "{properties:?}");
            assert_eq!(requested.is_empty(), has == [false, false], "{properties:?}");
            assert!(requested.owned.fit_beside(DeviceCounts::NONE, offered.counts()));
        }
    }
}
