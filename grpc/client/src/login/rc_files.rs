//! Reads the rc files that Bazel reads in a workspace, and orders their options as Bazel does.

use crate::{
    node_client::{bazel_command::BazelCommand, credentials::variable},
    system::System,
};
use std::{
    env,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

const FILES_MAX: usize = 256;
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Configurations that are expanded for one command. They may refer to each other in a cycle.
const EXPANSIONS_MAX: usize = 512;
const PLATFORM_FLAG: &str = "enable_platform_specific_config";

/// One option of a line.
#[derive(Debug)]
pub(super) struct RcOption {
    pub(super) file: PathBuf,
    /// Where its line begins, from 1; 0 on the command line.
    pub(super) line: usize,
    pub(super) command: String,
    /// Empty outside a configuration.
    pub(super) config: String,
    pub(super) name: &'static str,
    pub(super) value: String,
}

/// Some options of all files, in the order in which Bazel reads them.
pub(super) struct RcFiles {
    pub(super) options: Vec<RcOption>,
    root: PathBuf,
    /// The current name of a flag that is to be kept.
    select: fn(&str) -> Option<&'static str>,
    files_left: usize,
}

impl RcFiles {
    pub(super) fn of_workspace(root: &Path, select: fn(&str) -> Option<&'static str>) -> Self {
        let system = match System::CURRENT {
            System::Windows => variable("ProgramData").map(PathBuf::from),
            System::Linux | System::Macos => Some("/etc".into()),
        };
        let home = env::home_dir().filter(|home| home != root).map(|home| home.join(".bazelrc"));
        let files = [system.map(|it| it.join("bazel.bazelrc")), Some(root.join(".bazelrc")), home];
        let named = variable("BAZELRC").unwrap_or_default();
        let named = named.split(',').filter(|name| !name.is_empty()).map(PathBuf::from);
        Self::read(root, files.into_iter().flatten().chain(named), select)
    }

    fn read(
        root: &Path,
        files: impl Iterator<Item = PathBuf>,
        select: fn(&str) -> Option<&'static str>,
    ) -> Self {
        let mut all =
            Self { options: Vec::new(), root: root.to_owned(), select, files_left: FILES_MAX };
        files.for_each(|file| all.add_file(&file));
        all
    }

    fn add_file(&mut self, file: &Path) {
        let mut bytes = Vec::new();
        let mut read = || File::open(file)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes);
        // Bazel itself reports a file that it needs and can't read.
        if self.files_left == 0 || !file.is_file() || read().is_err() {
            return;
        }
        self.files_left -= 1;
        let (mut joined, mut start) = (String::new(), 1);
        for (line, number) in String::from_utf8_lossy(&bytes).lines().chain([""]).zip(1..) {
            joined += line.strip_suffix('\\').unwrap_or(line);
            if !line.ends_with('\\') {
                self.add_line(file, start, &std::mem::take(&mut joined));
                start = number + 1;
            }
        }
    }

    fn add_line(&mut self, file: &Path, line: usize, text: &str) {
        // Bazel accepts a quote that does not end.
        let plain = || text.split_whitespace().map(str::to_owned).collect();
        let words: Vec<String> = shlex::split(text).unwrap_or_else(plain);
        let Some((first, words)) = words.split_first() else { return };
        if let Some(path) =
            words.last().filter(|_| first.trim_start_matches("try-").starts_with("import"))
        {
            return self
                .add_file(&self.root.join(path.strip_prefix("%workspace%/").unwrap_or(path)));
        }
        self.add_options(file, line, first, words);
    }

    /// Adds the flags of a running command, and its `--bazelrc` files.
    pub(super) fn add_command(&mut self, command: &BazelCommand) {
        let words = &command.arguments;
        for (at, word) in words.iter().enumerate() {
            let separate = || words.get(at + 1).filter(|_| word == "--bazelrc").map(String::as_str);
            if let Some(file) = word.strip_prefix("--bazelrc=").or_else(separate) {
                self.add_file(&command.resolve(file));
            }
        }
        self.add_options(Path::new(""), 0, "common", words);
    }

    /// `first` is the first word of their line.
    fn add_options(&mut self, file: &Path, line: usize, first: &str, words: &[String]) {
        let (command, config) = first.split_once(':').unwrap_or((first, ""));
        let command = if command == "always" { "common" } else { command };
        for (at, word) in words.iter().enumerate() {
            let Some(word) = word.strip_prefix("--") else { continue };
            let next = words.get(at + 1).filter(|next| !next.starts_with('-'));
            let (name, value) = match (word.split_once('='), word.strip_prefix("no")) {
                (Some(both), _) => both,
                (None, Some(name)) => (name, "false"),
                (None, None) => (word, next.map_or("true", String::as_str)),
            };
            let own = ["config", PLATFORM_FLAG].into_iter().find(|own| *own == name);
            if let Some(name) = own.or_else(|| (self.select)(name)) {
                let [command, config, value] = [command, config, value].map(str::to_owned);
                self.options.push(RcOption {
                    file: file.into(),
                    line,
                    command,
                    config,
                    name,
                    value,
                });
            }
        }
    }

    /// Whether Bazel adds this configuration by itself.
    pub(super) fn is_automatic(&self, config: &str) -> bool {
        config == env::consts::OS && self.options.iter().any(|it| it.name == PLATFORM_FLAG)
    }

    /// The options of `bazel COMMAND --config=CONFIG`. A later one overrides an earlier one.
    pub(super) fn in_effect(&self, command: &str, config: &str) -> Vec<&RcOption> {
        let inherited: &[&str] = match command {
            "coverage" | "cquery" | "fetch" | "vendor" => &["common", "build", "test"],
            "test" | "run" | "aquery" | "info" | "clean" | "mobile-install" => &["common", "build"],
            "common" => &[],
            _ => &["common"],
        };
        let commands = [inherited, &[command]].concat();
        let (mut found, mut expansions_left) = (Vec::new(), EXPANSIONS_MAX);
        self.expand(&commands, "", &mut found, &mut expansions_left);
        if !config.is_empty() {
            self.expand(&commands, config, &mut found, &mut expansions_left);
        }
        found
    }

    fn expand<'a>(
        &'a self,
        commands: &[&str],
        config: &str,
        found: &mut Vec<&'a RcOption>,
        expansions_left: &mut usize,
    ) {
        let Some(left) = expansions_left.checked_sub(1) else { return };
        *expansions_left = left;
        for command in commands {
            for option in
                self.options.iter().filter(|it| it.command == *command && it.config == config)
            {
                match option.name {
                    "config" => self.expand(commands, &option.value, found, expansions_left),
                    PLATFORM_FLAG if option.is_off() => {}
                    PLATFORM_FLAG => self.expand(commands, env::consts::OS, found, expansions_left),
                    _ => found.push(option),
                }
            }
        }
    }
}

impl RcOption {
    pub(super) fn is_off(&self) -> bool {
        matches!(&*self.value, "" | "false" | "no" | "0")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_last_option_is_the_one_that_bazel_uses() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a b"), "\nbuild --flag=imported").unwrap();
        let platform = format!("build --{PLATFORM_FLAG}\nbuild:{} --flag=a", env::consts::OS);
        for (text, command, config, expected) in [
            ("build --flag=a\ncommon --flag=b", "build", "", Some(("a", 1))),
            ("build --flag=a\nalways --flag=b", "query", "", Some(("b", 2))),
            ("test --flag=a\nbuild --flag=b", "cquery", "", Some(("a", 1))),
            ("build:x --flag=a\nbuild --flag=b", "test", "x", Some(("a", 1))),
            ("build --config x\nbuild --flag b\ncommon:x --flag=a", "run", "", Some(("b", 2))),
            ("build --flag=b --config=x\ncommon:x --noflag", "run", "", Some(("false", 2))),
            ("# a\r\nbuild --a \\\r\n --flag='a b' # it's\r\n", "build", "", Some(("a b", 2))),
            ("build --a=it's --flag\n# build --flag=b", "build", "", Some(("true", 1))),
            ("try-import '%workspace%/a b'\ntry-import none", "build", "", Some(("imported", 2))),
            ("import rc\nimport rc\nbuild:x --config=x --config=x", "build", "x", None),
            (&platform, "build", "", Some(("a", 2))),
        ] {
            let file = root.path().join("rc");
            fs::write(&file, text).unwrap();
            let select = |name: &str| (name == "flag").then_some("flag");
            let files = RcFiles::read(root.path(), [file].into_iter(), select);
            let last = files.in_effect(command, config).pop();
            assert_eq!(last.map(|it| (&*it.value, it.line)), expected, "{text}");
        }
    }
}
