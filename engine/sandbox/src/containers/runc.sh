#!/bin/sh
# Removes from a container's configuration what the sandbox does not allow, and runs the real runc.
# Docker writes that JSON without spaces, so a pattern with a bare quote matches inside no string.

# Prints sed commands that lower a container's limits to those of the action.
clamp_limits() {
  grep -o '"RLIMIT_[A-Z]*","hard":[0-9]*,"soft":[0-9]*' "$1" |
    while IFS=,: read -r type _ hard _ soft; do
      case $type in
        *CORE*) name='core file size' ;;
        *FSIZE*) name='file size' ;;
        *MEMLOCK*) name='locked memory' ;;
        *MSGQUEUE*) name='msgqueue size' ;;
        *NICE*) name='nice priority' ;;
        *NOFILE*) name='open files' ;;
        *NPROC*) name='processes' ;;
        *RTPRIO*) name='realtime priority' ;;
        *SIGPENDING*) name='pending signals' ;;
        *) continue ;;
      esac
      limit=$(sed -n "s/^Max $name  *[^ ]*  *\([0-9]*\).*/\1/p" /proc/self/limits)
      [ "$limit" ] || continue
      # The value for "unlimited" is too large for the shell.
      [ "$hard" -le "$limit" ] 2>/dev/null || hard=$limit
      [ "$soft" -le "$limit" ] 2>/dev/null || soft=$limit
      echo "s/$type,[^}]*/$type,\"hard\":$hard,\"soft\":$soft/"
    done
}

edits() {
  clamp_limits "$1"
  # Docker gives containers a lower OOM score than an action may have.
  echo 's/,"oomScoreAdj":-*[0-9]*//'
  # Without a path of its own, a container stays in the action's cgroup.
  [ -d /sys/fs/cgroup/action ] || echo 's/,"cgroupsPath":"[^"]*"//'
  # These flags are locked, and runc 1.1 would try to clear them for `--init`.
  echo 's/docker-init","options":\[/&"nosuid","nodev",/'
  # Root may not mount a new /proc of the sandbox's processes, as `--pid host` asks.
  echo '/{"type":"pid"/!s|"proc","source":"proc","options":\[|"bind","source":"/proc","options":["rbind",|'
}

previous=
for argument; do
  case $previous in
    --bundle) sed -i "$(edits "$argument/config.json")" "$argument/config.json" ;;
    --process) sed -i "$(edits "$argument")" "$argument" ;;
  esac
  previous=$argument
done
exec /run/engine/real/runc "$@"
