//! What an action asks of its sandbox beyond the default: a user, root, nested namespaces,
//! containers, or its input root at another path.

use crate::{ExecError, filesystem_root::FilesystemRoot, platform_properties::property_value};
use base::settings::platform_names::NETWORK_PROPERTY;
use proto::reapi::Platform;
use sandbox::{InsideIds, InsideUser, KEPT_DIRECTORIES, SandboxMode};
use std::path::PathBuf;

/// `true` or `false`: whether the action is user and group 0.
const ROOT_PROPERTY: &str = "dockerRunAsRoot";
/// `true` or `false`: whether the action may create namespaces.
const NAMESPACES_PROPERTY: &str = "namespaces";
/// `true` or `false`: whether a container engine runs beside the action, as BuildBuddy names it.
pub(crate) const CONTAINERS_PROPERTY: &str = "init-dockerd";
/// The action's user and group ID, as BuildStream names them.
pub(crate) const UID_PROPERTY: &str = "unixUID";
pub(crate) const GID_PROPERTY: &str = "unixGID";
/// All of them. Unlike other built-in properties, `execution.platform` may declare these, as
/// configurations for earlier versions do. That admits an action, and gives it no privilege.
pub(crate) const PROPERTIES: [&str; 5] =
    [ROOT_PROPERTY, NAMESPACES_PROPERTY, CONTAINERS_PROPERTY, UID_PROPERTY, GID_PROPERTY];

/// The privileges that the operator lets actions ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AllowedPrivileges {
    /// To run as root of a user namespace.
    pub root: bool,
    /// To create namespaces.
    pub namespaces: bool,
    /// To run containers, which includes the other two.
    pub containers: bool,
}

/// A privilege that a platform property asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Privilege {
    Root,
    Namespaces,
    Containers,
}

impl Privilege {
    pub(crate) const ALL: [Self; 3] = [Self::Root, Self::Namespaces, Self::Containers];

    pub(crate) fn requested_by(name: &str, value: &str) -> Option<Self> {
        match name {
            ROOT_PROPERTY if parse_boolean(value)? => Some(Self::Root),
            UID_PROPERTY if parse_id(value)? == 0 => Some(Self::Root),
            NAMESPACES_PROPERTY if parse_boolean(value)? => Some(Self::Namespaces),
            CONTAINERS_PROPERTY if parse_boolean(value)? => Some(Self::Containers),
            _ => None,
        }
    }

    pub(crate) const fn is_in(self, allowed: AllowedPrivileges) -> bool {
        match self {
            Self::Root => allowed.root,
            Self::Namespaces => allowed.namespaces,
            Self::Containers => allowed.containers,
        }
    }

    /// The setting that allows it.
    pub(crate) const fn setting(self) -> &'static str {
        match self {
            Self::Root => "sandbox.root_on_request",
            Self::Namespaces => "sandbox.namespaces_on_request",
            Self::Containers => "sandbox.containers_on_request",
        }
    }

    /// The error of a node that does not allow it.
    pub(crate) fn refusal(self) -> ExecError {
        let what = match self {
            Self::Root => "run as root",
            Self::Namespaces => "create namespaces",
            Self::Containers => "run containers",
        };
        ExecError::NoWorker(format!("no worker allows actions to {what} ({})", self.setting()))
    }
}

/// The sandbox that an action gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxRequest {
    pub mode: SandboxMode,
    /// See [`sandbox::SandboxSpec::writable_directories`].
    pub writable_directories: Option<Vec<String>>,
    /// See [`sandbox::SandboxSpec::exec_root_path`].
    pub exec_root_path: Option<PathBuf>,
    /// Whether it has containers, and has asked for a network instead of getting one by default.
    pub needs_relay: bool,
    /// Never 0, for which `mode` stands. `None`: that of the image, or the default.
    uid: Option<u32>,
    gid: Option<u32>,
}

impl SandboxRequest {
    /// Whether it is the default one, apart from the path of the input root.
    pub(crate) fn is_ordinary(&self) -> bool {
        Self { exec_root_path: None, ..self.clone() } == Self::default()
    }

    /// Reads the platform properties of an admitted action.
    ///
    /// # Errors
    /// `Invalid` for a malformed value, and for two different users.
    pub(crate) fn new(
        platform: Option<&Platform>,
        allowed: AllowedPrivileges,
        root: Option<FilesystemRoot>,
    ) -> Result<Self, ExecError> {
        let flag = |name| parse_property(platform, name, parse_boolean, "true or false");
        let id = |name| parse_property(platform, name, parse_id, "a number below 2^31");
        let (uid, gid) = (id(UID_PROPERTY)?, id(GID_PROPERTY)?);
        let wants_root = flag(ROOT_PROPERTY)?;
        if wants_root.zip(uid).is_some_and(|(wants_root, uid)| wants_root != (uid == 0)) {
            return Err(ExecError::Invalid(format!(
                "platform properties {ROOT_PROPERTY:?} and {UID_PROPERTY:?} name different users"
            )));
        }
        let containers = flag(CONTAINERS_PROPERTY)? == Some(true) && allowed.containers;
        let names_other_user = wants_root == Some(false) || uid.or(gid).is_some_and(|id| id != 0);
        if containers && (root.is_some() || names_other_user) {
            return Err(ExecError::Invalid(format!(
                "an action with {CONTAINERS_PROPERTY:?} runs as root: it can't have another user, \
                 or its input root as /"
            )));
        }
        let mode = SandboxMode {
            exec_root_is_root: root.is_some(),
            root_user: containers || ((wants_root == Some(true) || uid == Some(0)) && allowed.root),
            namespaces: containers
                || (flag(NAMESPACES_PROPERTY)? == Some(true) && allowed.namespaces),
            containers,
            ..SandboxMode::default()
        };
        Ok(Self {
            mode,
            writable_directories: root.and_then(|root| root.writable_directories),
            exec_root_path: None,
            needs_relay: containers && property_value(platform, NETWORK_PROPERTY) == Some("true"),
            uid: uid.filter(|uid| *uid != 0),
            gid: gid.or(mode.root_user.then_some(0)),
        })
    }

    /// The action's user, given that of its image.
    pub fn user(&self, of_image: Option<&InsideUser>) -> InsideUser {
        let user = of_image.cloned().unwrap_or_default();
        let (uid, gid) = user.ids.get();
        let ids = InsideIds::new(self.uid.unwrap_or(uid), self.gid.unwrap_or(gid));
        InsideUser { ids: ids.unwrap_or(user.ids), ..user }
    }

    /// Whether the sandbox can have [`SandboxMode::keeps_scratch`].
    pub(crate) fn can_keep_scratch(&self) -> bool {
        let is_kept = |path: &PathBuf| KEPT_DIRECTORIES.iter().any(|(_, it)| path.starts_with(it));
        // In its own namespaces, an action could mount any input at any path.
        !(self.mode.namespaces
            || self.mode.exec_root_is_root
            || self.exec_root_path.as_ref().is_some_and(is_kept))
    }
}

fn parse_property<T>(
    platform: Option<&Platform>,
    name: &str,
    parse: fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Option<T>, ExecError> {
    let invalid = || ExecError::Invalid(format!("platform property {name:?} is not {expected}"));
    property_value(platform, name).map(|value| parse(value).ok_or_else(invalid)).transpose()
}

/// Ignores case, because Starlark's `str` writes `True`.
pub(crate) fn parse_boolean(value: &str) -> Option<bool> {
    value.to_ascii_lowercase().parse().ok()
}

fn parse_id(value: &str) -> Option<u32> {
    value.parse::<i32>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::for_tests::platform_of;

    #[test]
    fn an_action_gets_the_user_and_the_allowed_privileges_that_it_asks_for() {
        let all = AllowedPrivileges { root: true, namespaces: true, containers: true };
        let none = AllowedPrivileges::default();
        for (properties, allowed, expected) in [
            (&[][..], all, Some((false, false, (1000, 1000)))),
            (&[("dockerRunAsRoot", "True")], all, Some((true, false, (1000, 0)))),
            (&[("dockerRunAsRoot", "false")], all, Some((false, false, (1000, 1000)))),
            (&[("dockerRunAsRoot", "true")], none, Some((false, false, (1000, 1000)))),
            (&[("namespaces", "true")], all, Some((false, true, (1000, 1000)))),
            (&[("namespaces", "true")], none, Some((false, false, (1000, 1000)))),
            (&[("init-dockerd", "true")], all, Some((true, true, (1000, 0)))),
            (&[("init-dockerd", "true")], none, Some((false, false, (1000, 1000)))),
            (&[("init-dockerd", "true"), ("unixUID", "7")], all, None),
            (&[("init-dockerd", "true"), ("network", "true")], all, Some((true, true, (1000, 0)))),
            (&[("unixGID", "5"), ("unixUID", "0")], all, Some((true, false, (1000, 5)))),
            (&[("unixGID", "0"), ("unixUID", "7")], none, Some((false, false, (7, 0)))),
            (&[("dockerRunAsRoot", "true"), ("unixUID", "7")], all, None),
            (&[("dockerRunAsRoot", "false"), ("unixUID", "0")], all, None),
            (&[("dockerRunAsRoot", "1")], all, None),
            (&[("namespaces", "")], none, None),
            (&[("unixUID", "-1")], all, None),
            (&[("unixGID", "2147483648")], all, None),
        ] {
            let request = SandboxRequest::new(Some(&platform_of(properties)), allowed, None);
            let found = request.ok().map(|request| {
                (request.mode.root_user, request.mode.namespaces, request.user(None).ids.get())
            });
            assert_eq!(found, expected, "{properties:?} {allowed:?}");
        }
    }
}
