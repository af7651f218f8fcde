//! Hands the node's devices to actions, each to one at a time.

use action::{
    ExecError,
    devices::{OfferedDevices, RequestedDevices},
};
use parking_lot::Mutex;
use std::path::PathBuf;

/// The devices that actions may own.
pub(crate) struct DevicePool {
    offered: OfferedDevices,
    /// Those without an owner, by the place of their property.
    free: Mutex<Vec<Vec<PathBuf>>>,
}

/// The devices of one action. When this is dropped, others get them: none of the action's processes
/// may be alive then.
pub(crate) struct ActionDevices<'a> {
    pool: &'a DevicePool,
    owned: Vec<(usize, PathBuf)>,
    /// All that the action sees, shared ones included.
    pub(crate) paths: Vec<PathBuf>,
}

impl DevicePool {
    pub(crate) fn new(offered: OfferedDevices) -> Self {
        // The last one is handed out first.
        let free = offered.0.iter().map(|devices| devices.owned.iter().rev().cloned().collect());
        Self { free: Mutex::new(free.collect()), offered }
    }

    /// Takes the devices that an action asks for.
    ///
    /// # Errors
    /// `WorkerFailed` if others have them. The scheduler starts no such action.
    pub(crate) fn take(&self, requested: RequestedDevices) -> Result<ActionDevices<'_>, ExecError> {
        if requested.is_empty() {
            return Ok(ActionDevices { pool: self, owned: Vec::new(), paths: Vec::new() });
        }
        let mut free = self.free.lock();
        if free.iter().enumerate().any(|(at, free)| free.len() < requested.owned.of_property(at)) {
            return Err(ExecError::WorkerFailed("a device is in use by another action".to_owned()));
        }
        let mut owned = Vec::new();
        for (at, free) in free.iter_mut().enumerate() {
            let left = free.len() - requested.owned.of_property(at);
            owned.extend(free.drain(left..).map(|path| (at, path)));
        }
        drop(free);
        let properties = self.offered.0.iter().zip(requested.properties);
        let shared = properties.filter(|(_, has)| *has).flat_map(|(devices, _)| &devices.shared);
        let mut paths: Vec<_> = owned.iter().map(|(_, path)| path).chain(shared).cloned().collect();
        // In one order, so that actions with the same devices can use the same sandbox.
        paths.sort_unstable();
        paths.dedup();
        Ok(ActionDevices { pool: self, owned, paths })
    }
}

impl Drop for ActionDevices<'_> {
    fn drop(&mut self) {
        if self.owned.is_empty() {
            return;
        }
        let mut free = self.pool.free.lock();
        self.owned.drain(..).for_each(|(at, path)| free[at].push(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use action::devices::PropertyDevices;
    use proto::reapi::{Platform, platform::Property};

    #[test]
    fn a_device_has_one_owner_at_a_time() {
        let devices = |name: &str, owned: &[&str], shared: &[&str]| PropertyDevices {
            name: name.to_owned(),
            owned: owned.iter().map(PathBuf::from).collect(),
            shared: shared.iter().map(PathBuf::from).collect(),
        };
        let gpus = devices("gpu", &["/dev/x0", "/dev/x1"], &["/dev/ctl"]);
        let offered = OfferedDevices([gpus, devices("kvm", &[], &["/dev/kvm"])].into());
        let pool = DevicePool::new(offered.clone());
        let take = |properties: &[(&str, &str)]| {
            let property = |(name, value): &(&str, &str)| Property {
                name: (*name).to_owned(),
                value: (*value).to_owned(),
            };
            let platform = Platform { properties: properties.iter().map(property).collect() };
            pool.take(offered.requested(Some(&platform)))
        };
        let paths = |devices: &ActionDevices<'_>| {
            let names = devices.paths.iter().map(|path| path.display().to_string());
            names.collect::<Vec<_>>().join(" ")
        };
        let first = take(&[("gpu", "1")]).unwrap();
        let second = take(&[("gpu", "1"), ("kvm", "1")]).unwrap();
        assert_eq!(paths(&first), "/dev/ctl /dev/x0");
        assert_eq!(paths(&second), "/dev/ctl /dev/kvm /dev/x1");
        assert!(take(&[("gpu", "1")]).is_err());
        assert_eq!(paths(&take(&[("kvm", "1")]).unwrap()), "/dev/kvm");
        assert_eq!(paths(&take(&[]).unwrap()), "");
        drop(first);
        assert!(take(&[("gpu", "2")]).is_err());
        assert_eq!(paths(&take(&[("gpu", "1")]).unwrap()), "/dev/ctl /dev/x0");
        drop(second);
        assert_eq!(paths(&take(&[("gpu", "2")]).unwrap()), "/dev/ctl /dev/x0 /dev/x1");
    }
}
