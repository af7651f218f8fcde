# Starts Kubernetes in the namespaces of scripts/test-kubernetes: the control plane, one kubelet with
# the static CPU manager, containerd, kube-proxy, CoreDNS, and a registry. Everything ends with the
# calling shell. `state` is the directory for all files.

tools=$HOME/.local/share/ringforge/kubernetes-1.34
export PATH=$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:$PATH:/usr/sbin
export KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/kubectl
export HELM_CACHE_HOME=$state/helm HELM_CONFIG_HOME=$state/helm HELM_DATA_HOME=$state/helm
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

node_address=10.200.0.1 pod_network=10.201.0.0/24 service_network=10.202.0.0/24
registry=$node_address:5000

# Retries a command until it succeeds. The limit is far beyond what a busy machine needs.
eventually() {
  local deadline=$((SECONDS + 300))
  until "$@"; do
    ((SECONDS < deadline)) || fail "timed out waiting for: $*"
    sleep 1
  done
}

daemon() { "$@" >"$state/logs/$1.log" 2>&1 </dev/null & }

# Gives the cluster its own network, /run, /var and /etc/resolv.conf.
isolate() {
  local directory setting file
  # The kubelet needs shared mounts. unshare(1) has made them private, so none reaches the machine.
  mount --make-rshared /
  hostname test-node
  mount_sys
  mount -t tmpfs run /run
  for directory in lib log; do
    mkdir -p "$state/var/$directory"
    mount --bind "$state/var/$directory" /var/$directory
  done
  # These sysctls belong to the whole machine, and the kubelet writes each that has another value.
  for setting in kernel/{panic=10,panic_on_oops=1,keys/root_maxkeys=1000000,keys/root_maxbytes=25000000} \
    vm/{overcommit_memory=1,panic_on_oom=0}; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
  ip link set lo up
  ip link add uplink up type bridge
  ip address add $node_address/24 dev uplink
  ip route add default dev uplink
  echo 1 >/proc/sys/net/ipv4/ip_forward
  # With systemd-resolved the file is a symlink into the /run that is now empty.
  file=$(realpath -m /etc/resolv.conf)
  [[ $file != /run/* ]] || install -D /dev/null "$file"
  echo "nameserver $node_address" >/run/resolv.conf
  mount --bind /run/resolv.conf "$file"
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 24)
  echo "$token,tester,1,system:masters" >"$state/tokens.csv"
  openssl genrsa -out "$state/service-accounts.key" 2048
  kubectl config set-cluster test --server "https://$node_address:6443" --insecure-skip-tls-verify
  kubectl config set-credentials tester --token "$token"
  kubectl config set-context test --cluster test --user tester
  kubectl config use-context test
  daemon etcd --data-dir "$state/etcd" --unsafe-no-fsync
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node_address \
    --cert-dir "$state/pki" --token-auth-file "$state/tokens.csv" --authorization-mode RBAC \
    --service-account-{key,signing-key}-file="$state/service-accounts.key" \
    --service-account-issuer test --service-cluster-ip-range $service_network \
    --kubelet-preferred-address-types InternalIP --allow-privileged --feature-gates HPAScaleToZero=true
}

start_runtime() {
  mkdir "$state/cni"
  jq -n --arg subnet $pod_network '{cniVersion: "0.4.0", name: "pods", plugins: [{type: "bridge",
    bridge: "cni0", isDefaultGateway: true, hairpinMode: true, ipam: {type: "host-local", $subnet}}]}' \
    >"$state/cni/pods.conflist"
  cat >"$state/containerd.toml" <<END
version = 2
# It would create /opt/containerd on the machine.
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/busybox:test"
  disable_apparmor = true
  disable_hugetlb_controller = true
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "$tools/debian/usr/lib/cni"
  conf_dir = "$state/cni"
END
  daemon containerd --config "$state/containerd.toml"
  cat >"$state/registry.yaml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: $state/registry}}
http: {addr: "$registry"}
END
  daemon docker-registry serve "$state/registry.yaml"
}

# Loads the stock image of BINARY into containerd, and busybox into containerd and the registry.
load_images() { # BINARY
  local root=$state/busybox container applet
  local buildah=(buildah --storage-driver vfs --root "$state/buildah" --runroot /run/buildah)
  mkdir -p "$root/bin"
  cp "$(find "$tools/debian" -path '*/bin/busybox' -type f)" "$root/bin"
  for applet in $("$root/bin/busybox" --list); do
    [[ $applet == busybox ]] || ln -s busybox "$root/bin/$applet"
  done
  container=$("${buildah[@]}" from scratch)
  "${buildah[@]}" copy "$container" "$root" /
  "${buildah[@]}" config --env PATH=/bin --cmd 'sleep inf' "$container"
  "${buildah[@]}" commit "$container" busybox
  "${buildah[@]}" push busybox "docker-archive:$state/busybox.tar:localhost/busybox:test"
  eventually "${buildah[@]}" push --tls-verify=false busybox "docker://$registry/busybox:test"
  eventually ctr -n k8s.io images import "$state/busybox.tar"
  ctr -n k8s.io images import "$(scripts/build-image "$1" "$state")"
  local name
  name=ringforge:$("$1" --version | cut -d ' ' -f 2)
  ctr -n k8s.io images tag "$name" "docker.io/library/$name"
  ctr -n k8s.io images import "$(scripts/build-image "${RINGFORGE_EARLIER_BINARY:-$1}" "$state" earlier)"
  ctr -n k8s.io images tag ringforge:earlier docker.io/library/ringforge:earlier
}

start_node() {
  # The CPU manager keeps a whole CPU for the 100m, but pods may still request all the rest.
  cat >"$state/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
clusterDNS: [$node_address]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cpuManagerPolicy: static
kubeReserved: {cpu: 100m}
evictionHard: {memory.available: 50Mi}
failCgroupV1: false
failSwapOn: false
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
oomScoreAdj: 0
resolvConf: ""
syncFrequency: 10s
volumePluginDir: $state/volume-plugins
END
  cat >"$state/Corefile" <<END
cluster.local {
  bind $node_address
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
}
END
  local controller=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
  daemon kube-controller-manager "${controller[@]}" --root-ca-file "$state/pki/apiserver.crt" \
    --service-account-private-key-file "$state/service-accounts.key" --pvclaimbinder-sync-period 2s \
    --flex-volume-plugin-dir "$state/volume-plugins" --horizontal-pod-autoscaler-sync-period 2s
  daemon kube-scheduler "${controller[@]}"
  daemon kubelet --kubeconfig "$KUBECONFIG" --config "$state/kubelet.yaml" --node-ip $node_address
  # With 0 it leaves the machine's conntrack sysctls alone.
  daemon kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr $pod_network --masquerade-all \
    --oom-score-adj 0 --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0
  daemon coredns -conf "$state/Corefile"
}

start_cluster() { # BINARY
  start_control_plane
  start_runtime
  load_images "$1"
  eventually kubectl get --raw /readyz
  kubectl create -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
END
  start_node
  eventually kubectl wait --for condition=Ready node/test-node
}
