"""Rules for the workspaces that planted_causes.rs generates."""

def _step(ctx):
    out = ctx.actions.declare_file(ctx.attr.name + ".out")
    ctx.actions.run_shell(
        inputs = ctx.files.srcs,
        outputs = [out],
        arguments = [out.path, ctx.attr.word] + [file.path for file in ctx.files.srcs],
        command = ctx.attr.command,
        env = {"MODE": ctx.attr.mode},
        execution_requirements = {tag: "" for tag in ctx.attr.tags},
        use_default_shell_env = True,
    )
    return DefaultInfo(files = depset([out]))

step = rule(_step, attrs = {
    "command": attr.string(),
    "mode": attr.string(),
    "srcs": attr.label_list(allow_files = True),
    "word": attr.string(),
})

def _check(ctx):
    script = ctx.actions.declare_file(ctx.attr.name + ".sh")
    ctx.actions.write(script, "#!/bin/sh\necho $MODE \"$@\"; cat *.out", is_executable = True)
    return [
        DefaultInfo(executable = script, runfiles = ctx.runfiles(files = ctx.files.srcs)),
        testing.TestEnvironment({"MODE": ctx.attr.mode}),
    ]

check_test = rule(_check, test = True, attrs = {
    "mode": attr.string(),
    "srcs": attr.label_list(allow_files = True),
})
