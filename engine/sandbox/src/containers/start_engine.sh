# shellcheck shell=sh
# Starts dockerd at /var/run/docker.sock, and waits until it serves. It runs as root of the action's
# namespaces, before the action's program.
PATH=/run/engine:$PATH:/usr/local/sbin:/usr/sbin:/sbin
log=/run/engine/log
if ! command -v dockerd >/dev/null; then
  echo "sandbox: init-dockerd needs dockerd in the action's PATH, from the toolchain or its image" >&2
  exit 1
fi
mkdir /run/engine || exit 1

# A cgroup with processes can't give controllers to its children.
has_cgroups() {
  read -r controllers </sys/fs/cgroup/cgroup.controllers && [ "$controllers" ] &&
    mkdir /sys/fs/cgroup/action || return
  for pid in 1 $PPID $$; do echo "$pid" >/sys/fs/cgroup/action/cgroup.procs || return; done
  for name in $controllers; do echo "+$name" >/sys/fs/cgroup/cgroup.subtree_control || return; done
} 2>/dev/null

# The sandbox denies nftables, and the kernel may lack the older interface.
has_iptables() {
  iptables-legacy -t nat -L && ln -s "$(command -v iptables-legacy)" /run/engine/iptables
} >/dev/null 2>&1

has_iptables || set -- --iptables=false
if has_cgroups; then
  # Docker gives containers a lower OOM score than an action may have.
  cat >/run/engine/runc <<END
#!/bin/sh
for argument; do
  [ "\$last" != --bundle ] || sed -i 's/,"oomScoreAdj":-*[0-9]*//' "\$argument/config.json"
  [ "\$last" != --process ] || sed -i 's/,"oomScoreAdj":-*[0-9]*//' "\$argument"
  last=\$argument
done
exec "$(command -v runc)" "\$@"
END
  chmod +x /run/engine/runc
else
  set -- "$@" --rootless
fi
: >$log
dockerd "$@" </dev/null >$log 2>&1 &
until grep -q 'API listen on' $log; do
  if ! kill -0 $! 2>/dev/null; then
    echo 'sandbox: dockerd did not start:' >&2
    tail -n 20 $log >&2
    exit 1
  fi
  sleep 0.02
done
