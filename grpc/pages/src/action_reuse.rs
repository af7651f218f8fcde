//! The part of an action's page that names the run which it reused, and the files that differ.

use crate::{StatusPages, action::read_message};
use base::digest::{Digest, digest_from_proto, parse_digest_text};
use proto::{
    node::ReusedRun,
    reapi::{Action, Directory},
};
use reports::message_json::message_json;
use serde_json::Value;
use std::collections::HashMap;

const PATHS_MAX: usize = 100;
/// Pairs of directories that are compared.
const DIRECTORIES_MAX: usize = 500;

pub(crate) async fn reuse_view(
    pages: &StatusPages,
    run: Option<&ReusedRun>,
    root: Option<Digest>,
) -> Value {
    let Some(run) = run else { return Value::Null };
    let mut paths = Vec::new();
    let is_complete = find_changed_files(pages, run, root, &mut paths).await.is_some();
    paths.sort();
    let mut view = message_json(run);
    view["unread_changes"] = paths.into();
    view["has_all_changes"] = is_complete.into();
    view
}

/// Both input roots have the same names. `None` at a limit, or if a directory was evicted.
async fn find_changed_files(
    pages: &StatusPages,
    run: &ReusedRun,
    root: Option<Digest>,
    paths: &mut Vec<String>,
) -> Option<()> {
    let root = root?;
    let parse = |wire: &Option<_>| digest_from_proto(root.function(), wire.as_ref());
    let original: Action = read_message(pages, parse_digest_text(&run.action)?).await?;
    let mut pending = vec![(String::new(), parse(&original.input_root_digest)?, root)];
    for _ in 0..DIRECTORIES_MAX {
        let Some((prefix, old, new)) = pending.pop() else { return Some(()) };
        let old: Directory = read_message(pages, old).await?;
        let new: Directory = read_message(pages, new).await?;
        let files = old.files.into_iter().map(|it| (it.name, it.digest));
        let old: HashMap<_, _> =
            files.chain(old.directories.into_iter().map(|it| (it.name, it.digest))).collect();
        for file in new.files.iter().filter(|it| old.get(&it.name) != Some(&it.digest)) {
            if paths.len() == PATHS_MAX {
                return None;
            }
            paths.push(format!("{prefix}{:.255}", file.name));
        }
        for child in new.directories.iter().filter(|it| old.get(&it.name) != Some(&it.digest)) {
            if pending.len() == DIRECTORIES_MAX {
                return None;
            }
            let path = format!("{prefix}{:.255}/", child.name);
            pending.push((path, parse(old.get(&child.name)?)?, parse(&child.digest)?));
        }
    }
    None
}
