# Outputs that are large, many, executable, directories or symlinks, and the tests that look.
load(":rules.bzl", "linked", "listing", "page_tree")

# Over the batch limit of any node, so it goes by ByteStream.
genrule(
    name = "large",
    outs = ["large.txt"],
    cmd = "seq 1 1300000 > $@",
)

genrule(
    name = "large_source",
    srcs = [":large"],
    outs = ["large.cc"],
    cmd = "$(location //tools:embed) large < $< > $@",
    tools = ["//tools:embed"],
)

cc_library(
    name = "large_embedded",
    srcs = ["large.cc"],
)

cc_test(
    name = "large_test",
    size = "small",
    srcs = ["large_test.cc"],
    deps = [":large_embedded"],
)

genrule(
    name = "many",
    outs = ["many/part-%d" % part for part in range(60)],
    cmd = "for out in $(OUTS); do basename $$out > $$out; done",
)

genrule(
    name = "empty",
    outs = ["empty.txt"],
    cmd = "touch $@",
)

genrule(
    name = "script",
    outs = ["script.sh"],
    cmd = "printf '#!/bin/sh\\necho made by an action\\n' > $@",
    executable = True,
)

linked(name = "pair")

page_tree(
    name = "pages",
    pages = 150,
    script = "pages.sh",
)

listing(
    name = "contents",
    trees = [
        ":empty",
        ":many",
        ":pages",
        ":pair",
    ],
)

[sh_test(
    name = name + "_test",
    size = "small",
    srcs = [name + "_test.sh"],
    args = ["$(locations %s)" % data for data in looks_at],
    data = looks_at,
) for name, looks_at in {
    "contents": [":contents"],
    "pages": [":pages"],
    "pair": [":pair"],
    "script": [":script"],
}.items()]
