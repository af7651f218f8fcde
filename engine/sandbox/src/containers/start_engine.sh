# shellcheck shell=sh
# Starts dockerd at /var/run/docker.sock, and waits until it serves. It runs as root of the action's
# namespaces, before the action's program. Its argument is the text of runc.sh.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
log=/run/engine/log
if ! command -v dockerd >/dev/null; then
  echo "sandbox: init-dockerd needs dockerd in the action's PATH, from the toolchain or its image" >&2
  exit 1
fi
mkdir /run/engine/real || exit 1
ln -s "$(command -v runc)" /run/engine/real/runc 2>/dev/null
printf %s "$1" >/run/engine/runc && chmod +x /run/engine/runc && shift || exit 1
PATH=/run/engine:$PATH

# A cgroup with processes can't give controllers to its children.
delegate_cgroups() {
  read -r controllers </sys/fs/cgroup/cgroup.controllers && [ "$controllers" ] &&
    mkdir /sys/fs/cgroup/action || return
  # The list also has `cat`, which has ended by then.
  pids=$(cat /sys/fs/cgroup/cgroup.procs)
  for pid in $pids; do echo "$pid" >/sys/fs/cgroup/action/cgroup.procs; done
  for name in $controllers; do echo "+$name" >/sys/fs/cgroup/cgroup.subtree_control || return; done
} 2>/dev/null

# The sandbox denies nftables, and the kernel may lack the older interface.
link_legacy() {
  "$1-legacy" -t nat -L && ln -s "$(command -v "$1-legacy")" "/run/engine/$1"
} >/dev/null 2>&1

# Starts a daemon, and waits for a text in its log. The action's timeout limits the wait.
start() { # TEXT COMMAND...
  text=$1
  shift
  "$@" </dev/null >>$log 2>&1 &
  until grep -qs "$text" $log; do
    if ! kill -0 $! 2>/dev/null; then
      echo "sandbox: $1 did not start:" >&2
      tail -n 20 $log >&2
      exit 1
    fi
    sleep 0.02
  done
}

delegate_cgroups
link_legacy iptables || set -- --iptables=false
link_legacy ip6tables || set -- "$@" --ip6tables=false
# dockerd would give it only 15 s, which a busy machine can exceed.
if command -v containerd >/dev/null; then
  cat >/run/engine/containerd.toml <<END
version = 2
root = "/var/lib/docker/containerd/daemon"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
END
  start 'successfully booted' containerd --config /run/engine/containerd.toml
  set -- "$@" --containerd /run/containerd/containerd.sock
fi
start 'API listen on' dockerd "$@"
