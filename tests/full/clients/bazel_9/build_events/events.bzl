"""Rules for the workspace of build_events.rs."""

def _action(ctx):
    if not ctx.attr.command:
        fail("a command is needed")
    out = ctx.actions.declare_file(ctx.attr.name + ".out")
    ctx.actions.run_shell(
        outputs = [out],
        arguments = [out.path],
        command = ctx.attr.command,
        execution_requirements = {tag: "" for tag in ctx.attr.tags},
        use_default_shell_env = True,
    )
    return DefaultInfo(files = depset([out]))

action = rule(_action, attrs = {"command": attr.string()})

def _script(ctx):
    script = ctx.actions.declare_file(ctx.attr.name + ".sh")
    ctx.actions.write(script, ctx.attr.script, is_executable = True)
    return DefaultInfo(executable = script)

script_test = rule(_script, test = True, attrs = {"script": attr.string()})
