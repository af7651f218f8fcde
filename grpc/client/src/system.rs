//! The conventions of the systems on which the client runs. These are pure functions of the
//! [`System`], so that the tests on one system cover all three.

use std::borrow::Cow;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum System {
    Linux,
    Macos,
    Windows,
}

/// Names that Windows takes for devices, also before an extension.
const WINDOWS_DEVICES: [&str; 6] = ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"];

impl System {
    pub(crate) const CURRENT: Self = if cfg!(windows) {
        Self::Windows
    } else if cfg!(target_os = "macos") {
        Self::Macos
    } else {
        Self::Linux
    };

    /// The variable that names the directory for a user's settings, and that directory's default
    /// below the home directory. That of Windows does not roam, because a login has a token.
    pub(crate) const fn settings_directory(self) -> (&'static str, &'static str) {
        match self {
            Self::Linux | Self::Macos => ("XDG_CONFIG_HOME", ".config"),
            Self::Windows => ("LOCALAPPDATA", r"AppData\Local"),
        }
    }

    pub(crate) const fn binary_name(self) -> &'static str {
        match self {
            Self::Linux | Self::Macos => "ringforge",
            Self::Windows => "ringforge.exe",
        }
    }

    /// The name of the directory for the login to `HOST:PORT`.
    pub(crate) fn node_directory_name(self, authority: &str) -> String {
        match self {
            Self::Linux | Self::Macos => authority.to_lowercase(),
            Self::Windows => authority.to_lowercase().replace(':', "+"),
        }
    }

    /// A path as Bazel and REAPI take it: with slashes, and without Windows' prefix for long paths.
    pub(crate) fn portable_path(self, path: &str) -> Cow<'_, str> {
        match self {
            Self::Linux | Self::Macos => path.into(),
            Self::Windows => {
                let path = path.replacen(r"\\?\UNC\", r"\\", 1);
                path.strip_prefix(r"\\?\").unwrap_or(&path).replace('\\', "/").into()
            }
        }
    }

    /// Whether an input with these permission bits is executable. Windows has no such bit, so all
    /// its inputs are, as for Bazel.
    pub(crate) const fn is_executable(self, mode: u32) -> bool {
        matches!(self, Self::Windows) || mode & 0o100 != 0
    }

    /// Whether a name in a REAPI path names only a file in its directory. On Windows, others would
    /// name a device, a stream, another file, or a place outside the directory.
    pub(crate) fn is_file_name(self, name: &str) -> bool {
        let stem = name.split('.').next().unwrap_or_default().trim_end().to_ascii_uppercase();
        let port = stem.strip_prefix("COM").or_else(|| stem.strip_prefix("LPT"));
        let is_device = WINDOWS_DEVICES.contains(&&*stem)
            || port.is_some_and(|it| it.chars().count() == 1 && it.chars().all(char::is_numeric));
        let is_special = |letter: char| letter < ' ' || r#"\:*?"<>|"#.contains(letter);
        self != Self::Windows
            || !(is_device || name.contains(is_special) || name.ends_with(['.', ' ']))
    }

    /// What two paths have in common if they name one file on this system's default file system.
    pub(crate) fn file_key(self, path: &str) -> String {
        match self {
            Self::Linux => path.to_owned(),
            Self::Macos | Self::Windows => path.to_lowercase(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{System::*, *};

    const ALL: [System; 3] = [Linux, Macos, Windows];

    #[test]
    fn a_login_is_stored_where_the_system_keeps_settings() {
        for (system, variable, default, directory, binary) in [
            (Linux, "XDG_CONFIG_HOME", ".config", "[::1]:8980", "ringforge"),
            (Macos, "XDG_CONFIG_HOME", ".config", "[::1]:8980", "ringforge"),
            (Windows, "LOCALAPPDATA", r"AppData\Local", "[++1]+8980", "ringforge.exe"),
        ] {
            assert_eq!(system.settings_directory(), (variable, default));
            assert_eq!(system.node_directory_name("[::1]:8980"), directory);
            assert_eq!(
                system.node_directory_name("Cache:1"),
                system.node_directory_name("cache:1")
            );
            assert!(system.is_file_name(directory));
            assert_eq!(system.binary_name(), binary);
        }
    }

    #[test]
    fn a_path_is_quoted_for_a_bazelrc() {
        for (system, path, word) in [
            (Linux, "/home/a/bazelrc", "/home/a/bazelrc"),
            (Linux, r"/home/a\b", r"'/home/a\\b'"),
            (Macos, "/Users/Ann O'Neil/a", r"'/Users/Ann O'\''Neil/a'"),
            (Windows, r"C:\Users\ann\bazelrc", "C:/Users/ann/bazelrc"),
            (Windows, r"\\?\C:\Program Files\a.exe", "'C:/Program Files/a.exe'"),
            (Windows, r"\\?\UNC\server\home\a", "//server/home/a"),
        ] {
            let written = crate::node_client::workspace::bazel_word(&system.portable_path(path));
            assert_eq!(written, word, "{system:?}");
        }
    }

    #[test]
    fn an_input_is_executable_by_its_mode_or_on_windows() {
        assert_eq!(ALL.map(|system| system.is_executable(0o644)), [false, false, true]);
        assert_eq!(ALL.map(|system| system.is_executable(0o744)), [true; 3]);
    }

    #[test]
    fn an_output_names_only_its_own_file() {
        for name in [r"..\a", "C:a", "a:stream", "nul", "Com1.txt", "aux .c", "a.", "a ", "a?"] {
            assert_eq!(ALL.map(|system| system.is_file_name(name)), [true, true, false], "{name}");
        }
        for name in ["a.out", "console", "com10", ".a", "a b", "ü"] {
            assert_eq!(ALL.map(|system| system.is_file_name(name)), [true; 3], "{name}");
        }
        let is_one_file = |system: System| system.file_key("a/Make") == system.file_key("a/make");
        assert_eq!(ALL.map(is_one_file), [false, true, true]);
    }
}
