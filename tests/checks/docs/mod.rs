//! The commands and configurations in README.md, docs/ and the chart's README: each is executed by
//! a test or marked as untested. Most of those tests are in the full tier.

mod command_lines;
mod configurations;
mod markers;

use ringforge_tests::docs::{Block, Page};
use std::{fs, path::Path};

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The pages for users, operators and developers. Plans, research and retrospectives are no manual.
fn pages() -> Vec<Page> {
    let in_docs = ["docs", "docs/reference", "docs/development"].into_iter().flat_map(|folder| {
        let entries = fs::read_dir(repository().join(folder)).expect("it can be listed");
        entries.map(move |entry| format!("{folder}/{}", entry.unwrap().file_name().display()))
    });
    let readmes = ["README.md", "charts/ringforge/README.md"].map(str::to_owned);
    let mut paths: Vec<_> = in_docs.filter(|path| path.ends_with(".md")).chain(readmes).collect();
    paths.sort();
    paths.iter().map(|path| Page::read(path)).collect()
}

/// Whether a block is a whole configuration of a node. Other YAML is tagged `yml` or `text`, except
/// on the pages about clients.
fn is_node_configuration(page: &Page, block: &Block) -> bool {
    let has_other_yaml = page.path.ends_with("/clients.md") || page.path.starts_with("charts/");
    block.language == "yaml" && !has_other_yaml
}
