load(":rules.bzl", "chain")

[chain(
    name = name,
    length = 60,
) for name in ["a", "b", "c", "d", "e", "f"]]
