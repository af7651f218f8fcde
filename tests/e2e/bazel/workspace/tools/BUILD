# Programs that run inside of other actions, so they are inputs that must be executable.
package(default_visibility = ["//visibility:public"])

cc_library(
    name = "checksum",
    srcs = ["checksum.cc"],
    hdrs = ["checksum.h"],
)

cc_binary(
    name = "embed",
    srcs = ["embed.cc"],
    deps = [":checksum"],
)

cc_test(
    name = "checksum_test",
    size = "small",
    srcs = ["checksum_test.cc"],
    deps = [":checksum"],
)
