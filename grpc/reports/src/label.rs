//! Matches the labels that build tools report against those that users type.

/// Whether `asked` names the target `name`. `//a` is `//a:a`, `:b` matches in any package, and
/// `//a:all` and `//a/...` are patterns. A repository may be named as in `MODULE.bazel`.
pub fn is_target(name: &str, asked: &str) -> bool {
    let in_any_package = asked.starts_with(':');
    let is_named = !name.is_empty();
    let (name, asked) = (Label::parse(name), Label::parse(asked));
    let is_in_package = match asked.package.strip_suffix("...") {
        Some(parent) => format!("{}/", name.package).starts_with(parent),
        None => in_any_package || name.package == asked.package,
    };
    let is_in_repository =
        name.repository == asked.repository || apparent_name(name.repository) == asked.repository;
    let is_pattern = matches!(asked.target, "..." | "all" | "*" | "all-targets");
    is_named && is_in_repository && is_in_package && (is_pattern || name.target == asked.target)
}

/// The name by which users know a repository. Bazel's canonical names are `MODULE+VERSION` and
/// `MODULE+VERSION+EXTENSION+NAME`, with `~` before Bazel 8. Buck2 calls the main cell `root`.
fn apparent_name(repository: &str) -> &str {
    let mut parts = repository.split(['+', '~']);
    let module = parts.next().filter(|_| repository != "root").unwrap_or_default();
    parts.skip(1).last().unwrap_or(module)
}

/// The repository, package and name of a target, which are equal for all spellings of its label.
pub fn label_parts(label: &str) -> [&str; 3] {
    let Label { repository, package, target } = Label::parse(label);
    [apparent_name(repository), package, target]
}

/// A label without the configuration that Buck2 appends.
pub fn without_configuration(name: &str) -> &str {
    name.split(" (").next().unwrap_or(name)
}

/// The parts of a label.
pub struct Label<'a> {
    repository: &'a str,
    pub package: &'a str,
    pub target: &'a str,
}

impl<'a> Label<'a> {
    pub fn parse(name: &'a str) -> Self {
        let name = without_configuration(name);
        if name.starts_with('@') && !name.contains("//") {
            let repository = name.trim_start_matches('@');
            return Self { repository, package: "", target: apparent_name(repository) };
        }
        let (repository, path) = name.split_once("//").unwrap_or(("", name));
        let path = path.trim_end_matches('/');
        let last = path.rsplit('/').next().unwrap_or(path);
        let (package, target) = path.split_once(':').unwrap_or((path, last));
        Self { repository: repository.trim_start_matches('@'), package, target }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_need_not_type_the_whole_name_of_a_target() {
        for (name, asked, is_same) in [
            ("//a/b:c", "//a/b:c", true),
            ("//a/b:b", "//a/b", true),
            ("//a/b", "//a/b:b", true),
            ("@//a:b", "//a:b", true),
            ("@@//a:b", "//a:b", true),
            ("root//a:b (prelude//platforms:default#1f)", "//a:b", true),
            ("root//a:b (prelude//platforms:default#1f)", "root//a:b", true),
            ("//:a", "//:a", true),
            ("@@deps//a:b", "//a:b", false),
            ("@@deps//a:b", "@deps//a:b", true),
            ("//a/b:c", "//a/b:d", false),
            ("//a/b:c", "//a:c", false),
            ("//a/b:c", "//a/b", false),
            ("", "//a:b", false),
            ("@@deps+//a:b", "@deps//a:b", true),
            ("@@deps~//a:b", "@deps//a:b", true),
            ("@@deps~1.2//a:b", "@deps//a:b", true),
            ("@@deps+//a:b", "@@deps+//a:b", true),
            ("@@deps+//a:b", "//a:b", false),
            ("@@deps+//:deps", "@deps", true),
            ("@@rules_go++go_deps+yaml//a:b", "@yaml//a:b", true),
            ("@@rules_go++go_deps+yaml//a:b", "@rules_go//a:b", false),
            ("@@+http_archive+zlib//:z", "@zlib//:z", true),
            ("//a/b:c", "a/b:c", true),
            ("//a/b:b", "a/b/", true),
            ("//a/b:c", ":c", true),
            ("//a/b:c", "//:c", false),
            ("//a/b:c", "//a/b:all", true),
            ("//a/b:c", "//a:*", false),
            ("//a/b:c", "//a/...", true),
            ("//a:c", "//a/...:all", true),
            ("//ab:c", "//a/...", false),
            ("//a/b:c", "//...", true),
        ] {
            assert_eq!(is_target(name, asked), is_same, "{name} {asked}");
        }
    }
}
