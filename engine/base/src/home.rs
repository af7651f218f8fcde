//! Expands `~/` in paths.

/// The path with the home directory in place of `~`; `None` for that of another user, and if no
/// home directory is known.
pub fn expand_path(path: &[u8]) -> Option<Vec<u8>> {
    let rest = path.strip_prefix(b"~").filter(|rest| rest.is_empty() || rest.starts_with(b"/"))?;
    let home = std::env::home_dir().filter(|home| home.is_absolute())?;
    Some([home.as_os_str().as_encoded_bytes(), rest].concat())
}
