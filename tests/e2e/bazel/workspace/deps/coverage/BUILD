# Two targets that have to exist.
filegroup(
    name = "coverage_report_generator",
    visibility = ["//visibility:public"],
)

sh_binary(
    name = "lcov_merger",
    srcs = ["lcov_merger.sh"],
    visibility = ["//visibility:public"],
)
