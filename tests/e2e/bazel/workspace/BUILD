# The root of the workspace holds no targets of its own.
