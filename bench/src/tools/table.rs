//! The actions of real tools, laid out as their Bazel rules do.
//!
//! Paths, sources and commands may contain placeholders, which differ for each target: `$PKG` is
//! its package, `$BIN` that package in `bazel-out`, `$RUNFILES` its runfiles, and `$OUT` its output
//! file or directory. The output and stdout must be reproducible; anything else goes to stderr.

use self::Input::{Shared, Source};
use load::rows::PROGRAM;

/// An action that runs a real tool.
pub struct Tool {
    /// The name of its row.
    pub name: &'static str,
    pub(super) inputs: &'static [Input],
    pub(super) script: &'static str,
}

pub(super) enum Input {
    /// The path of a directory that all targets share, and the Bash script that fills it once.
    /// Absolute symlinks are followed, so `cp -rs` imports the machine's files without a copy.
    Shared(&'static str, &'static str),
    /// The path and the text of a file.
    Source(&'static str, &'static str),
}

/// Every tool, in the order of the benchmark's rows.
pub const TOOLS: &[Tool] = &[
    Tool {
        name: "gcc",
        inputs: &[SYSROOT, C_SOURCE],
        script: "exec gcc --sysroot=external/sysroot -O2 -MD -c $PKG/main.c -o $OUT",
    },
    Tool {
        name: "clang",
        inputs: &[SYSROOT, C_SOURCE],
        script: "exec clang --sysroot=external/sysroot -O2 -MD -MF - -c $PKG/main.c -o $OUT",
    },
    Tool {
        name: "make",
        inputs: &[SYSROOT, C_SOURCE, Source("$PKG/Makefile", "main: main.o\n")],
        script: "make -j2 -C $PKG --no-print-directory CFLAGS=--sysroot=../external/sysroot
            make -sq -C $PKG
            mv $PKG/main $OUT",
    },
    Tool {
        name: "cmake",
        inputs: &[SYSROOT, C_SOURCE, CMAKE_LISTS],
        script: "cmake -S $PKG -B $BIN/build --install-prefix $PWD/$OUT >&2
            cmake --build $BIN/build --target install >&2",
    },
    Tool {
        name: "go-build",
        inputs: &[GO_SDK, GO_SOURCE, Source("_tmp/.config/go/telemetry/mode", "off")],
        script: "export GOROOT=$PWD/external/go_sdk GOTOOLCHAIN=local GOPROXY=off CGO_ENABLED=0
            exec $GOROOT/bin/go build -trimpath -o $OUT $PKG/lib.go",
    },
    Tool {
        name: "go-test",
        inputs: &[GO_TEST, Source("$RUNFILES/_main/data", "$PKG")],
        script: "cd $RUNFILES/_main; exec bin/children_test -test.parallel 4",
    },
    Tool {
        name: "rustc",
        inputs: &[RUST_TOOLCHAIN, RUST_SOURCE],
        script: "exec external/rust/bin/rustc --crate-type rlib --remap-path-prefix $PWD=. \
            -o $OUT $PKG/lib.rs",
    },
    Tool {
        name: "javac",
        inputs: &[JDK, Source("$PKG/Item.java", "package $PKG; record Item(String name) {}")],
        script: "exec external/jdk/bin/javac -d $OUT $PKG/Item.java",
    },
    Tool { name: "python", inputs: &[PYTHON, PYTHON_TEST], script: RUN_UNITTEST },
    Tool { name: "python-stale-pyc", inputs: &[STALE_PYTHON, PYTHON_TEST], script: RUN_UNITTEST },
    Tool { name: "pytest", inputs: &[PYTHON, PYTEST, PYTHON_TEST], script: RUN_PYTEST },
    Tool {
        name: "pytest-stale-pyc",
        inputs: &[STALE_PYTHON, PYTEST, PYTHON_TEST],
        script: RUN_PYTEST,
    },
    // npm detects hard links by their inode numbers, which it rounds to 53 bits.
    Tool {
        name: "npm-pack",
        inputs: &[NODE, NPM, Shared("$BIN/lib", "modules 20 1"), PACKAGE_JSON],
        script: "cp -rl $BIN/lib $PKG/lib
            $RUNFILES/nodejs/node $RUNFILES/npm/bin/npm-cli.js pack --offline \
                --no-update-notifier ./$PKG
            mv $PKG-1.0.0.tgz $OUT",
    },
    Tool {
        name: "tsc",
        inputs: &[NODE, NODE_MODULES, Source("$PKG/lib.ts", "export enum Name { $PKG }")],
        script: "exec $RUNFILES/nodejs/node $RUNFILES/_main/node_modules/.bin/tsc --lib es2020 \
            --declaration --outDir $OUT $PKG/lib.ts",
    },
    Tool {
        name: "jest",
        inputs: &[NODE, NODE_MODULES, JEST_TEST, Source("$RUNFILES/_main/$PKG/package.json", "{}")],
        script: "(cd $RUNFILES/_main/$PKG
                ../../nodejs/node ../node_modules/.bin/jest --no-watchman --updateSnapshot)
            mv $RUNFILES/_main/$PKG/__snapshots__ $OUT",
    },
    Tool {
        name: "git",
        inputs: &[GIT_REPOSITORY, Source("$PKG/repository/part0/module0.js", "// $PKG\n")],
        script: "for command in status diff 'describe --always --dirty'; do
                git -C $PKG/repository $command
            done
            git -C $PKG/repository archive HEAD >$OUT",
    },
    Tool {
        name: "sqlite-select",
        inputs: &[DATABASE],
        script: "exec sqlite3 $RUNFILES/data/items.db 'SELECT sum(price) FROM items'",
    },
    Tool {
        name: "sqlite-update",
        inputs: &[DATABASE],
        script: "sqlite3 $RUNFILES/data/items.db 'PRAGMA mmap_size = 1000000' \
                'UPDATE items SET price = price + 1' 'SELECT sum(price) FROM items'
            cp $RUNFILES/data/items.db $OUT",
    },
    // The second name of each file must be stored as a link to the first.
    Tool {
        name: "tar",
        inputs: &[PACKAGE],
        script: "cp -rl $BIN/package $BIN/links
            tar czf $OUT --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --mode=a=rX \
                -C $BIN package links",
    },
    Tool {
        name: "zip",
        inputs: &[PACKAGE],
        script: "find $BIN/package -type f | sort | TZ=UTC zip -qX -@ $OUT.zip
            unzip -qt $OUT.zip
            mv $OUT.zip $OUT",
    },
    Tool { name: "ar", inputs: &[PACKAGE], script: "exec ar qcDS $OUT $BIN/package/*/*" },
    Tool {
        name: "ldd",
        inputs: &[Shared("$RUNFILES/bin", "cp /bin/bash .")],
        script: "ldd $RUNFILES/bin/bash >libraries; cut -d '(' -f 1 libraries",
    },
    Tool { name: "copy", inputs: &[PACKAGE], script: "exec cp -r $BIN/package $OUT" },
    Tool { name: "link", inputs: &[PACKAGE], script: "exec cp -rl $BIN/package $OUT" },
    Tool {
        name: "untar",
        inputs: &[Shared("$PKG/archive", "modules 1 650; tar cf package.tar --remove-files part0")],
        script: "mkdir $OUT; exec tar xf $PKG/archive/package.tar --no-same-owner -C $OUT",
    },
    Tool {
        name: "true-30000",
        inputs: &[Shared("$RUNFILES/data", "for n in {1..60}; do modules 50 10 package$n; done")],
        script: PROGRAM,
    },
];

/// With these inputs, no root is so small that a node simply copies it.
pub(super) const COMMON_INPUTS: &[Input] = &[
    Shared("external/bazel_tools", "modules 2 10; seq 20000 >launcher"),
    Source("$PKG/BUILD", "# $PKG\n"),
];

/// Precedes the script of each shared input. `modules DIRECTORIES FILES [PARENT]` writes
/// directories with that many distinct files of about 1 KB each.
pub(super) const GENERATOR_PREAMBLE: &str = r#"
    installed=$HOME/.local/share/ringforge
    PATH=$PATH:/usr/local/go/bin:$installed/helm/python/bin:$HOME/.cargo/bin
    modules() {
        local directory file directories=$(seq -f "${3:-.}/part%g" 0 $(($1 - 1)))
        mkdir -p $directories
        for directory in $directories; do
            for ((file = 0; file < $2; file++)); do
                printf 'exports.id = "%1000s";\n' $directory/$file >$directory/module$file.js
            done
        done
    }
    prefix_of() { type -P $1 | xargs realpath | sed 's|/bin/[^/]*$||'; }
    import_python() {
        mkdir bin lib
        cp -s /usr/bin/python3 bin
        cp -rs /usr/lib/$(basename $(realpath /usr/bin/python3)) lib
        rm -rf lib/*/{config-*,test}
        find . -name __pycache__ -prune -exec rm -r {} +
    }"#;

const PACKAGE: Input = Shared("$BIN/package", "modules 1 650");

const SYSROOT: Input = Shared(
    "external/sysroot",
    r"dpkg -L {libc6,linux-libc}-dev:$(dpkg --print-architecture) | grep '^/usr/include/.*\.h$' |
        xargs cp -s --parents -t .",
);
const C_SOURCE: Input = Source(
    "$PKG/main.c",
    r#"#include <pthread.h>
    #include <stdio.h>
    #include <stdlib.h>
    #include <sys/socket.h>
    #define ONE(f) void f(int n) { while (n--) printf(#f " %d\n", rand() % (n + 1)); }
    #define FOUR(f) ONE(f##0) ONE(f##1) ONE(f##2) ONE(f##3)
    #define SIXTEEN(f) FOUR(f##0) FOUR(f##1) FOUR(f##2) FOUR(f##3)
    SIXTEEN(a) SIXTEEN(b) SIXTEEN(c) SIXTEEN(d)
    int main(void) { puts("$PKG"); }"#,
);
const CMAKE_LISTS: Input = Source(
    "$PKG/CMakeLists.txt",
    "cmake_minimum_required(VERSION 3.21)
    project($PKG C)
    add_compile_options(--sysroot=${CMAKE_SOURCE_DIR}/../external/sysroot)
    add_library(main SHARED main.c)
    set_target_properties(main PROPERTIES SOVERSION 1)
    install(TARGETS main)",
);

const GO_SDK: Input = Shared(
    "external/go_sdk",
    r#"root=$(go env GOROOT)
    cp -rsH "$root"/{VERSION,bin,pkg,src} .
    find src \( -path src/cmd -o -name testdata -o -name '*_test.go' \) -prune -exec rm -r {} +"#,
);
const GO_SOURCE: Input = Source(
    "$PKG/lib.go",
    r#"package $PKG
    import ("container/ring"; "math/bits"; "unicode"; "unicode/utf16")
    var Functions = []any{ring.New, bits.Len, unicode.IsUpper, utf16.Encode}"#,
);
/// SIGCHLD and the runtime's own signals arrive during the file operations of other goroutines.
const GO_TEST: Input = Shared(
    "$RUNFILES/_main/bin",
    r#"echo 'package children
    import ("io"; "os"; "os/exec"; "testing")
    func check(err error) { if err != nil { panic(err) } }
    func opened(file *os.File, err error) *os.File { check(err); return file }
    func publish(path string) {
        from, to := opened(os.Open("data")), opened(os.Create(path + ".new"))
        defer from.Close()
        defer to.Close()
        _, err := io.Copy(to, from)
        check(err)
        check(os.Rename(path + ".new", path))
        check(os.Link(path, path + ".link"))
        check(os.Remove(path + ".link"))
        check(os.Remove(path))
    }
    func work(t *testing.T) {
        t.Parallel()
        path := t.TempDir() + "/copy"
        for i := 0; i < 40; i++ {
            child := exec.Command("cat", "data")
            check(child.Start())
            for j := 0; j < 5; j++ { publish(path) }
            check(child.Wait())
        }
    }
    func TestChildren(t *testing.T) { for i := 0; i < 4; i++ { t.Run("", work) } }' >a_test.go
    go test -c -vet=off -o children_test a_test.go"#,
);

const RUST_TOOLCHAIN: Input = Shared(
    "external/rust",
    r#"root=$(rustc --print sysroot)
    libraries=lib/rustlib/$(rustc --print host-tuple)/lib
    mkdir -p bin $libraries
    cp -s "$root"/bin/rustc bin
    cp -s "$root"/lib/*.so* lib
    cp -s "$root"/$libraries/*.r* $libraries"#,
);
const RUST_SOURCE: Input = Source(
    "$PKG/lib.rs",
    "pub fn $PKG(text: &str) -> std::collections::HashSet<&str> { text.lines().collect() }",
);

const JDK: Input =
    Shared("external/jdk", r#"root=$(prefix_of javac); cp -rs "$root"/{bin,conf,lib} ."#);

const PYTHON: Input = Shared("$RUNFILES/python", "import_python");
/// A `.pyc` file records the time of its source, which staging changes, so Python replaces it.
const STALE_PYTHON: Input = Shared(
    "$RUNFILES/python",
    "import_python
    env -i PYTHONHOME=$PWD bin/python3 -c 'import json, pathlib, tempfile, unittest'
    ls lib/*/json/__pycache__/*.pyc",
);
const PYTEST: Input =
    Shared("$RUNFILES/pypi", r#"cp -rs "$installed"/tools/python/site-packages ."#);
const PYTHON_TEST: Input = Source(
    "$RUNFILES/_main/$PKG/copy_test.py",
    "import json, pathlib, shutil, tempfile, unittest
class CopyTest(unittest.TestCase):
    def test_copy_of_an_input(self):
        source = pathlib.Path(json.__file__)
        self.assertIn('$RUNFILES', str(source))
        with tempfile.TemporaryDirectory() as directory:
            copy = shutil.copytree(source.parent, pathlib.Path(directory, 'json'))
            self.assertEqual((copy / source.name).read_bytes(), source.read_bytes())",
);
const RUN_UNITTEST: &str =
    "cd $RUNFILES/_main; exec ../python/bin/python3 -m unittest $PKG/copy_test.py";
const RUN_PYTEST: &str = "export PYTHONPATH=$PWD/$RUNFILES/pypi/site-packages
    cd $RUNFILES/_main
    exec ../python/bin/python3 -m pytest $PKG >&2";

const NODE: Input = Shared("$RUNFILES/nodejs", r#"cp -s "$(node -p process.execPath)" node"#);
const NPM: Input = Shared("$RUNFILES/npm", r#"root=$(prefix_of npm); cp -rs "$root"/* ."#);
const NODE_MODULES: Input =
    Shared("$RUNFILES/_main/node_modules", r#"cp -r "$installed"/tools/npm/node_modules/. ."#);
const PACKAGE_JSON: Input = Source("$PKG/package.json", r#"{"name": "$PKG", "version": "1.0.0"}"#);
const JEST_TEST: Input = Source(
    "$RUNFILES/_main/$PKG/name.test.js",
    "it('has a name', () => expect({ name: '$PKG' }).toMatchSnapshot());",
);

const GIT_REPOSITORY: Input = Shared(
    "$PKG/repository",
    "modules 5 10
    chmod -R +x .
    git() { env -i /usr/bin/git -c user.name=bench -c user.email=bench@localhost $@; }
    git init; git add .; git commit -m first",
);
const DATABASE: Input = Shared(
    "$RUNFILES/data",
    "sqlite3 items.db 'CREATE TABLE items AS SELECT value AS price FROM generate_series(1, 20000)'",
);
