# A rule whose tool can run as a persistent worker: its arguments stand in a file.

def _named_file(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".txt")
    arguments = ctx.actions.args()
    arguments.add("write %s %s" % (out.path, ctx.label.name))
    arguments.use_param_file("@%s", use_always = True)
    arguments.set_param_file_format("multiline")
    ctx.actions.run(
        outputs = [out],
        executable = ctx.executable.tool,
        arguments = [arguments],
        execution_requirements = {"supports-workers": "1"},
        mnemonic = "NamedFile",
    )
    return [DefaultInfo(files = depset([out]), runfiles = ctx.runfiles([out]))]

named_file = rule(
    implementation = _named_file,
    attrs = {"tool": attr.label(executable = True, cfg = "exec", mandatory = True)},
)
