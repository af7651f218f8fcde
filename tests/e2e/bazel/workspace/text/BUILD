# Libraries written by hand whose headers are included across, and the programs made of them.
package(default_visibility = ["//visibility:public"])

cc_library(
    name = "view",
    hdrs = ["view.h"],
)

[cc_library(
    name = name,
    srcs = [name + ".cc"],
    hdrs = [name + ".h"],
    deps = deps,
) for name, deps in {
    "fold": [":view"],
    "split": [":view"],
    "count": [":fold", ":split"],
    "wrap": [":split"],
    "report": [":count", ":wrap"],
}.items()]

[cc_test(
    name = name + "_test",
    size = "small",
    srcs = [name + "_test.cc"],
    linkstatic = static,
    deps = [":" + name],
) for name, static in {
    "fold": True,
    "split": False,
    "count": True,
    "wrap": False,
}.items()]

cc_test(
    name = "threads_test",
    size = "small",
    srcs = ["threads_test.cc"],
    linkopts = ["-pthread"],
    shard_count = 2,
    deps = [":fold"],
)

cc_binary(
    name = "words",
    srcs = ["words.cc"],
    deps = [":report"],
)

cc_binary(
    name = "words_shared",
    srcs = ["words.cc"],
    linkstatic = False,
    deps = [":report"],
)

genrule(
    name = "words_report",
    srcs = ["poem.txt"],
    outs = ["poem.report"],
    cmd = "$(location :words) < $(location poem.txt) > $@",
    tools = [":words"],
)

[sh_test(
    name = program + "_test",
    size = "small",
    srcs = ["words_test.sh"],
    args = [
        "$(location :%s)" % program,
        "$(location poem.txt)",
        "$(location poem.report.golden)",
        "$(location :words_report)",
    ],
    data = [
        "poem.report.golden",
        "poem.txt",
        ":words_report",
        ":" + program,
    ],
) for program in [
    "words",
    "words_shared",
]]
