#!/bin/bash
# Each file holds its own name.
set -euo pipefail
[ $# -eq 12 ]
for file in "$@"; do [ "$(cat "$file").txt" = "${file##*/}" ]; done
