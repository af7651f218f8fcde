# shellcheck shell=sh
# Connects the network /run/user/0/network to the host's. The arguments are the ports of the host's
# loopback to forward, and `true` if the action can do without a network where pasta is absent.
ports=${1:-none} is_optional=$2
log=/run/engine/network.log
fail() {
  echo "$1" >>$log
  [ "$is_optional" != true ] || exit 0
  echo "sandbox: init-dockerd with a network needs $1" >&2
  exit 1
}
command -v pasta >/dev/null ||
  fail "pasta (the package passt) in the action's PATH, from the toolchain or its image"
is_optional=false
true 2>/dev/null <>/dev/net/tun || fail 'the device /dev/net/tun, with the mode 0666'

# Link-local addresses hide no host of the operator's network. No port of the action is published
# on the host, where it would collide with those of other actions.
dns=169.254.2.3
pasta --quiet --runas 0:0 --netns /run/user/0/network --no-netns-quit --config-net \
  --ns-ifname eth0 --address 169.254.2.1 --netmask 29 --gateway 169.254.2.2 --dns-forward $dns \
  --tcp-ports none --udp-ports none --tcp-ns "$ports" --udp-ns none </dev/null >$log 2>&1 ||
  fail "pasta, which did not start: $(tail -n 1 $log)"

# A resolver on the host's loopback, such as systemd's, is at another address here.
sed "s/^nameserver[[:space:]]*127\..*/nameserver $dns/" /etc/resolv.conf >/run/engine/resolv.conf
