"""Rules for the generated monorepo. Their actions have the inputs of rules_cc and rules_js."""

_CInfo = provider("The transitive files of a C library.", fields = ["headers", "objects"])

_C_ATTRS = {
    "src": attr.label(allow_single_file = True),
    "hdrs": attr.label_list(allow_files = True),
    "deps": attr.label_list(providers = [_CInfo]),
    "_cc": attr.label(default = "//toolchain:cc", allow_single_file = True),
    "_toolchain": attr.label(default = "//toolchain:files"),
}

def _run_cc(ctx, arguments, inputs, output):
    ctx.actions.run(
        executable = ctx.file._cc,
        arguments = arguments + ["-o", output.path],
        inputs = depset(transitive = [inputs, ctx.attr._toolchain.files]),
        outputs = [output],
        use_default_shell_env = True,
        mnemonic = "Cc",
    )

def _compile(ctx):
    deps = [dep[_CInfo] for dep in ctx.attr.deps]
    headers = depset(ctx.files.hdrs, transitive = [dep.headers for dep in deps])
    output = ctx.actions.declare_file(ctx.label.name + ".o")
    _run_cc(ctx, ["-c", ctx.file.src.path], depset([ctx.file.src], transitive = [headers]), output)
    objects = depset([output], transitive = [dep.objects for dep in deps])
    return _CInfo(headers = headers, objects = objects)

def _c_library(ctx):
    info = _compile(ctx)
    return [info, DefaultInfo(files = info.objects)]

c_library = rule(_c_library, attrs = _C_ATTRS)

def _c_binary(ctx):
    objects = _compile(ctx).objects
    binary = ctx.actions.declare_file(ctx.label.name)
    _run_cc(ctx, [file.path for file in objects.to_list()], objects, binary)
    return DefaultInfo(files = depset([binary]))

c_binary = rule(_c_binary, attrs = _C_ATTRS)

def _store_path(package):
    return ".store/{0}@1.0.0/node_modules/{0}".format(package)

def _symlink(ctx, path, target):
    link = ctx.actions.declare_symlink("node_modules/" + path)
    ctx.actions.symlink(output = link, target_path = target)
    return link

def _npm_package(ctx):
    name, dep = ctx.label.name, ctx.attr.dep
    directory = ctx.actions.declare_directory("node_modules/" + _store_path(name))
    ctx.actions.run_shell(
        command = "cp -RL npm/{}/. {}".format(name, directory.path),
        inputs = ctx.files.srcs,
        outputs = [directory],
        use_default_shell_env = True,
        mnemonic = "NpmPackage",
    )
    beside = ".store/{}@1.0.0/node_modules/{}".format(name, dep)
    links = [
        _symlink(ctx, name, _store_path(name)),
        _symlink(ctx, beside, "../../../" + _store_path(dep)),
    ]
    return DefaultInfo(files = depset([directory] + links))

npm_package = rule(
    _npm_package,
    doc = "Installs a package as pnpm does: in a store, beside a symlink to its dependency.",
    attrs = {"srcs": attr.label_list(allow_files = True), "dep": attr.string()},
)

_JS_ATTRS = {
    "imports": attr.string_list(doc = "Directories in node_modules."),
    "_node_modules": attr.label(default = "//:all_packages"),
    "_sum": attr.label(default = "//tools:sum", allow_single_file = True),
}

def _sum_imports(ctx, root):
    paths = ["{}/node_modules/{}".format(root, path) for path in ctx.attr.imports]
    return " ".join([ctx.file._sum.path] + paths)

def _js_bundle(ctx):
    bundle = ctx.actions.declare_file(ctx.label.name + ".js")
    ctx.actions.run_shell(
        command = "{} >{}".format(_sum_imports(ctx, ctx.bin_dir.path), bundle.path),
        inputs = depset([ctx.file._sum], transitive = [ctx.attr._node_modules.files]),
        outputs = [bundle],
        use_default_shell_env = True,
        mnemonic = "Bundle",
    )
    return DefaultInfo(files = depset([bundle]))

js_bundle = rule(_js_bundle, attrs = _JS_ATTRS)

# Without a report, Bazel would run another action to write one.
_TEST_SCRIPT = """#!/bin/sh
echo "<testsuites/>" >"$XML_OUTPUT_FILE"
actual="$({binary}) $(cat {bundle}) $({imports}) $({sum} data)"
echo "expected {expected}, got $actual"
test "$actual" = "{expected}"
"""

def _app_test(ctx):
    script = ctx.actions.declare_file(ctx.label.name + ".sh")
    content = _TEST_SCRIPT.format(
        binary = ctx.file.binary.short_path,
        bundle = ctx.file.bundle.short_path,
        imports = _sum_imports(ctx, "."),
        sum = ctx.file._sum.path,
        expected = " ".join([str(number) for number in ctx.attr.expected]),
    )
    ctx.actions.write(script, content, is_executable = True)
    runfiles = ctx.runfiles(
        files = [ctx.file.binary, ctx.file.bundle, ctx.file._sum],
        transitive_files = depset(transitive = [
            target.files
            for target in ctx.attr.data + [ctx.attr._node_modules]
        ]),
    )
    return DefaultInfo(executable = script, runfiles = runfiles)

app_test = rule(
    _app_test,
    test = True,
    attrs = _JS_ATTRS | {
        "binary": attr.label(allow_single_file = True),
        "bundle": attr.label(allow_single_file = True),
        "data": attr.label_list(),
        "expected": attr.int_list(doc = "The sums of the binary, bundle, imports and data."),
    },
)
