# The workspace of build_events.rs, which replaces DIR by a directory that it shares with the actions.
load(":events.bzl", "action", "script_test")

action(name = "one", command = "echo 1 >$1")

action(name = "two", command = "echo 2 >$1")

action(name = "broken", command = "printf 'a.c:1: \\033[31merror\\033[0m: <%s>\\n' expected >&2; exit 1")

action(name = "invalid")

action(
    name = "waits",
    command = "echo >DIR/started; until [ -e DIR/go ]; do sleep 0.1; done; echo >$1",
    tags = ["no-cache"],
)

script_test(name = "passes", script = "#!/bin/sh\ntouch $TEST_SHARD_STATUS_FILE", shard_count = 2)

script_test(name = "fails", script = "#!/bin/sh\necho expected 1 but got 2; exit 1")

script_test(
    name = "flakes",
    flaky = True,
    script = "#!/bin/sh\n[ -e DIR/ran ] || { echo >DIR/ran; echo bad luck; exit 1; }",
)
