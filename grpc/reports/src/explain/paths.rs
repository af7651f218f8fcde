//! What the paths of inputs and outputs reveal, by the conventions of Bazel and Buck2.

/// Stands for the runfiles directory of any binary, so that its contents are compared only once.
pub const ANY_RUNFILES: &str = "*.runfiles";

/// Files of this size are not equal by chance.
pub const DISTINCTIVE_BYTES_MIN: u64 = 1024;

/// Whether a path is in the output tree of the build tool, or among runfiles.
pub fn is_generated(path: &str) -> bool {
    is_output(path) || first_segment(path) == ANY_RUNFILES
}

/// Whether a path is in the output tree of the build tool.
pub fn is_output(path: &str) -> bool {
    matches!(first_segment(path), "bazel-out" | "buck-out")
}

pub fn first_segment(path: &str) -> &str {
    path.split('/').next().unwrap_or(path)
}

pub fn last_segment(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Splits an output into its configuration, such as `k8-opt`, and the path below it. The
/// configuration is empty for other paths.
pub fn split_configuration(path: &str) -> (&str, &str) {
    let below = match first_segment(path) {
        "bazel-out" => path.strip_prefix("bazel-out/"),
        // buck-out/v2/gen/CELL/CONFIGURATION/…
        "buck-out" => path.splitn(5, '/').nth(4),
        _ => None,
    };
    below.and_then(|below| below.split_once('/')).unwrap_or(("", path))
}

/// The paths below its configuration that a runfile has if it is generated: in the main
/// repository, and in an external one.
pub fn runfile_origins(path: &str) -> Option<[String; 2]> {
    let below = path.strip_prefix(ANY_RUNFILES)?.strip_prefix('/')?;
    Some([format!("bin/{}", below.split_once('/')?.1), format!("bin/external/{below}")])
}

/// Whether a program only makes the `test.xml` of a test that wrote none.
pub fn is_test_report_generator(program: &str) -> bool {
    matches!(last_segment(program), "generate-xml.sh" | "test_xml_generator")
}

/// The argument after which an output is named, as `a.c` for `a.pic.o`.
pub fn main_source<'a>(arguments: &'a [String], output: &str) -> Option<&'a str> {
    let stem = last_segment(output).split('.').next()?;
    arguments.iter().map(String::as_str).find(|path| {
        last_segment(path).split_once('.').is_some_and(|(start, _)| start == stem)
            && !path.starts_with('-')
            && !path.contains([' ', '='])
            && !is_generated(path)
            && is_output(output)
    })
}

/// A path and the directories above it, the longest first. An output may be a directory.
pub fn with_ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| Some(path.rsplit_once('/')?.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_split_from_an_output() {
        for (path, expected) in [
            ("bazel-out/k8-opt/bin/a/b.o", ("k8-opt", "bin/a/b.o")),
            ("buck-out/v2/gen/root/904931f7/a/__b__/b.o", ("904931f7", "a/__b__/b.o")),
            ("bazel-out/stable-status.txt", ("", "bazel-out/stable-status.txt")),
            ("out/opt/b.o", ("", "out/opt/b.o")),
        ] {
            assert_eq!(split_configuration(path), expected);
        }
    }
}
