# Files written by a persistent worker. tests/e2e/bazel/mod.rs copies worker.py here.
load(":rules.bzl", "named_file")

sh_binary(
    name = "worker",
    srcs = ["worker.py"],
)

WORDS = ["word-%d" % number for number in range(12)]

[named_file(
    name = word,
    tool = ":worker",
) for word in WORDS]

sh_test(
    name = "words_test",
    size = "small",
    srcs = ["words_test.sh"],
    args = ["$(locations %s)" % word for word in WORDS],
    data = WORDS,
)
