# shellcheck shell=bash disable=SC2034
# Functions and variables that all scripts share. Sourcing this file also handles --help.

script=$(realpath "$0")
repository=$(dirname "$(dirname "$script")")
tools=${HOME:-}/.local/share/ringforge # where scripts/install puts what is not a Debian package
PATH=$PATH:${HOME:-}/.cargo/bin

# Prints the comment at the top of the script, then the output of its `usage_details`, if defined.
usage() {
  sed -n '2,/^[^#]/s/^# \?//p' "$script"
  if declare -F usage_details >/dev/null; then usage_details; fi
}

warn() { echo "${script##*/}: $*" >&2; }

fail() {
  warn "$@"
  exit 1
}

usage_error() {
  warn "$@"
  echo >&2
  usage >&2
  exit 2
}

# Checks the positional arguments of a script that has no options.
expect_arguments() { # MIN MAX ARGUMENT...
  local argument
  for argument in "${@:3}"; do
    [[ $argument != -* ]] || usage_error "unknown option: $argument"
  done
  (($# - 2 >= $1)) || usage_error "missing argument"
  (($# - 2 <= $2)) || usage_error "unexpected argument: ${*:$2 + 3:1}"
}

# These two print the absolute path, which stays valid after the script changes its directory.
existing_file() {
  [[ -f $1 ]] || usage_error "no such file: $1"
  realpath -- "$1"
}

existing_directory() {
  [[ -d $1 ]] || usage_error "no such directory: $1"
  realpath -- "$1"
}

require_root() { [[ $EUID == 0 ]] || fail "must run as root $1"; } # REASON

has_program() { type -P "$1" >/dev/null; }

# Inspects a binary, which may be for another architecture than this machine's. Sets:
#   architecture, machine   Debian's and the kernel's name of its architecture
#   sysroot                 the root of its libraries; empty for a native binary
#   run                     the command that runs it, through qemu if necessary
inspect_binary() { # BINARY
  case $(od -An -tu1 -j 18 -N 1 "$1") in # e_machine in the ELF header
    *62) architecture=amd64 machine=x86_64 ;;
    *183) architecture=arm64 machine=aarch64 ;;
    *) fail "$1 is not a binary for amd64 or arm64" ;;
  esac
  sysroot='' run=("$1")
  if [[ $machine != "$(uname -m)" ]]; then
    sysroot=$tools/$architecture
    run=("qemu-$machine-static" -L "$sysroot" "$1")
  fi
}

source_version() { sed -n 's/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml" | head -n 1; }

binary_version() { "${run[@]}" --version | cut -d ' ' -f 2; } # after inspect_binary

for argument; do
  if [[ $argument == -h || $argument == --help ]]; then
    usage
    exit 0
  fi
done
