"""Chains of remote actions that last as long as the test needs them."""

def _chain(ctx):
    previous = []
    for index in range(ctx.attr.length):
        seconds = ctx.actions.declare_file("%s-%d.seconds" % (ctx.attr.name, index))
        output = ctx.actions.declare_file("%s-%d.txt" % (ctx.attr.name, index))

        # The test shortens the remaining actions through a file that Bazel does not know.
        ctx.actions.run(
            executable = "/bin/cp",
            arguments = [ctx.var["seconds_file"], seconds.path],
            inputs = previous,
            outputs = [seconds],
            use_default_shell_env = True,
            execution_requirements = {"no-remote": "1"},
        )
        script = 'sleep $(cat $2); { cat ${3:-/dev/null}; echo $0; } >$1'
        ctx.actions.run(
            executable = "/bin/sh",
            arguments = ["-ec", script, output.basename, output.path, seconds.path] +
                        [file.path for file in previous],
            inputs = previous + [seconds],
            outputs = [output],
            env = {"PATH": "/bin"},
            mnemonic = "Append",
        )
        previous = [output]
    return DefaultInfo(files = depset(previous))

chain = rule(_chain, attrs = {"length": attr.int()})
