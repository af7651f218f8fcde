//! Directly above each block of commands or configuration stands either `<!-- tested: PATH -->`,
//! which names the test or script that executes it, or "Not tested automatically." That is
//! a comment too, except for third-party clients. These blocks need neither:
//!
//! * generated references, which `cli.rs` and `config.rs` compare with the binary;
//! * configurations of a node, which `configurations.rs` checks;
//! * sample output (`text`, `json` or no tag), unless it looks like a command or a configuration.

use crate::docs::{is_node_configuration, pages, repository};
use ringforge_tests::docs::{Block, Page};

const UNTESTED: &str = "Not tested automatically";
const OUTPUT_LANGUAGES: [&str; 3] = ["", "text", "json"];
const COMMAND_STARTS: [&str; 7] =
    ["$ ", "ringforge ", "bazel ", "build --", "curl ", "helm ", "kubectl "];

fn is_sample_output(block: &Block) -> bool {
    let is_command = |line: &str| COMMAND_STARTS.iter().any(|start| line.starts_with(start));
    let first_line = block.text.lines().next().unwrap_or_default();
    let is_configuration = first_line.ends_with(':') && !first_line.contains(' ');
    OUTPUT_LANGUAGES.contains(&&*block.language)
        && !is_configuration
        && !block.text.lines().any(is_command)
}

/// What is wrong with the marker of a block.
fn problem(page: &Page, block: &Block) -> Option<String> {
    let last_line = block.above.last().map_or("", String::as_str);
    let tests = last_line.strip_prefix("<!-- tested: ").and_then(|rest| rest.strip_suffix(" -->"));
    let problem = if let Some(tests) = tests {
        let mut paths = tests.split(", ");
        format!("{} does not exist", paths.find(|path| !repository().join(path).is_file())?)
    } else if block.above.join(" ").contains(UNTESTED)
        || block.is_generated
        || is_node_configuration(page, block)
        || is_sample_output(block)
    {
        return None;
    } else {
        format!("needs `<!-- tested: PATH -->` or \"{UNTESTED}.\" above it")
    };
    Some(format!("{}:{}: {problem}", page.path, block.line))
}

fn problems(page: &Page) -> Vec<String> {
    page.blocks.iter().filter_map(|block| problem(page, block)).collect()
}

#[test]
fn every_block_of_commands_is_tested_or_marked_as_untested() {
    let problems: Vec<_> = pages().iter().flat_map(problems).collect();
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

#[test]
fn a_block_without_a_valid_marker_is_found() {
    for (text, is_valid) in [
        ("<!-- tested: tests/checks/docs/mod.rs -->\n```sh\nls\n```\n", true),
        ("1. Then:\n\n   <!-- tested: scripts/test -->\n   ```sh\n   ls\n   ```\n", true),
        ("Not tested automatically. It needs a GPU.\n\n```sh\nls\n```\n", true),
        ("```text\nINFO serving\n```\n```yaml\nlog: {}\n```\n", true),
        ("```sh\nls\n```\n", false),
        ("```text\ntls:\n  key: k\n```\n", false),
        ("```text\n$ ls\n```\n", false),
        ("<!-- tested: tests/gone.rs -->\n```sh\nls\n```\n", false),
        ("Not tested automatically.\n\nSomething else:\n\n```toml\na = 1\n```\n", false),
        ("<!-- tested: tests/checks/docs/mod.rs -->\n```sh\nls\n```\n\n```sh\nls\n```\n", false),
    ] {
        assert_eq!(problems(&Page::parse("docs/a.md", text)).is_empty(), is_valid, "{text}");
    }
}
