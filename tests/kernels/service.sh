# shellcheck shell=bash
# Checks a node under systemd on an emulated machine (guest.sh): the packaged unit as root and as an
# ordinary user, and a node that shares its cgroup with a wrapper.
set -euo pipefail

failures=0
unit_cgroup=/sys/fs/cgroup/system.slice/ringforge.service

# The command's output, followed by a line "status N", must match the regular expression.
expect() { # WHAT PATTERN COMMAND...
  local output status=0
  output=$("${@:3}" 2>&1) || status=$?
  output+=$'\n'"status $status"
  if [[ $output =~ $2 ]]; then
    echo "service: $1 ... ok"
  else
    printf 'service: %s ... FAILED\n%s\n' "$1" "$output"
    failures=$((failures + 1))
  fi
}

action() { ringforge run --do-not-cache "$@"; }

allocate() { # LIMIT MIB
  action --platform "memory=$1" -- dd if=/dev/zero of=/dev/null "bs=$2M" count=1 iflag=fullblock
}

# Runs doctor beside a shell in a cgroup that is not delegated, as in a login session.
doctor_in_shell() { systemd-run --quiet --scope sh -c 'ringforge doctor; exit $?'; }

# Starts the packaged unit on an empty store, with these lines added to its [Service] section.
start_unit() {
  systemctl stop ringforge
  find /var/lib/ringforge -mindepth 1 -delete
  mkdir -p /run/systemd/system/ringforge.service.d
  printf '%s\n' '[Service]' "$@" >/run/systemd/system/ringforge.service.d/test.conf
  systemctl daemon-reload
  systemctl start ringforge || { journalctl --output cat --unit ringforge && return 1; }
}

check_actions() { # NAME
  rm -rf outputs
  expect "$1: an action changes its inputs" 'status 0$' action --input inputs --output moved \
    --download outputs -- sh -c 'mv tree moved && echo new >>moved/1 && ln moved/2 moved/link'
  expect "$1: its outputs arrive" $'^1\nnew\n2\nstatus 0$' cat outputs/moved/{1,link}
  expect "$1: an action fits its memory limit" 'status 0$' allocate 64MiB 32
  expect "$1: an action is killed at its memory limit" 'out of memory.*status 137$' allocate 32MiB 64
}

check_as_root() {
  local pid
  start_unit Environment=RINGFORGE__SANDBOX__CGROUPS=required Environment=RINGFORGE__CPUS__DATA=0,1
  check_actions root
  expect 'an action sees its limits' $'\n33554432\n50000 100000\n9\n' action --platform memory=32MiB \
    --platform cpus=0.5 --platform processes=9 -- cat /sys/fs/cgroup/{memory,cpu,pids}.max
  expect 'the node has the CPU weight of its two cores' $'^200\n' cat "$unit_cgroup/node/cpu.weight"
  expect 'doctor reports the limits of the running node' \
    'ok +cgroups +v2, limits for memory, processes, cpus \(the running node' doctor_in_shell
  expect 'reload' 'status 0$' systemctl reload ringforge
  pid=$(systemctl show --value --property MainPID ringforge)
  kill -KILL "$pid"
  expect 'the killed node exits' 'status 0$' timeout 3m tail --pid "$pid" --follow /dev/null
  expect 'limits apply after a crash' 'out of memory.*status 137$' allocate 32MiB 64
  expect 'stop' 'status 0$' systemctl stop ringforge
  expect 'the unit ends cleanly' $'^success\n' systemctl show --value --property Result ringforge
  expect 'doctor does not judge a stopped service by its own cgroup' \
    'warning +cgroups +unknown for a service' doctor_in_shell
}

check_without_root() {
  start_unit User=nobody Group=nogroup Environment=RINGFORGE__SANDBOX__CGROUPS=required
  check_actions 'without root'
}

check_under_wrapper() {
  local wrapper=(NotifyAccess=all WatchdogSec=0 KillMode=control-group ExecStart=
    'ExecStart=/bin/sh -c "ringforge serve --config /etc/ringforge/config.yaml | cat"')
  start_unit "${wrapper[@]}"
  expect 'limits apply under a wrapper' 'out of memory.*status 137$' allocate 32MiB 64
  start_unit "${wrapper[@]}" Delegate=no
  expect 'doctor reports a running node without cgroups' 'warning +cgroups +the running node' doctor_in_shell
  systemctl stop ringforge
  journalctl --sync
  expect 'without delegation the node names the wrapper and the fix' \
    'is not delegated and also holds process [0-9]+ sh; .*Delegate=yes' journalctl --output cat --unit ringforge
}

cd "$(mktemp -d)"
mkdir -p store inputs/tree /var/lib/ringforge
mount --bind store /var/lib/ringforge
for number in {1..100}; do echo "$number" >"inputs/tree/$number"; done
check_as_root
check_without_root
check_under_wrapper
((failures == 0))
