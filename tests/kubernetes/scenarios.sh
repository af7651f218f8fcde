# The scenarios of scripts/test-kubernetes. Each runs in a Kubernetes namespace of its name, with a
# release named ringforge, and uninstalls it at the end.

scenarios=(defaults volumes io-uring tls team gateway replicas executor farm stuck-upgrade build
  production batches zones team-upgrade)

# The last commit whose chart was released.
previous_release=ba114e3f
# The default pod of this chart cannot start without a seccomp profile on the node.
stuck_release=b26ff12a
chart=charts/ringforge
# Several nodes have to fit on two CPUs.
small=(--set resources.requests.cpu=100m --set resources.requests.memory=256Mi)
no_drain_delay=(--set drainDelaySeconds=0)
executor=(--set config.execution.enabled=true
  --set "config.sandbox.image_registries={$registry=http://$registry}")
action_image=docker://$registry/busybox:test

install_release() { helm install ringforge "$chart" --wait --timeout 5m "$@"; }

upgrade_release() {
  helm upgrade ringforge "$chart" "$@"
  kubectl rollout status statefulset/ringforge --timeout 5m
}

# A new Service takes a moment to reach kube-proxy and CoreDNS.
test_release() {
  eventually service_accepts
  helm test ringforge --logs
}

no_pods() { [[ -z $(kubectl get pods -l 'app.kubernetes.io/component in (node, executor)' -o name) ]]; }

uninstall_release() {
  helm uninstall ringforge
  eventually no_pods
}

service() { echo "ringforge.$namespace.svc.cluster.local"; }
service_accepts() { timeout 5 bash -c ": </dev/tcp/$(service)/8980"; }
pod_field() { kubectl get pod "$1" -o "jsonpath={$2}"; }
pod_log_has() { grep -E "$2" <<<"$(kubectl logs "$1")"; }
expect() { [[ $1 == "$2" ]] || fail "expected '$2', found '$1'"; }

# Creates a local volume in a directory of root's, for one claim of this namespace.
create_volume() { # CLAIM SIZE
  mkdir -p "$state/volumes/$namespace/$1"
  kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $namespace-$1}
spec:
  storageClassName: local
  claimRef: {namespace: $namespace, name: $1}
  capacity: {storage: $2}
  accessModes: [ReadWriteOnce]
  local: {path: $state/volumes/$namespace/$1}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]
END
}

# Stores random bytes through the HTTP port of a host, and prints their hash.
put_blob() { # HOST BYTES
  local hash
  head -c "$2" /dev/urandom >"$state/blob"
  hash=$(sha256sum <"$state/blob" | cut -c 1-64)
  curl -sSf --retry 20 --retry-all-errors --retry-delay 1 -T "$state/blob" "http://$1:8080/cas/$hash" >&2 &&
    echo "$hash"
}

has_blob() { [[ $(curl -sSf -m 20 "http://$1:8080/cas/$2" | sha256sum) == "$2  -" ]]; } # HOST HASH

replace_pod() {
  kubectl delete pod "$1"
  eventually kubectl wait --for condition=Ready "pod/$1"
}

# Installs the chart of a commit, with the image of RINGFORGE_EARLIER_BINARY.
install_earlier_chart() { # COMMIT [ARGUMENT...]
  mkdir -p "$state/$1"
  git archive "$1" $chart | tar -x -C "$state/$1"
  helm install ringforge "$state/$1/$chart" --set image.tag=earlier "${@:2}"
}

scenario_defaults() {
  local volume=$state/volumes/$namespace/data-ringforge-0
  step "default values: the pod starts on a new ext4 volume, under the policy \"restricted\""
  kubectl label namespace "$namespace" pod-security.kubernetes.io/enforce=restricted
  create_volume data-ringforge-0 20Gi
  mkfs.ext4 -q -E lazy_itable_init,lazy_journal_init "$state/disk" 20G
  mount -o loop,noinit_itable "$state/disk" "$volume"
  install_release
  expect "$(pod_field ringforge-0 '.spec.containers[0].securityContext.seccompProfile.type')" RuntimeDefault
  step "default values: helm test passes"
  test_release
  step "default values: other users can't enter the store"
  expect "$(find "$volume" -mindepth 1 -maxdepth 1 -type d -perm /o=rx)" ''
  step "default values: helm uninstall leaves only the claim and the finished test pod"
  uninstall_release
  expect "$(kubectl get all,pvc,pdb,configmap,secret,serviceaccount -o name \
    -l app.kubernetes.io/instance=ringforge | xargs)" 'pod/ringforge-test persistentvolumeclaim/data-ringforge-0'
}

# Writes twice as much as the 64Mi of a volume, and checks the size of its directory throughout.
overfill() { # DIRECTORY
  local hash used
  eventually service_accepts
  for _ in {1..32}; do
    hash=$(put_blob "$(service)" 4M)
    # du fails if the node evicts a file meanwhile.
    used=$({ du -sk "$1" || true; } | cut -f 1)
    ((used <= 64 * 1024)) || fail "$1 has $used KiB"
  done
  ((used > 16 * 1024)) || fail "$1 has only $used KiB"
  has_blob "$(service)" "$hash"
  last_blob=$hash
}

scenario_volumes() {
  local last_blob values=("${small[@]}" "${no_drain_delay[@]}" --set config.http.listen=0.0.0.0:8080
    --set config.store.lease=0s)
  step "storage.kind claim: the store stays within the claim on a larger local disk"
  create_volume data-ringforge-0 100Gi
  install_release "${values[@]}" --set storage.size=64Mi
  overfill "$state/volumes/$namespace/data-ringforge-0"
  uninstall_release
  step "storage.existingClaim: a new release finds the blobs, and stays within the claim"
  install_release "${values[@]}" --set storage.existingClaim=data-ringforge-0
  eventually has_blob "$(service)" "$last_blob"
  overfill "$state/volumes/$namespace/data-ringforge-0"
  uninstall_release
  step "storage.kind emptyDir: the store stays within the size limit"
  install_release "${values[@]}" --set storage.kind=emptyDir --set storage.size=64Mi
  overfill "/var/lib/kubelet/pods/$(pod_field ringforge-0 .metadata.uid)/volumes/kubernetes.io~empty-dir/data"
  uninstall_release
  step "storage.kind hostPath: the store stays within storage.size, and outlives its pod"
  install_release "${values[@]}" --set storage.kind=hostPath --set storage.size=64Mi
  overfill /var/lib/ringforge
  replace_pod ringforge-0
  eventually has_blob "$(service)" "$last_blob"
  uninstall_release
}

scenario_io_uring() {
  local values=("${small[@]}" "${no_drain_delay[@]}" --set storage.kind=emptyDir)
  step "a seccomp profile that refuses io_uring, as containerd 2 does: the cache uses epoll"
  mkdir -p /var/lib/kubelet/seccomp/test
  jq -n '{defaultAction: "SCMP_ACT_ALLOW", syscalls: [{action: "SCMP_ACT_ERRNO",
    names: ["io_uring_setup", "io_uring_enter", "io_uring_register"]}]}' \
    >/var/lib/kubelet/seccomp/test/no-io-uring.json
  install_release "${values[@]}" --set seccomp.localhostProfile=test/no-io-uring.json
  pod_log_has ringforge-0 epoll
  test_release
  step "seccomp.install: the cache gets the chart's profile and uses io_uring"
  upgrade_release "${values[@]}" --set seccomp.install=true --set seccomp.image=localhost/busybox:test
  pod_log_has ringforge-0 'io_uring +usable'
  expect "$(pod_field ringforge-0 '.spec.containers[0].securityContext.seccompProfile.type')" Localhost
  test_release
  uninstall_release
  rm -r /var/lib/kubelet/seccomp/ringforge
}

scenario_tls() {
  local pki=$state/tls new_key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90)
  step "TLS without client certificates: helm test passes"
  mkdir "$pki"
  openssl req -x509 "${new_key[@]}" -subj /CN=authority -keyout "$pki/ca.key" -out "$pki/ca.crt"
  openssl req -x509 "${new_key[@]}" -subj /CN=node -CA "$pki/ca.crt" -CAkey "$pki/ca.key" \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:ringforge.$namespace.svc" \
    -keyout "$pki/tls.key" -out "$pki/tls.crt"
  kubectl create secret generic node-tls --type kubernetes.io/tls --from-file="$pki/"{ca.crt,tls.crt,tls.key}
  install_release "${small[@]}" "${no_drain_delay[@]}" --set storage.kind=emptyDir --set tlsSecret=node-tls \
    --set config.tls.certificate=/etc/ringforge-tls/tls.crt --set config.tls.key=/etc/ringforge-tls/tls.key
  test_release
  uninstall_release
}

# Runs ringforge in the directory of a person, with that person's login.
as_person() { # NAME ARGUMENT...
  local home=$state/$namespace/$1
  mkdir -p "$home"
  env --chdir "$home" -u XDG_CONFIG_HOME HOME="$home" "$binary" "${@:2}"
}

apply_tokens() {
  kubectl create secret generic ringforge-auth --from-file "$state/$namespace/admin/ringforge-config/tokens" \
    --dry-run=client -o yaml | kubectl apply -f -
}

is_refused() { grep -i 'token' <<<"$(! as_person "$1" status 2>&1)"; } # NAME

# Stores the files of `ringforge init` as Secrets. Sets `files`, and the invitations `admin` and `alice`.
create_own_secrets() {
  files=$state/$namespace/admin/ringforge-config
  admin=$(as_person admin init --host "$(service)" --host "ringforge.$namespace.svc" \
    --host "*.ringforge-nodes.$namespace.svc" --host "*.ringforge-executors.$namespace.svc")
  alice=$(as_person admin invite alice)
  kubectl create secret generic ringforge-tls --from-file "tls.crt=$files/node.pem" \
    --from-file "tls.key=$files/node.key" --from-file "ca.crt=$files/ca.pem"
  apply_tokens
}

scenario_team() {
  local files admin alice
  step "team: with the files of ringforge init, an invited person logs in and finds the pages"
  create_own_secrets
  install_release "${small[@]}" "${no_drain_delay[@]}" --set storage.kind=emptyDir
  upgrade_release --reuse-values --values "$chart/ci/invitations-values.yaml"
  eventually service_accepts
  as_person admin login "$admin"
  as_person alice login "$alice"
  grep -F "https://$(service):8980/" <<<"$(as_person alice status)"
  curl -sSf -o /dev/null --cacert "$files/ca.pem" --oauth2-bearer "${alice##*/}" "https://$(service):8980/builds"
  step "team: a revoked person is refused once the Secret is updated, without a restart"
  as_person admin revoke alice
  apply_tokens
  eventually is_refused alice
  as_person admin status
  expect "$(pod_field ringforge-0 '.status.containerStatuses[0].restartCount')" 0
  step "team: the node becomes a cluster of three, with TLS between the nodes"
  kubectl create secret generic ringforge-cluster "--from-literal=secret=$(openssl rand -hex 32)"
  upgrade_release --reuse-values --set replicas=3 --set clusterSecret=ringforge-cluster \
    --set config.cluster.ca=/etc/ringforge-tls/ca.crt
  eventually team_has_three_nodes
  uninstall_release
}

team_has_three_nodes() {
  local report
  report=$(as_person admin doctor --node) && grep '3 nodes' <<<"$report"
}

gateway_serves() { "$binary" doctor --node "$node_address:8000"; }

scenario_gateway() {
  local traefik
  step "Gateway API: Traefik serves the chart's GRPCRoute"
  kubectl create -f "$tools/gateway-api"
  kubectl wait --for condition=Established crd --all --timeout 5m
  kubectl create -f - <<END
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: entrance}
spec: {gatewayClassName: traefik, listeners: [{name: web, protocol: HTTP, port: 8000}]}
END
  daemon traefik --providers.kubernetesgateway "--entrypoints.web.address=$node_address:8000" \
    --global.checknewversion=false --global.sendanonymoususage=false
  traefik=$!
  install_release "${small[@]}" "${no_drain_delay[@]}" --set storage.kind=emptyDir --set openToAll=true \
    --set grpcRoute.enabled=true --set 'grpcRoute.parentRefs[0].name=entrance'
  eventually gateway_serves
  uninstall_release
  kill "$traefik"
}

# Whether a blob that was written to one node can be read from the two others.
share_a_blob() {
  local hash
  hash=$(put_blob "$(pod_field ringforge-0 .status.podIP)" 100K) &&
    has_blob "$(pod_field ringforge-1 .status.podIP)" "$hash" &&
    has_blob "$(pod_field ringforge-2 .status.podIP)" "$hash"
}

scenario_replicas() {
  step "three replicas: they are one cache, and helm test passes"
  for number in 0 1 2; do create_volume data-ringforge-$number 20Gi; done
  install_release "${small[@]}" "${no_drain_delay[@]}" --set replicas=3 --set config.http.listen=0.0.0.0:8080
  eventually share_a_blob
  test_release
  uninstall_release
}

run_action() { "$binary" run --node "$(service):8980" --platform "container-image=$action_image" "$@"; }

scenario_executor() {
  local cpus output values=("${no_drain_delay[@]}" --set resources.cpu=1 --set resources.memory=1Gi)
  step "executor: a cache with a pinned CPU becomes one, with the stock image and a registry"
  create_volume data-ringforge-0 20Gi
  install_release "${values[@]}"
  upgrade_release "${values[@]}" "${executor[@]}"
  test_release
  step "executor: an action runs in its container image, on the pod's exclusive CPU"
  expect "$(pod_field ringforge-0 .status.qosClass)" Guaranteed
  cpus=$(jq -r --arg pod "$(pod_field ringforge-0 .metadata.uid)" '.entries[$pod].ringforge' \
    /var/lib/kubelet/cpu_manager_state)
  [[ $cpus =~ ^[0-9]+$ ]] || fail "the pod has the CPUs '$cpus'"
  expect "$(run_action --quiet -- /bin/awk '/^Cpus_allowed_list/ {print $2}' /proc/self/status)" "$cpus"
  step "executor: an action that exceeds its memory limit is killed"
  if output=$(run_action --platform memory=32MiB -- /bin/dd if=/dev/zero of=/dev/null bs=200M count=1 2>&1); then
    fail "the action succeeded: $output"
  fi
  grep 'out of memory: the action was killed' <<<"$output"
  step "executor: it becomes an unprivileged cache again, on the same volume"
  upgrade_release "${values[@]}" --set access=cache
  test_release
  uninstall_release
}

# Serves the pods' metrics to the HorizontalPodAutoscalers.
start_custom_metrics() {
  daemon python3 tests/kubernetes/custom_metrics.py "$node_address" 6444 "$state/pki/apiserver."{crt,key}
  kubectl create -f - <<END
apiVersion: v1
kind: Service
metadata: {name: custom-metrics}
spec: {ports: [{port: 443, targetPort: 6444}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: custom-metrics, labels: {kubernetes.io/service-name: custom-metrics}}
addressType: IPv4
ports: [{name: "", port: 6444}]
endpoints: [{addresses: [$node_address]}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta2.custom.metrics.k8s.io}
spec:
  {group: custom.metrics.k8s.io, version: v1beta2, groupPriorityMinimum: 100, versionPriority: 100,
   insecureSkipTLSVerify: true, service: {namespace: $namespace, name: custom-metrics}}
END
  kubectl wait --for condition=Available apiservice/v1beta2.custom.metrics.k8s.io --timeout 5m
}

group_has_pods() { (($(kubectl get pods -l "ringforge/group=$1" -o name | wc -l) == $2)); } # GROUP COUNT

pod_metric_is() { # POD SERIES VALUE
  grep -qxF "ringforge_$2 $3" <<<"$(curl -sS -m 20 "http://$(pod_field "$1" .status.podIP):9980/metrics")"
}

# Starts an action that runs until the file NAME appears in the executors' toolchain.
start_gated_action() { # NAME POOL
  "$binary" run --node "$(service):8980" --quiet --platform "pool=$2" -- /gates/busybox sh -c \
    "until [ -e /gates/$1 ]; do /gates/busybox sleep 1; done; echo $1" >"$state/logs/action-$1.log" &
  actions[$1]=$!
}

finish_gated_action() { # NAME
  touch "$state/gates/$1"
  wait "${actions[$1]}" || fail "the action $1 failed"
  expect "$(<"$state/logs/action-$1.log")" "$1"
}

scenario_farm() {
  local -A actions
  local values=("${small[@]}" "${no_drain_delay[@]}" --values tests/kubernetes/farm-values.yaml
    --set "config.sandbox.image_registries={$registry=http://$registry}"
    --set "volumes[0].name=gates,volumes[0].hostPath.path=$state/gates")
  step "farm: two storage nodes and two executor groups start, and the idle group scales to zero"
  mkdir -m 755 "$state/gates"
  cp "$state/busybox/bin/busybox" "$state/gates"
  start_custom_metrics
  install_release "${values[@]}"
  eventually group_has_pods large 0
  test_release
  expect "$(kubectl get endpointslices -l kubernetes.io/service-name=ringforge \
    -o 'jsonpath={.items[*].endpoints[*].targetRef.name}' | xargs -n 1 | sort | xargs)" 'ringforge-0 ringforge-1'
  step "farm: an action of the default pool runs, and is finished when its executor is removed"
  start_gated_action plain default
  eventually pod_metric_is ringforge-default-0 executions_running 1
  kubectl scale statefulset ringforge-default --replicas 0
  eventually pod_metric_is ringforge-default-0 executions_draining 1
  finish_gated_action plain
  eventually group_has_pods default 0
  step "farm: two actions scale their pool from zero to two nodes"
  start_gated_action one large
  start_gated_action two large
  eventually pod_metric_is ringforge-0 'pool_running{pool="large"}' 2
  step "farm: a fully busy pool with an empty queue keeps its nodes"
  eventually autoscaler_reports 2 1
  finish_gated_action one
  finish_gated_action two
  step "farm: the idle pool scales to zero"
  eventually group_has_pods large 0
  uninstall_release
  kubectl delete apiservice v1beta2.custom.metrics.k8s.io
}

autoscaler_reports() { # DESIRED_REPLICAS DEMAND_PER_NODE
  [[ $(kubectl get hpa ringforge-large \
    -o 'jsonpath={.status.desiredReplicas} {.status.currentMetrics[0].object.current.averageValue}') == "$1 $2" ]]
}

pod_is_stuck() {
  [[ $(pod_field ringforge-0 '.status.containerStatuses[0].state.waiting.reason') == CreateContainerError ]]
}

scenario_stuck_upgrade() {
  step "helm upgrade repairs a default release of $stuck_release, which lacks its seccomp profile"
  create_volume data-ringforge-0 20Gi
  install_earlier_chart $stuck_release
  eventually pod_is_stuck
  upgrade_release --reset-values
  test_release
  uninstall_release
}

# The node that Bazel is connected to through the Service.
pod_of_bazel() {
  local pod
  for pod in ringforge-{0..2}; do
    grep -E "dst=$(kubectl get service ringforge -o 'jsonpath={.spec.clusterIP}') .*src=$(pod_field $pod .status.podIP) " \
      /proc/net/nf_conntrack | grep -q ESTABLISHED && echo $pod && return
  done
  return 1
}

scenario_build() {
  local pod
  local values=("${small[@]}" "${executor[@]}" --set replicas=3 --set config.execution.slots=3)
  step "three executors of the chart of $previous_release serve a Bazel build through the Service"
  for number in 0 1 2; do create_volume data-ringforge-$number 20Gi; done
  install_earlier_chart $previous_release --wait --timeout 5m "${values[@]}"
  eventually service_accepts
  start_build anyone --remote_executor "grpc://$(service):8980"
  step "helm upgrade to this chart replaces all three pods during the build"
  upgrade_release "${values[@]}"
  expect "$(kubectl get pods -o 'jsonpath={.items[*].metadata.labels.controller-revision-hash}' | xargs -n 1 | sort -u)" \
    "$(kubectl get statefulset ringforge -o 'jsonpath={.status.updateRevision}')"
  build_goes_on
  step "the pod that Bazel is connected to is deleted during the build"
  pod=$(eventually pod_of_bazel)
  replace_pod "$pod"
  build_goes_on
  step "the build succeeds, with every action executed remotely and every output correct"
  finish_build
  step "helm uninstall removes the executors"
  uninstall_release
}
