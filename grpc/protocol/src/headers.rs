//! Headers that nodes and their clients both use.

use base::text::decode_percent;
use base64::{Engine, engine::general_purpose::STANDARD};

/// The headers of the response to ListBuilds that tell a command who it is to the node, and whether
/// the same address serves pages.
pub const CALLER_HEADER: &str = "ringforge-caller-bin";
/// In the same response: the role of the caller's token, or nothing.
pub const ROLE_HEADER: &str = "ringforge-role-bin";
pub const PAGES_HEADER: &str = "ringforge-pages";
/// In the same response: an executor has persistent workers.
pub const PERSISTENT_WORKERS_HEADER: &str = "ringforge-persistent-workers";
/// In the same response: the node downloads files for its clients.
pub const DOWNLOADS_HEADER: &str = "ringforge-downloads";
/// A trailer of GetCapabilities: the node offers execution, but knows no executor yet.
pub const PROVISIONAL_HEADER: &str = "ringforge-provisional";

/// The header `authorization` for the user part of a URL, `NAME:PASSWORD` with escapes.
pub fn basic_authorization(user: &str) -> String {
    format!("Basic {}", STANDARD.encode(decode_percent(user)))
}
