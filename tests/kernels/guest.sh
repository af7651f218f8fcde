# shellcheck shell=bash
# Runs the parts that scripts/test-kernels selected, on its emulated machine. Stores and temporary
# files are on the file system under test.
set -euo pipefail
cd "$(dirname "$0")"

export TMPDIR=$PWD/disk RINGFORGE_BINARY=/usr/bin/ringforge
export RUSTC_BOOTSTRAP=1 # lets the test harness accept --report-time
source variables

# These take minutes under emulation. The first allows a hundredth of a CPU; service.sh checks the
# quota instead. The others repeat an action or wait for a timeout, which no kernel changes.
slow_tests=(a_cpu_quota_is_enforced a_spawner_that_does_not_answer many_actions_leave_no_cgroup
  a_sandbox_is_like_new_after_many_actions)

prepare_machine() {
  local filesystem selinux=off
  filesystem=$(grep -oP 'tests\.filesystem=\K\w+' /proc/cmdline)
  "mkfs.$filesystem" -q /dev/vdc >/dev/null
  mount --mkdir /dev/vdc "$TMPDIR"
  chmod 1777 "$TMPDIR" /tmp
  ip link set lo up
  modprobe tun # for containers with a network; the machine has no udev to load it
  if grep -qw security=selinux /proc/cmdline; then
    # Without a policy, inodes have no labels.
    [[ $(</sys/fs/selinux/enforce) == 0 && $(stat -c %C "$TMPDIR") == *_t:* ]]
    selinux=permissive
  fi
  echo "Linux $(uname -r), $filesystem, $(stat -fc %T /sys/fs/cgroup), SELinux $selinux"
}

run_tests() { # FILTER COMMAND...
  # The harness reports success if a filter matches nothing.
  if [[ $("${@:2}" --list "$1") != *': test'* ]]; then
    echo "no test matches $1"
    return 1
  fi
  "${@:2}" -Z unstable-options --report-time --show-output "${slow_tests[@]/#/--skip=}" "$1" 2>&1 |
    sed -u '/^successes:$/,/^\(failures:$\|test result:\)/{/SKIPPED\|^failures:$\|^test result:/!d}; /^$/d'
}

run_part() { # PART
  case $1 in
    service) bash service.sh ;;
    escape-user:*)
      run_tests "${1#*:}" env SANDBOX_TESTS_WITHOUT_ROOT=1 \
        setpriv --reuid nobody --regid nogroup --clear-groups ./escape
      ;;
    *) run_tests "${1#*:}" "./${1%%:*}" ;;
  esac
}

prepare_machine
failed=()
for part in $(<parts); do
  echo "---- [$SECONDS s] $part"
  run_part "$part" || failed+=("$part")
done
if dmesg | grep -A 30 -E '\] (WARNING: CPU|BUG:|kernel BUG|Oops)'; then failed+=("the kernel's log"); fi
if ((${#failed[@]} == 0)); then echo 'all parts passed'; else echo "failed parts: ${failed[*]}"; fi
stty -F /dev/ttyS1 sane # waits until the output is sent
