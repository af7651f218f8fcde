//! Generates a Bazel workspace whose actions have the inputs of a large monorepo. It needs Bazel 9
//! and a C compiler, and no network.
//!
//! Every generated file holds a number. Each application's test compares the sums that its actions
//! compute with those that the generator expects, so a missing or wrong input fails the test.

use std::{fs, io::Write, os::unix::fs::OpenOptionsExt, path::Path};

use anyhow::{Context, Result, ensure};

use crate::layout::{LayoutRandom, Scale, package_sizes, package_tree, uneven_tree};

const BAZELRC: &str = include_str!("../../monorepo/bazelrc");
const RULES: &str = include_str!("../../monorepo/rules.bzl");
const CC: &str = include_str!("../../monorepo/toolchain/cc");
const SUM: &str = include_str!("../../monorepo/tools/sum");

/// The modules that Bazel itself depends on.
const STUB_MODULES: &str = "apple_support buildozer platforms protobuf rules_cc rules_java \
    rules_license rules_python rules_shell zlib";
/// What Bazel needs from these modules to run tests.
const STUB_FILES: [(&str, &str); 5] = [
    ("platforms/host/BUILD", "platform(name = 'host', visibility = ['//visibility:public'])"),
    ("platforms/host/constraints.bzl", "HOST_CONSTRAINTS = []"),
    (
        "platforms/os/BUILD",
        "package(default_visibility = ['//visibility:public'])\n\
         constraint_setting(name = 'os')\n\
         constraint_value(name = 'windows', constraint_setting = 'os')",
    ),
    ("rules_shell/shell/BUILD", ""),
    ("rules_shell/shell/sh_binary.bzl", "def sh_binary(**args): native.filegroup(**args)"),
];

const PUBLIC: &str = "package(default_visibility = ['//visibility:public'])\n";
/// Keeps the values of libraries within a C `int`.
const MODULUS: usize = 1_000_003;

/// A C header that defines a constant.
struct Header {
    path: String,
    constant: String,
    value: usize,
}

/// A C library. Its function `lib{number}` returns `value`.
struct Library {
    number: usize,
    value: usize,
}

/// What applications depend on.
struct Dependencies {
    top_libraries: Vec<Library>,
    /// The sum of each npm package.
    npm_sums: Vec<usize>,
    /// The sum of each package of test data.
    data_sums: Vec<usize>,
}

/// Writes the workspace into a new or empty directory.
pub(super) fn generate(root: &Path, scale: Scale) -> Result<()> {
    fs::create_dir_all(root).with_context(|| format!("creating {}", root.display()))?;
    ensure!(fs::read_dir(root)?.next().is_none(), "{} is not empty", root.display());
    let mut generator = Generator { root, scale, random: LayoutRandom::default() };
    generator.configuration()?;
    let headers = generator.toolchain()?;
    let dependencies = Dependencies {
        top_libraries: generator.libraries(&headers)?,
        npm_sums: generator.npm_packages()?,
        data_sums: generator.test_data()?,
    };
    (0..scale.of(30).max(2)).try_for_each(|number| generator.application(number, &dependencies))
}

/// Changes one file of one npm package, but not its sum.
pub(super) fn change_npm_package(root: &Path) -> Result<()> {
    let path = root.join("npm/pkg0/file0");
    let file = fs::OpenOptions::new().append(true).open(&path);
    file.and_then(|mut file| file.write_all(b"0\n"))
        .with_context(|| format!("changing {}", path.display()))
}

struct Generator<'a> {
    root: &'a Path,
    scale: Scale,
    random: LayoutRandom,
}

impl Generator<'_> {
    fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.root.join(path);
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        fs::create_dir_all(path.parent().unwrap_or(self.root))
            .and_then(|()| fs::File::options().write(true).create_new(true).mode(mode).open(&path))
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .with_context(|| format!("writing {}", path.display()))
    }

    /// Writes a file with a number for each path, and returns their sum.
    fn write_numbers(&mut self, directory: &str, paths: &[String]) -> Result<usize> {
        let mut sum = 0;
        for path in paths {
            let number = 1 + self.random.below(1_000);
            // The path makes the content unique.
            self.write(&format!("{directory}/{path}"), &format!("{number} {directory}/{path}\n"))?;
            sum += number;
        }
        Ok(sum)
    }

    fn configuration(&self) -> Result<()> {
        let mut bazelrc = BAZELRC.to_owned();
        for name in STUB_MODULES.split(' ') {
            self.write(
                &format!("modules/{name}/MODULE.bazel"),
                &format!("module(name = {name:?})"),
            )?;
            bazelrc += &format!("common --override_module={name}=%workspace%/modules/{name}\n");
        }
        for (path, text) in STUB_FILES {
            self.write(&format!("modules/{path}"), text)?;
        }
        self.write(".bazelrc", &bazelrc)?;
        self.write(".bazelignore", "modules\n")?;
        self.write("MODULE.bazel", "module(name = 'monorepo')\n")?;
        self.write("rules.bzl", RULES)?;
        self.write("tools/sum", SUM)?;
        self.write("tools/BUILD", "exports_files(['sum'])\n")
    }

    /// Every compilation and link has all of these files as inputs.
    fn toolchain(&mut self) -> Result<Vec<Header>> {
        self.write("toolchain/cc", CC)?;
        let files = "exports_files(['cc'])\nfilegroup(name = 'files', srcs = glob(['include/**']))";
        self.write("toolchain/BUILD", &format!("{PUBLIC}{files}\n"))?;
        let paths = uneven_tree(&mut self.random, self.scale.of(10_000), self.scale.of(500));
        let header = |(number, path)| {
            let (constant, value) = (format!("SYSTEM{number}"), self.random.below(MODULUS));
            let text = format!("#define {constant} {value}\n");
            self.write(&format!("toolchain/include/{path}.h"), &text)?;
            Ok(Header { path: format!("{path}.h"), constant, value })
        };
        paths.iter().enumerate().map(header).collect()
    }

    /// Writes layers of libraries that each depend on the layer below. Returns the top layer.
    fn libraries(&mut self, headers: &[Header]) -> Result<Vec<Library>> {
        let width = self.scale.of(10).max(2);
        let mut below = Vec::new();
        for layer in 0..self.scale.of(300).div_ceil(width) {
            let numbers = layer * width..(layer + 1) * width;
            let library = |number| {
                let header = &headers[self.random.below(headers.len())];
                let deps = self.random.sample(3, below.len()).into_iter().map(|at| &below[at]);
                self.library(number, header, &deps.collect::<Vec<_>>())
            };
            below = numbers.map(library).collect::<Result<_>>()?;
        }
        Ok(below)
    }

    fn library(&self, number: usize, system: &Header, deps: &[&Library]) -> Result<Library> {
        let terms = join(deps, |dep| format!(" + LIB{}", dep.number));
        let header = format!(
            "#ifndef LIB{number}_H\n#define LIB{number}_H\n#include <{}>\n{}\
             enum {{ LIB{number} = ({}{terms}) % {MODULUS} }};\nint lib{number}(void);\n#endif\n",
            system.path,
            includes(deps),
            system.constant,
        );
        self.write(&format!("lib/{number}/lib.h"), &header)?;
        let source =
            format!("#include \"lib.h\"\nint lib{number}(void) {{ return LIB{number}; }}\n");
        self.write(&format!("lib/{number}/lib.c"), &source)?;
        let build = format!(
            "load('//:rules.bzl', 'c_library')\n{PUBLIC}\
             c_library(name = 'lib', src = 'lib.c', hdrs = ['lib.h'], deps = [{}])\n",
            labels(deps)
        );
        self.write(&format!("lib/{number}/BUILD"), &build)?;
        let value = (system.value + deps.iter().map(|dep| dep.value).sum::<usize>()) % MODULUS;
        Ok(Library { number, value })
    }

    /// Each package depends on the next one. Returns their sums.
    fn npm_packages(&mut self) -> Result<Vec<usize>> {
        let count = self.scale.of(1_000).max(2);
        let build = format!(
            "load(':rules.bzl', 'npm_package')\n{PUBLIC}\
             NAMES = ['pkg%d' % number for number in range({count})]\n\
             [\n    npm_package(name = name, srcs = glob(['npm/%s/**' % name]), dep = dep)\n    \
             for name, dep in zip(NAMES, NAMES[1:] + NAMES[:1])\n]\n\
             filegroup(name = 'all_packages', srcs = NAMES)\n"
        );
        self.write("BUILD", &build)?;
        let sizes = package_sizes(&mut self.random, count);
        let package = |(number, size)| {
            let paths = package_tree(&mut self.random, size);
            self.write_numbers(&format!("npm/pkg{number}"), &paths)
        };
        sizes.into_iter().enumerate().map(package).collect()
    }

    /// Returns the sum of each package.
    fn test_data(&mut self) -> Result<Vec<usize>> {
        let build = format!("{PUBLIC}filegroup(name = 'files', srcs = glob(['**/file*']))\n");
        let count = self.scale.of(100).max(2);
        let package = |number| {
            self.write(&format!("data/{number}/BUILD"), &build)?;
            let paths = uneven_tree(&mut self.random, 500, 50);
            self.write_numbers(&format!("data/{number}"), &paths)
        };
        (0..count).map(package).collect()
    }

    /// A binary, a bundle, and a test that has both, `node_modules` and most data as runfiles.
    fn application(&mut self, number: usize, dependencies: &Dependencies) -> Result<()> {
        let Dependencies { top_libraries, npm_sums, data_sums } = dependencies;
        let deps = self.random.sample(3, top_libraries.len());
        let deps: Vec<_> = deps.into_iter().map(|at| &top_libraries[at]).collect();
        let source = format!(
            "{}int printf(const char *, ...);\nint main(void) {{ printf(\"%d\\n\", 0{}); }}\n",
            includes(&deps),
            join(&deps, |dep| format!(" + lib{}()", dep.number)),
        );
        self.write(&format!("app/{number}/main.c"), &source)?;
        let binary_sum: usize = deps.iter().map(|dep| dep.value).sum();

        let package = self.random.below(npm_sums.len());
        let next = (package + 1) % npm_sums.len();
        let npm_sum = npm_sums[package] + npm_sums[next];
        let data = self.random.sample(data_sums.len() * 9 / 10, data_sums.len());
        let data_sum: usize = data.iter().map(|&at| data_sums[at]).sum();
        let build = format!(
            "load('//:rules.bzl', 'app_test', 'c_binary', 'js_bundle')\n\
             IMPORTS = ['pkg{package}', '.store/pkg{package}@1.0.0/node_modules/pkg{next}']\n\
             c_binary(name = 'binary', src = 'main.c', deps = [{}])\n\
             js_bundle(name = 'bundle', imports = IMPORTS)\n\
             app_test(\n    name = 'test',\n    binary = 'binary',\n    bundle = 'bundle',\n    \
             imports = IMPORTS,\n    data = [{}],\n    \
             expected = [{binary_sum}, {npm_sum}, {npm_sum}, {data_sum}],\n)\n",
            labels(&deps),
            join(&data, |at| format!("'//data/{at}:files', ")),
        );
        self.write(&format!("app/{number}/BUILD"), &build)
    }
}

fn join<T>(items: &[T], text: impl Fn(&T) -> String) -> String {
    items.iter().map(text).collect()
}

fn includes(libraries: &[&Library]) -> String {
    join(libraries, |library| format!("#include \"lib/{}/lib.h\"\n", library.number))
}

fn labels(libraries: &[&Library]) -> String {
    join(libraries, |library| format!("'//lib/{}:lib', ", library.number))
}
