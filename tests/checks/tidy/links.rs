//! Links in documents, and the pages that messages, settings and alerts name, lead somewhere.

use crate::tidy::files::File;
use std::{fs, path::Path};

/// Links whose file or heading does not exist.
pub(crate) fn broken(files: &[File]) -> Vec<String> {
    // These rules have made-up paths in their tests.
    let files = files.iter().filter(|file| !file.path.starts_with("tests/checks/"));
    let broken = files.flat_map(|file| {
        let broken = links(file).into_iter().filter(|link| !exists(link));
        broken.map(|link| format!("{}: {link} does not exist", file.path))
    });
    broken.collect()
}

/// Each is relative to the root of the repository.
fn links(file: &File) -> Vec<String> {
    if !file.path.ends_with(".md") {
        let words = file.text.split(|char: char| !char.is_alphanumeric() && !"/.#-".contains(char));
        let pages = words.filter(|word| word.starts_with("docs/") && word.contains(".md"));
        return pages.map(|page| page.trim_end_matches('.').to_owned()).collect();
    }
    let folder = file.path.rsplit_once('/').map_or(".", |(folder, _)| folder);
    let links = file.text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    let resolve = |link: &str| match link.starts_with('#') {
        true => format!("{}{link}", file.path),
        false => format!("{folder}/{link}"),
    };
    links.filter(|link| !link.contains("://")).map(resolve).collect()
}

fn exists(link: &str) -> bool {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let Some((path, anchor)) = link.split_once('#') else { return root.join(link).exists() };
    let text = fs::read_to_string(root.join(path)).unwrap_or_default();
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    prose.filter(|line| line.starts_with('#')).any(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|char: char| !char.is_alphanumeric() && !"-_".contains(char), "") == anchor
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::files::made_up;

    #[test]
    fn a_missing_page_or_heading_is_found() {
        for (path, text, count) in [
            ("docs/team.md", "[a](#set-up) [b](builds.md#why-was-this-not-cached) [c](plan)", 0),
            ("docs/team.md", "[a](#gone) [b](gone.md) [c](../README.md#gone)", 3),
            ("grpc/a.rs", "see docs/team.md. (docs/gone.md) docs/team.md#gone", 2),
        ] {
            assert_eq!(broken(&[made_up(path, text)]).len(), count, "{text}");
        }
    }
}
