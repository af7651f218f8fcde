# 24 generated libraries, a test for each layer, a program that prints the topmost row.
load(":grid.bzl", "grid")

cc_library(
    name = "ground",
    srcs = ["ground.cc"],
    hdrs = ["ground.h"],
)

grid(
    layers = 3,
    width = 8,
)

cc_binary(
    name = "top_row",
    srcs = ["top_row.cc"],
    deps = [":cell_2_%d" % column for column in range(8)],
)

sh_test(
    name = "top_row_test",
    size = "small",
    srcs = ["top_row_test.sh"],
    args = ["$(location :top_row)"],
    data = [":top_row"],
)
