# Runs a command in Bazel's sandbox, with the flags and variables that Bazel 4.2.3 gives it for an
# action without a network. The exec root is $0.
mount --bind "$0" /rf-exec-7q2k
exec setpriv --reuid 1000 --regid 1000 --clear-groups env -i "PATH=$PATH" TMPDIR=/tmp \
  /usr/share/bazel/linux-sandbox -W /rf-exec-7q2k -T 120 -t 15 \
  -w /rf-exec-7q2k -w /tmp -w /dev/shm -e /tmp -N -- "$@"
