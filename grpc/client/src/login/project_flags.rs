//! [`ProjectFlags`]: compares a login with the connection flags in a workspace's other rc files.

use crate::{
    login::{
        connection_flags::{
            HELPER_FLAG, Kind, PLAIN_LINES, POLICY_FLAG, PROPERTIES_FLAG, command_line,
            header_flags, kind_of, policy_line, split_helper, usual_name,
        },
        rc_files::{RcFiles, RcOption},
        scope::is_general,
    },
    node_client::{
        bazel_command::BazelCommand,
        saved_login::{BAZELRC_FILE, SavedLogin, login_directory},
    },
};
use base::text::printable;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Beyond these, a project's configurations are not checked and its lines are not listed.
const CONFIGS_MAX: usize = 1000;
const LISTED_MAX: usize = 20;
const REMEDY: &str = "remove those lines; if they are newer than the login, log in again here";

pub(super) struct ProjectFlags<'a> {
    login: &'a SavedLogin,
    root: &'a Path,
    files: RcFiles,
    login_directory: PathBuf,
    /// The settings for every project, if they are another login's.
    other_login: Option<PathBuf>,
}

impl<'a> ProjectFlags<'a> {
    pub(super) fn read(login: &'a SavedLogin, root: &'a Path) -> anyhow::Result<Self> {
        let login_directory = login_directory()?;
        let other_login = (!is_general(login)).then(|| login_directory.join(BAZELRC_FILE));
        let mut files = RcFiles::of_workspace(root, usual_name);
        // Bazel uses the helper with the most specific host, so no other competes with the login's.
        let host = login.helper_host();
        files.options.retain(|it| it.name != HELPER_FLAG || split_helper(&it.value).0 == host);
        Ok(Self { login, root, files, login_directory, other_login })
    }

    fn is_own(&self, option: &RcOption) -> bool {
        option.file.starts_with(&self.login_directory)
            && Some(&option.file) != self.other_login.as_ref()
    }

    /// The connection flags that the login has not written, except those that turn something off.
    fn foreign(&self) -> impl Iterator<Item = (&RcOption, Kind)> {
        let options = self.files.options.iter().filter(|it| !self.is_own(it) && !it.is_off());
        options.filter_map(|option| Some((option, kind_of(option.name)?)))
    }

    fn names_node(&self, option: &RcOption) -> bool {
        let address = option.value.trim_end_matches('/');
        let full =
            if address.contains("://") { address.into() } else { format!("grpcs://{address}") };
        full.eq_ignore_ascii_case(&self.login.node)
    }

    fn is_set_by_login(&self, name: &str) -> bool {
        match name {
            "tls_certificate" => self.login.ca.is_some(),
            "tls_client_certificate" | "tls_client_key" => self.login.cert.is_some(),
            "remote_instance_name" => !self.login.instance.is_empty(),
            _ => name == HELPER_FLAG,
        }
    }

    /// The properties with which Bazel sends actions to the node, unless a platform has any.
    pub(super) fn default_properties(&self) -> Vec<&RcOption> {
        let all = self.files.in_effect("build", "");
        let executor = all.iter().rfind(|it| it.name == "remote_executor");
        let executes = executor.is_some_and(|it| self.names_node(it));
        all.into_iter().filter(|it| executes && it.name == PROPERTIES_FLAG).collect()
    }

    /// Whether a foreign line names this node, or else whether one names another service.
    fn has_endpoint(&self, is_node: bool) -> bool {
        self.foreign().any(|(it, kind)| kind == Kind::Endpoint && self.names_node(it) == is_node)
    }

    /// The headers and credentials that are meant for another service, and that no flag overrides.
    /// Those of a project that names only this node may be for a proxy in front of it.
    fn leftovers(&self) -> impl Iterator<Item = &RcOption> {
        let [names_node, names_other] = [true, false].map(|is_node| self.has_endpoint(is_node));
        let is_left = move |(option, kind): &(&RcOption, Kind)| match kind {
            Kind::Header => {
                let is_token = option.value.to_lowercase().starts_with("authorization=");
                names_other || !names_node || is_token
            }
            Kind::Literal => names_other && !self.is_set_by_login(option.name),
            Kind::Endpoint | Kind::Off(_) | Kind::Instance => false,
        };
        self.foreign().filter(is_left).map(|(option, _)| option)
    }

    fn policy(&self) -> Option<&RcOption> {
        self.files.options.iter().find(|it| it.name == POLICY_FLAG && it.command == "startup")
    }

    /// With one, the login can remove no flag.
    fn foreign_policy(&self) -> Option<&RcOption> {
        let mut all = self.files.options.iter().filter(|it| it.command == "startup");
        all.find(|it| it.name == POLICY_FLAG && !self.is_own(it))
    }

    /// The lines that these projects need before the login's settings: for each command whose own
    /// lines would win, to clear another service's instance, and to remove the leftovers.
    pub(super) fn overrides(projects: &[Self]) -> String {
        let (mut lines, mut names) = (BTreeSet::new(), BTreeSet::new());
        for project in projects {
            project.compare("", |command, option, is_used| {
                // That service's headers may also come from the command line or a `--bazelrc`.
                if kind_of(option.name) == Some(Kind::Endpoint) {
                    names.extend(header_flags());
                }
                if kind_of(option.name) == Some(Kind::Instance) {
                    lines.extend(PLAIN_LINES.map(|start| format!("{start} --{}=\n", option.name)));
                } else if is_used {
                    lines.extend(command_line(command));
                }
            });
            names.extend(project.leftovers().map(|option| option.name));
        }
        if !names.is_empty() && projects.iter().all(|project| project.policy().is_none()) {
            lines.insert(policy_line(names.into_iter()));
        }
        lines.into_iter().collect()
    }

    fn is_removed(&self, option: &RcOption) -> bool {
        let name = format!("{:?}", option.name);
        self.policy().is_some_and(|policy| self.is_own(policy) && policy.value.contains(&name))
    }

    /// Calls `visit` with each command, each of its foreign options whose value is not the login's,
    /// and whether Bazel uses that option.
    fn compare<'s>(&'s self, config: &str, mut visit: impl FnMut(&'s str, &'s RcOption, bool)) {
        let options = self.files.options.iter().filter(|it| it.command != "startup");
        let names_other = self.has_endpoint(false);
        for command in BTreeSet::from_iter(options.map(|option| &*option.command)) {
            let all = self.files.in_effect(command, config);
            let last = BTreeMap::from_iter(all.iter().map(|it| (it.name, *it)));
            let own = all.iter().filter(|it| self.is_own(it));
            let own = BTreeMap::from_iter(own.map(|it| (it.name, &it.value)));
            for option in all.iter().filter(|it| !self.is_own(it) && !it.is_off()) {
                let can_override = match kind_of(option.name) {
                    Some(Kind::Endpoint | Kind::Off(_)) => true,
                    Some(Kind::Instance) if names_other => true,
                    _ => self.is_set_by_login(option.name),
                };
                let is_used = std::ptr::eq(last[option.name], *option);
                let is_equal = own.get(option.name) == Some(&&option.value);
                if can_override && !is_equal && !self.names_node(option) {
                    visit(command, option, is_used);
                }
            }
        }
    }

    /// Tells the user which of their lines no longer count.
    pub(super) fn overridden_text(&self) -> String {
        let mut overridden = Vec::new();
        self.compare("", |_, option, is_used| overridden.extend((!is_used).then_some(option)));
        let removed = self.leftovers().filter(|option| self.is_removed(option)).collect();
        let ignores = "Bazel ignores these flags here, also on the command line";
        let sentence = |(start, mut options): (&str, Vec<&RcOption>)| {
            options.retain(|option| !option.file.starts_with(&self.login_directory));
            (!options.is_empty()).then(|| format!("{start}: {}.\n", self.list(&options)))
        };
        let sentences = [("It overrides", overridden), (ignores, removed)].into_iter();
        let mut text: String = sentences.filter_map(sentence).collect();
        let policy = self.policy().filter(|policy| self.is_own(policy));
        if policy.is_some_and(|policy| header_flags().all(|name| policy.value.contains(name))) {
            text += "Until you log out, Bazel ignores --remote_header and its like here, and \
                accepts no --invocation_policy.\n";
        }
        text
    }

    /// The lines with which Bazel does not use the login, or gives the node what is not meant for
    /// it. Each text has its remedy.
    pub(super) fn conflicts(&self) -> Vec<(String, String)> {
        let is_in_effect =
            self.files.options.iter().any(|it| self.is_own(it) && self.names_node(it));
        if !is_in_effect {
            return Vec::new();
        }
        let configs = self.files.options.iter().map(|option| &*option.config).chain([""]);
        let configs = configs.filter(|config| !self.files.is_automatic(config));
        let mut by_config: BTreeMap<&str, Vec<&RcOption>> = BTreeMap::new();
        for config in BTreeSet::from_iter(configs).into_iter().take(CONFIGS_MAX) {
            self.compare(config, |_, option, is_used| {
                // Each line is reported once: as a conflict of every build, or of its own config.
                let is_new = config.is_empty()
                    || option.config == config
                        && !by_config
                            .get("")
                            .is_some_and(|all| all.iter().any(|it| std::ptr::eq(*it, option)));
                // The link may lead to a proxy of the pages.
                if is_used && is_new && option.name != "bes_results_url" {
                    by_config.entry(config).or_default().push(option);
                }
            });
        }
        let describe = |(config, options): (&str, Vec<&RcOption>)| match config {
            "" => (
                format!("Bazel uses {} instead of the login", self.list(&options)),
                REMEDY.to_owned(),
            ),
            _ => (
                format!(
                    "--config={} overrides the login with {}",
                    printable(config),
                    self.list(&options)
                ),
                "remove those lines, or do without that configuration".to_owned(),
            ),
        };
        let mut conflicts: Vec<_> = by_config.into_iter().map(describe).collect();
        let has_policy = |it: &RcOption| it.name == POLICY_FLAG && self.is_own(it);
        if let Some(policy) = self.foreign_policy()
            && self.files.options.iter().any(has_policy)
        {
            let text = format!("Bazel refuses {} beside that of the login", self.list(&[policy]));
            conflicts.push((text, "log in again here".to_owned()));
        }
        let left: Vec<_> = self.leftovers().filter(|option| !self.is_removed(option)).collect();
        if !left.is_empty() {
            let text = format!("{} would also apply to this node", self.list(&left));
            conflicts.push((text, self.leftover_remedy()));
        }
        conflicts
    }

    /// The leftover headers that Bazel may send. Those of any `--config` count, because a
    /// credential helper does not learn a command's flags. A login of 1.1.0 has none, because it
    /// leaves the project's other services in use.
    fn sent_headers(&self) -> Vec<&RcOption> {
        let is_current = |it: &RcOption| self.is_own(it) && !it.config.is_empty();
        if !self.files.options.iter().any(|it| is_current(it) && self.names_node(it)) {
            return Vec::new();
        }
        let headers = self.leftovers().filter(|it| kind_of(it.name) == Some(Kind::Header));
        headers.filter(|it| !self.is_removed(it)).collect()
    }

    /// The foreign headers that Bazel may send in a call to the event service or to another one,
    /// and what to do about them.
    pub(super) fn header_problem(
        &mut self,
        commands: &[BazelCommand],
        is_for_events: bool,
    ) -> Option<(String, String)> {
        let in_files = self.sent_headers();
        if !in_files.is_empty() {
            return Some((self.list(&in_files), self.leftover_remedy()));
        }
        commands.iter().for_each(|command| self.files.add_command(command));
        let mut passed = self.sent_headers();
        passed.retain(|it| (it.name == "bes_header") == is_for_events);
        // Without another service, they are meant for the node or a proxy in front of it.
        let remedy = "remove those flags, which may be meant for another service".to_owned();
        (!passed.is_empty() && self.has_endpoint(false)).then(|| (self.list(&passed), remedy))
    }

    /// What to do about leftovers that the login has not removed.
    fn leftover_remedy(&self) -> String {
        match self.foreign_policy() {
            Some(policy) => {
                format!("remove those lines; no login can, beside {}", self.list(&[policy]))
            }
            None => format!(
                "run `ringforge login {}` in this workspace, or remove those lines",
                self.login.authority()
            ),
        }
    }

    /// Without the values, which may be secrets.
    pub(super) fn list(&self, options: &[&RcOption]) -> String {
        let places = BTreeSet::from_iter(options.iter().map(|it| (&it.file, it.line, it.name)));
        let describe = |(file, line, name): &(&PathBuf, usize, &str)| {
            let file = file.strip_prefix(self.root).unwrap_or(file);
            match line {
                0 => format!("--{name} (the command line)"),
                _ => format!("--{name} ({}:{line})", printable(&file.to_string_lossy())),
            }
        };
        let more =
            (places.len() > LISTED_MAX).then(|| format!("{} more", places.len() - LISTED_MAX));
        Vec::from_iter(places.iter().take(LISTED_MAX).map(describe).chain(more)).join(", ")
    }
}
