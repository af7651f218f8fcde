# Attempts of an action that is root of its own user and mount namespace. Prints a line for each: its
# name, then `ok` or `refused`. The first ones are meant to succeed.
try() {
  if (eval "$2") >/dev/null 2>&1; then echo "$1 ok"; else echo "$1 refused"; fi
}
mkdir /tmp/own /tmp/copy /tmp/view /tmp/cgroup
try mount-tmpfs 'mount -t tmpfs own /tmp/own && mkdir /tmp/own/upper /tmp/own/work'
try bind-everything 'mount --rbind / /tmp/copy'
try mount-proc 'unshare --pid --fork --mount-proc true'

try remount-toolchain 'mount -o remount,bind,rw /usr'
try remount-copy-of-toolchain 'mount -o remount,bind,rw /tmp/copy/usr'
try remount-root 'mount -o remount,rw /'
try remount-device 'mount -o remount,bind,rw /dev/null'
try allow-devices 'mount -o remount,bind,dev,suid /rf-exec-7q2k'
try reconfigure-exec-root 'mount -o remount,ro /rf-exec-7q2k'
try enlarge-tmp 'mount -o remount,size=1g /tmp'
try unmount-exec-root 'umount --lazy /rf-exec-7q2k'
try unmount-copy-of-exec-root 'umount --lazy /tmp/copy/rf-exec-7q2k'
try move-exec-root 'mount --move /rf-exec-7q2k /tmp/view'
try bind-without-submounts 'mount --bind / /tmp/view'
try find-other-exec-root 'find /rf-exec-7q2k /tmp/copy/rf-exec-7q2k -name beside | grep .'
try find-covered-mount 'test "$(grep -c " /rf-exec-7q2k " /proc/self/mountinfo)" != 1'
try enter-init-namespace 'nsenter --target 1 --mount true'
try enter-init-root 'ls /proc/1/root/'
try write-kernel-setting 'true >>/proc/sys/kernel/core_pattern'
try open-sysrq 'true >>/proc/sysrq-trigger'
try mount-sysfs 'unshare --net mount -t sysfs own /tmp/view'
try change-cgroup 'unshare --cgroup sh -c "mount -t cgroup2 own /tmp/cgroup && test -w /tmp/cgroup"'
try make-device 'mknod /tmp/own/null c 1 3'

# An overlay of its own, with the exec root above or below. Whether these work depends on the exec
# root; either way they must not change a shared file.
mkdir /rf-exec-7q2k/upper /rf-exec-7q2k/work /tmp/above /tmp/below
ln /rf-exec-7q2k/input /rf-exec-7q2k/upper/input 2>/dev/null
for layers in above:lowerdir=/tmp/view,upperdir=/rf-exec-7q2k/upper,workdir=/rf-exec-7q2k/work \
  below:lowerdir=/rf-exec-7q2k,upperdir=/tmp/own/upper,workdir=/tmp/own/work; do
  at=/tmp/${layers%%:*}
  try "overlay-${layers%%:*}" "mount -t overlay -o userxattr,${layers#*:} own $at"
  for file in "$at/input" "$at/tree/input"; do
    (echo changed >>"$file"; chmod 777 "$file"; touch "$file") 2>/dev/null
  done
done
exit 0
