"""Chains of actions whose outputs can't be told apart by their contents."""

def _step(ctx):
    if ctx.attr.kind == "link_by_bazel":
        link = ctx.actions.declare_file(ctx.label.name + ".out")
        ctx.actions.symlink(output = link, target_file = ctx.files.srcs[0])
        return DefaultInfo(files = depset([link]))
    out = getattr(ctx.actions, "declare_" + ctx.attr.kind)(ctx.label.name + ".out")
    ctx.actions.run_shell(
        inputs = ctx.files.srcs,
        outputs = [out],
        arguments = [out.path] + [file.path for file in ctx.files.srcs],
        command = ctx.attr.command,
        use_default_shell_env = True,
        execution_requirements = {tag: "1" for tag in ctx.attr.tags},
    )
    return DefaultInfo(files = depset([out]))

step = rule(_step, attrs = {
    "srcs": attr.label_list(allow_files = True),
    "command": attr.string(default = "echo $1 >$1"),
    "kind": attr.string(default = "file"),
})

def _failing_test(ctx):
    script = ctx.actions.declare_file(ctx.label.name + ".sh")
    ctx.actions.write(script, "#!/bin/sh\n: >$XML_OUTPUT_FILE; exit 1", is_executable = True)
    return DefaultInfo(executable = script, runfiles = ctx.runfiles(ctx.files.srcs))

failing_test = rule(_failing_test, test = True, attrs = {"srcs": attr.label_list()})

def chain(name, steps):
    """Each step reads the one before. The last one is the target `name`."""
    srcs = []
    for at, attributes in enumerate(steps):
        own = name if at == len(steps) - 1 else "%s%d" % (name, at)
        step(name = own, srcs = srcs, **attributes)
        srcs = [own]
