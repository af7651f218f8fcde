//! The configurations in the docs are accepted by the programs that they are for.

use crate::docs::{is_node_configuration, pages};
use ringforge_tests::docs::{Page, Shell};

#[test]
fn ringforge_check_accepts_every_configuration_in_the_docs() {
    let (shell, mut count) = (Shell::default(), 0);
    for page in pages() {
        for block in page.blocks.iter().filter(|block| is_node_configuration(&page, block)) {
            // The placeholder is too short to be accepted.
            assert_eq!(block.text.contains(" secret: "), block.text.contains(" secret: REPLACE "));
            shell.write("node.yaml", &block.text.replace("REPLACE", "0123456789abcdef"));
            shell
                .run(&format!("ringforge check --config node.yaml # {}:{}", page.path, block.line));
            count += 1;
        }
    }
    assert!(count > 0, "the docs have no block tagged yaml");
}

#[test]
fn yaml_toml_and_variables_give_the_same_settings() {
    let (shell, page) = (Shell::default(), Page::read("docs/reference/configuration.md"));
    let first = |language: &str| {
        let block = page.blocks.iter().find(|block| block.language == language);
        block.expect("an example").text.as_str()
    };
    shell.write("node.yaml", first("yaml"));
    shell.write("node.toml", first("toml"));
    let print = |before: &str, flags: &str| {
        shell.run(&format!("set -a\n{before}ringforge config print {flags} | sed 's/ *#.*//'"))
    };
    let from_yaml = print("", "--config node.yaml");
    assert!(from_yaml.contains("127.0.0.1:9000"), "{from_yaml}");
    assert_eq!(print("", "--config node.toml"), from_yaml);
    assert_eq!(print(first("sh"), ""), from_yaml);
}
