//! Derives the environment, the user and the home directory of actions from an image's
//! configuration and its `/etc/passwd`, as containerd and runc do. One thing differs: no action is
//! root. An image that runs as root gets the sandbox's default user, with root's home directory.

use action::container_images::ImageProcess;
use sandbox::{DEFAULT_HOME, InsideIds, InsideUser, can_be_home, read_account_file};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::Path};

/// containerd's `PATH` for an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The name and the home directory are part of a sandbox's template, whose size is limited.
const NAME_BYTES_MAX: usize = 256;
const HOME_BYTES_MAX: usize = 1024;

/// The part of an image's configuration that applies to actions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProcessConfig {
    /// `NAME=VALUE` entries.
    pub env: Option<Vec<String>>,
    /// `USER` or `USER:GROUP`, each a name or a number. Empty means root.
    pub user: Option<String>,
}

impl ProcessConfig {
    /// Resolves the configuration against the root file system at `root`. `prepare_home` returns
    /// whether the home directory exists there, and may create it.
    pub fn resolve(&self, root: &Path, prepare_home: impl Fn(&Path) -> bool) -> ImageProcess {
        let [passwd, group] = ["passwd", "group"].map(|name| read_account_file(root, name));
        self.resolve_accounts(&passwd, &group, prepare_home)
    }

    fn resolve_accounts(
        &self,
        passwd: &str,
        group: &str,
        prepare_home: impl Fn(&Path) -> bool,
    ) -> ImageProcess {
        let variables = self.env.iter().flatten().filter(|entry| !entry.contains('\0'));
        let variables = variables.filter_map(|entry| entry.split_once('='));
        let mut variables: BTreeMap<_, _> =
            variables.filter(|(name, _)| !name.is_empty()).collect();
        let requested = self.user.as_deref().unwrap_or_default();
        let (mut user, passwd_home) = find_user(requested, passwd, group);
        let own_home = variables.get("HOME").copied().filter(|home| !home.is_empty());
        let is_usable = |home: &&str| {
            let is_plain = home.len() <= HOME_BYTES_MAX && !home.contains([':', '\n']);
            is_plain && can_be_home(home.as_ref()) && prepare_home(home.as_ref())
        };
        let home = own_home.or(passwd_home).filter(is_usable);
        user.home = home.map(Into::into);
        variables.insert("HOME", own_home.or(home).unwrap_or(DEFAULT_HOME));
        variables.entry("PATH").or_insert(DEFAULT_PATH);
        let environment = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
        ImageProcess { environment: environment.collect(), user }
    }
}

/// Resolves `USER[:GROUP]`. Also returns the home directory that `passwd` names.
fn find_user<'a>(requested: &str, passwd: &'a str, group: &str) -> (InsideUser, Option<&'a str>) {
    let (user, user_group) = requested.split_once(':').unwrap_or((requested, ""));
    let user = if user.is_empty() { "0" } else { user };
    let account = find_entry(passwd, user);
    let number = |entry: &[&str], field: usize| entry.get(field)?.parse::<u32>().ok();
    let uid = user.parse().ok().or_else(|| number(&account, 2));
    let gid = user_group.parse().ok().or_else(|| number(&find_entry(group, user_group), 2));
    let gid = gid.or_else(|| number(&account, 3)).unwrap_or_default();
    let mut found = InsideUser::default();
    if let Some(ids) = uid.and_then(|uid| InsideIds::new(uid, gid)) {
        found.ids = ids;
        if let Some(name) = account.first().filter(|name| name.len() <= NAME_BYTES_MAX) {
            (*name).clone_into(&mut found.name);
        }
    }
    (found, account.get(5).copied())
}

/// The fields of the first entry of passwd or group with this ID or name; empty if there is none.
fn find_entry<'a>(file: &'a str, wanted: &str) -> Vec<&'a str> {
    let field = if wanted.parse::<u32>().is_ok() { 2 } else { 0 };
    let mut entries = file.lines().map(|line| line.split(':').collect::<Vec<_>>());
    entries.find(|entry| entry.len() > 2 && entry[field] == wanted).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0::/root:/bin/sh\r\n\nci:x:1234:50::/home/ci:/bin/sh\n\
        daemon:x:1:1::/:/bin/false\nbroken:x:2:2::/unusable:\n";

    fn resolve(user: &str, env: &[&str]) -> ImageProcess {
        let env = Some(env.iter().map(ToString::to_string).collect());
        let config = ProcessConfig { env, user: Some(user.to_owned()) };
        config.resolve_accounts(PASSWD, "staff:x:60:\n", |home| home != Path::new("/unusable"))
    }

    #[test]
    fn users_and_groups_are_names_or_numbers() {
        for (requested, name, (uid, gid), home) in [
            ("", "rf-user-7q2k", (1000, 1000), Some("/root")),
            ("root", "rf-user-7q2k", (1000, 1000), Some("/root")),
            ("0:0", "rf-user-7q2k", (1000, 1000), Some("/root")),
            ("ci", "ci", (1234, 50), Some("/home/ci")),
            ("1234", "ci", (1234, 50), Some("/home/ci")),
            ("ci:staff", "ci", (1234, 60), Some("/home/ci")),
            ("1234:7", "ci", (1234, 7), Some("/home/ci")),
            ("4321", "rf-user-7q2k", (4321, 0), None),
            ("daemon", "daemon", (1, 1), None),
            ("broken", "broken", (2, 2), None),
            ("unknown", "rf-user-7q2k", (1000, 1000), None),
            ("4294967295", "rf-user-7q2k", (1000, 1000), None),
        ] {
            let ImageProcess { environment, user } = resolve(requested, &[]);
            let ids = InsideIds::new(uid, gid).unwrap();
            let expected = InsideUser { name: name.to_owned(), ids, home: home.map(Into::into) };
            assert_eq!(user, expected, "{requested}");
            assert_eq!(
                environment[0],
                ("HOME".to_owned(), home.unwrap_or("/rf-home-7q2k").to_owned())
            );
        }
    }

    #[test]
    fn the_last_value_of_a_variable_counts_and_malformed_ones_are_dropped() {
        let process = resolve("ci", &["A=1", "A=2=3", "B", "=4", "C=\0", "D=", "HOME=/work"]);
        let text = process.environment.iter().map(|(name, value)| format!("{name}={value}"));
        let expected = format!("A=2=3 D= HOME=/work PATH={DEFAULT_PATH}");
        assert_eq!(text.collect::<Vec<_>>().join(" "), expected);
        assert_eq!(process.user.home, Some("/work".into()));
    }
}
