//! The rules for names and paths in requests and in the messages of an action.

use crate::reapi::message::MessageError;

/// Longest path, in bytes (Linux, PATH_MAX).
pub const PATH_BYTES_MAX: usize = 4096;
/// Longest file name, in bytes (Linux, NAME_MAX).
const NAME_BYTES_MAX: usize = 255;
/// Segments that REAPI forbids in an instance name.
pub const RESERVED_SEGMENTS: [&str; 7] = [
    "blobs",
    "uploads",
    "actions",
    "actionResults",
    "operations",
    "capabilities",
    "compressed-blobs",
];

/// Resolves the path of an output from the working directory to a plain one from the execution
/// root, which itself is `.`. Clients send `./a` and `a/` too. `..` may come first: recc names
/// outputs beside its working directory so.
///
/// # Errors
/// `Invalid` for an absolute path, and for one that leads out of the execution root.
pub fn resolve_output_path(working_directory: &str, path: &str) -> Result<String, MessageError> {
    let is_name = |name: &&str| !matches!(*name, "" | ".");
    let mut names: Vec<&str> = working_directory.split('/').filter(is_name).collect();
    let mut is_good = path.len() <= PATH_BYTES_MAX && !path.starts_with('/');
    let mut may_go_up = true;
    for name in path.split('/').filter(is_name) {
        if name == ".." && may_go_up {
            is_good &= names.pop().is_some();
        } else {
            may_go_up = false;
            is_good &= check_name(name).is_ok();
            names.push(name);
        }
    }
    if !is_good {
        let shown: String = path.chars().take(200).collect();
        let message = format!("output path {shown:?} is not a relative path in the input root");
        return Err(MessageError::Invalid(message));
    }
    Ok(if names.is_empty() { ".".to_owned() } else { names.join("/") })
}

/// Refuses names that are not a single path segment.
pub fn check_name(name: &str) -> Result<(), MessageError> {
    let bad = name.is_empty()
        || name == "."
        || name == ".."
        || name.len() > NAME_BYTES_MAX
        || name.bytes().any(|byte| matches!(byte, b'/' | 0));
    if bad {
        let shown: String = name.chars().take(80).collect();
        return Err(MessageError::Invalid(format!("{shown:?} is not a file name")));
    }
    Ok(())
}
