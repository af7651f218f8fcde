# Runs the command $1 as a genrule does. Then prints the files that it left, each ended by a NUL:
# directories and special files, symlinks, executable files, and the contents of all files. A symlink
# that Bazel made for an input counts as a file.
exec 3>&2 2>/dev/null # what this shell says has process ids
/bin/bash -c "set -euo pipefail
$1" 2>&3 3>&-
code=$?
printf '\0files\0'
find . -mindepth 1 ! -type f ! -type l -printf '%y %p\0'
find . -type l ! -lname '/workspace/*' -printf 'l %p -> %l\0'
find . \( -type f -o -lname '/workspace/*' \) -executable -printf 'x %p\0'
find . \( -type f -o -lname '/workspace/*' \) -exec sha256sum -z {} +
exit $code
