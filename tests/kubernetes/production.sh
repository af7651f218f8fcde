# The scenarios of scripts/test-kubernetes for a farm in production: its installation, its upgrades,
# and the loss of a zone. scenarios.sh has the functions that they share with the others.

pulls=(--set "config.sandbox.image_registries={$registry=http://$registry}")
over_http=(--set config.http.listen=0.0.0.0:8080)

in_pod() { kubectl exec "$1" -c ringforge -- ringforge "${@:2}"; } # POD ARGUMENT...
set_zone() { kubectl label node test-node --overwrite "topology.kubernetes.io/zone=$1"; }
wait_for_group() { kubectl rollout status "statefulset/$1" --timeout 10m; }
create_volumes() { for number in $(seq 0 $(($1 - 1))); do create_volume "data-ringforge-$number" 20Gi; done; }

# Changes if one of these pods is replaced or restarted.
pod_lives() { # POD...
  kubectl get pods "$@" -o 'jsonpath={range .items[*]}{.metadata.uid} {.status.containerStatuses[0].restartCount} {end}'
}

# Checks the token of an invitation on one pod.
http_status() { # POD INVITATION
  curl -sk -m 20 -o /dev/null -w '%{http_code}' --oauth2-bearer "${2##*/}" \
    "https://$(pod_field "$1" .status.podIP):8980/builds"
}

certificate_serial() { # POD
  openssl s_client -connect "$(pod_field "$1" .status.podIP):8980" </dev/null 2>/dev/null | openssl x509 -noout -serial
}

serial_is_not() { [[ $(certificate_serial "$1") != "$2" ]]; } # POD SERIAL

scenario_production() {
  local pod pods=(ringforge-{0..2} ringforge-default-0) report lives admin alice serial
  # Only one pod can have a CPU of its own here, and the cluster has no Prometheus and no KEDA.
  sed '/^resources:/d' "$chart/ci/production-values.yaml" >"$state/production.yaml"
  local values=(--values "$state/production.yaml" "${small[@]}" "${no_drain_delay[@]}" "${pulls[@]}"
    --set "replicas=3,team.hosts={$(service)},service.type=NodePort,storage.className=local,storage.size=20Gi"
    --set seccomp.image=localhost/busybox:test --set autoscaling.keda.prometheus=
    --set monitoring.serviceMonitor.enabled=false,monitoring.rules.enabled=false
    --set-json 'executorGroups.default.resources={"cpu": 1, "memory": "1Gi"}'
    --set executorGroups.default.storage.size=4Gi,executorGroups.default.autoscaling.minReplicas=1)
  step "production: three commands install the example, invite an administrator, and log in"
  set_zone a
  create_volumes 3
  install_release "${values[@]}"
  admin=$(in_pod ringforge-0 invite admin --role admin)
  eventually service_accepts
  as_person admin login "$admin"
  as_person admin run --platform "container-image=$action_image" -- /bin/true
  step "production: helm test finds io_uring, an overlay, and the exclusive CPU of a Guaranteed pod"
  expect "$(pod_field ringforge-default-0 .status.qosClass)" Guaranteed
  jq -e --arg pod "$(pod_field ringforge-default-0 .metadata.uid)" '.entries[$pod].ringforge == "1"' \
    /var/lib/kubelet/cpu_manager_state
  report=$(test_release)
  echo "$report"
  grep -E '^ok +io +ringforge-0, ringforge-1, ringforge-2, ringforge-default-0: io_uring' <<<"$report"
  grep -E '^ok +staging +ringforge-default-0: an overlay' <<<"$report"
  grep -E '^ok +cpus +ringforge-default-0: 1 exclusive' <<<"$report"
  grep -E '^warning +cpus +ringforge-0, ringforge-1, ringforge-2: no exclusive' <<<"$report"
  grep -E '^warning +zones .* the loss of a loses all replicas' <<<"$report"
  step "production: a live setting and a new pool apply without a restart"
  lives=$(pod_lives "${pods[@]}")
  values+=(--set config.server.connections_max=5000,executorGroups.gpu.poolOnly=true,executorGroups.gpu.replicas=0)
  values+=(--set 'config.auth.grants={role:guest * read}')
  upgrade_release "${values[@]}"
  for pod in "${pods[@]}"; do eventually pod_metric_is "$pod" connections_max 5000; done
  # The values alone decide the grants.
  jq -e '.grants == null' "$state/volumes/$namespace/data-ringforge-0/team/tokens.shared"
  eventually pod_metric_is ringforge-0 'pool_demand{pool="gpu"}' 0
  step "production: a wrong live setting fails the upgrade, and changes nothing"
  if helm upgrade ringforge "$chart" "${values[@]}" --set 'config.auth.grants={role:guest * raed}'; then
    fail "the upgrade succeeded"
  fi
  kubectl logs -l app.kubernetes.io/component=check | grep raed
  expect "$(kubectl get configmaps -o yaml | grep -c raed)" 0
  step "production: invite, revoke and renew work on any storage pod, without a restart"
  alice=$(in_pod ringforge-1 invite alice --role guest)
  eventually as_person alice login "$alice"
  for pod in "${pods[@]}"; do eventually token_is "$pod" "$alice" 200; done
  in_pod ringforge-2 revoke alice
  for pod in "${pods[@]}"; do eventually token_is "$pod" "$alice" 401; done
  for pod in ringforge-1 ringforge-default-0; do
    serial=$(certificate_serial $pod)
    in_pod $pod renew
    eventually serial_is_not $pod "$serial"
  done
  expect "$(pod_lives "${pods[@]}")" "$lives"
  step "production: a storage pod with an erased volume gets the tokens and the revocation"
  kubectl cordon test-node
  kubectl delete pod ringforge-0
  find "$state/volumes/$namespace/data-ringforge-0" -mindepth 1 -delete
  kubectl uncordon test-node
  eventually kubectl wait --for condition=Ready pod/ringforge-0
  token_is ringforge-0 "$admin" 200
  token_is ringforge-0 "$alice" 401
  step "production: the loss of the team's Secret stops a rollout, until the Secret is restored"
  kubectl get secret ringforge-team -o json | jq '.metadata |= {name}' >"$state/backup.json"
  kubectl delete secret ringforge-team
  helm upgrade ringforge "$chart" "${values[@]}" --set config.server.streams_max=512
  eventually refuses_the_ca ringforge-2
  as_person admin status
  kubectl apply -f "$state/backup.json"
  wait_for_group ringforge
  kubectl delete pod ringforge-default-0
  wait_for_group ringforge-default
  as_person admin run --platform "container-image=$action_image" -- /bin/echo restored
  uninstall_release
  rm -r /var/lib/kubelet/seccomp/ringforge
}

refuses_the_ca() { grep 'another CA' <<<"$(kubectl logs "$1" -c ringforge-team)"; } # POD
token_is() { [[ $(http_status "$1" "$2") == "$3" ]]; } # POD INVITATION STATUS

# Installs or upgrades as GitOps tools do.
apply_chart() { helm template ringforge "$chart" --namespace "$namespace" --kube-version 1.34.0 --no-hooks "$@" | kubectl apply -f -; }

# Reads lines of POD IS_READY, and prints the longest series of restarts that waited for each other,
# and the most pods that were down together.
count_rounds() {
  awk '$2 == "false" && !($1 in round) { round[$1] = ended + 1; if (++down > most) most = down }
       $2 == "true" && round[$1] > 0 { if (round[$1] > ended) ended = round[$1]; round[$1] = -1; down-- }
       $2 == "true" && round[$1] == "" { delete round[$1] }
       END { print ended, most }'
}

scenario_batches() {
  local watch lives rounds most pod
  local values=("${small[@]}" "${pulls[@]}" --set "replicas=3,team.enabled=true,team.hosts={$(service)}"
    --set executorGroups.default.replicas=6,executorGroups.default.storage.size=4Gi,config.execution.slots=1)
  step "batches: the output of helm template gives a team with three storage pods and six executors"
  create_volumes 3
  apply_chart "${values[@]}"
  wait_for_group ringforge
  wait_for_group ringforge-default
  as_person alice login "$(in_pod ringforge-0 invite alice)"
  start_build alice
  step "batches: during a Bazel build, the executors are upgraded in at most three rounds"
  lives=$(pod_lives ringforge-{0..2})
  kubectl get pods -l ringforge/group=default --watch-only -o json >"$state/watch.json" &
  watch=$!
  values+=(--set executorGroups.default.config.execution.slots=2)
  apply_chart "${values[@]}"
  wait_for_group ringforge-default
  build_goes_on
  kill $watch
  read -r rounds most < <(jq -r '"\(.metadata.name) \(.metadata.deletionTimestamp == null and
    any(.status.conditions[]?; .type == "Ready" and .status == "True"))"' "$state/watch.json" | count_rounds)
  echo "$rounds rounds, with up to $most pods down"
  ((rounds >= 1 && rounds <= 3 && most == 2)) || fail "expected up to 3 rounds of 2 pods"
  expect "$(pod_lives ringforge-{0..2})" "$lives"
  step "batches: the storage pod that Bazel is connected to is deleted during the build"
  pod=$(eventually pod_of_bazel)
  replace_pod "$pod"
  build_goes_on
  step "batches: an upgrade that cannot start stops after one batch, and the next one repairs it"
  apply_chart "${values[@]}" --set executorGroups.default.image.tag=missing,executorGroups.default.image.pullPolicy=Never
  eventually executors_with_image missing 2
  build_goes_on
  build_goes_on
  executors_with_image missing 2
  apply_chart "${values[@]}"
  wait_for_group ringforge-default
  executors_with_image missing 0
  step "batches: the build succeeds, and every output is correct"
  finish_build
  kubectl delete statefulsets --all
  eventually no_pods
}

executors_with_image() { # TAG COUNT
  local images
  images=$(kubectl get pods -l ringforge/group=default -o 'jsonpath={.items[*].spec.containers[0].image}')
  (($(xargs -n 1 <<<"$images" | grep -c ":$1$") == $2))
}

has_all_entries() { # HOST
  local hash
  for hash in "${blobs[@]}"; do has_blob "$1" "$hash" || fail "$1 lacks the blob $hash"; done
  for hash in "${blobs[@]}"; do curl -sSf -m 20 -o /dev/null "http://$1:8080/ac/$hash" || fail "$1 lacks a result"; done
}

# Writes blobs, and a result for each, through one pod. That pod may also cache them.
write_entries() { # POD COUNT
  local address hash
  address=$(pod_field "$1" .status.podIP)
  for _ in $(seq "$2"); do
    hash=$(put_blob "$address" 1K)
    # An action result whose standard output is "x".
    printf '\x2a\x01x' | curl -sSf -X PUT --data-binary @- "http://$address:8080/ac/$hash"
    blobs+=("$hash")
  done
}

is_balanced() {
  local pod
  for pod in ringforge-{0..5}; do pod_metric_is "$pod" cluster_previous_epochs 0 || return; done
}

# The machine has one kubelet, so its zone is changed before each pod starts.
scenario_zones() {
  local blobs=() number pod zones=(a b c a b c)
  local values=("${small[@]}" "${no_drain_delay[@]}" "${over_http[@]}" --set replicas=6)
  step "zones: six storage pods without zones get 100 blobs and results"
  create_volumes 6
  install_release "${values[@]}"
  eventually is_balanced
  write_entries ringforge-0 100
  step "zones: they get three zones, one pod after the other, and lose nothing meanwhile"
  kubectl patch statefulset ringforge -p '{"spec": {"updateStrategy": {"rollingUpdate": {"partition": 6}}}}'
  helm upgrade ringforge "$chart" "${values[@]}" --set zones.enabled=true
  for number in 5 4 3 2 1 0; do
    set_zone "${zones[number]}"
    kubectl patch statefulset ringforge -p '{"spec": {"updateStrategy": {"rollingUpdate": {"partition": '$number'}}}}'
    wait_for_group ringforge
    eventually kubectl wait --for condition=Ready "pod/ringforge-$number"
    has_all_entries "$(pod_field ringforge-3 .status.podIP)"
  done
  write_entries ringforge-0 100
  eventually is_balanced
  test_release | grep -E '^ok +zones +a has ringforge-0, ringforge-3; b has ringforge-1, ringforge-4; c has'
  step "zones: both pods of a zone are killed, and no entry is lost"
  kubectl cordon test-node
  for pod in ringforge-{0,3}; do pkill -STOP --ns "$(node_process $pod)" --nslist uts -x ringforge; done
  kubectl delete pod ringforge-{0,3} --grace-period 0 --force
  for number in 1 2 4 5; do has_all_entries "$(pod_field ringforge-$number .status.podIP)"; done
  kubectl uncordon test-node
  uninstall_release
}

node_process() { grep -lz "^POD_NAME=$1$" /proc/[0-9]*/environ 2>/dev/null | head -n 1 | cut -d / -f 3; } # POD

# The invocation IDs of the builds that the cluster lists.
listed_builds() { as_person admin build --json | jq -r '.invocations[].source.id'; }

team_is_intact() { # BUILDS
  eventually as_person alice status
  expect "$(listed_builds | grep -cxF "$1")" 1
  as_person alice run --platform "container-image=$action_image" -- /bin/cat /proc/sys/kernel/random/uuid |
    diff - "$state/cached-output"
}

scenario_team_upgrade() {
  local files admin alice build
  local values=("${small[@]}" "${executor[@]}" --values "$chart/ci/invitations-values.yaml"
    --set replicas=3,clusterSecret=ringforge-cluster,config.cluster.ca=/etc/ringforge-tls/ca.crt
    --set config.execution.slots=3)
  step "team-upgrade: a team builds on three nodes of the chart of $previous_release"
  create_own_secrets
  create_volumes 3
  kubectl create secret generic ringforge-cluster "--from-literal=secret=$(openssl rand -hex 32)"
  install_earlier_chart $previous_release --wait --timeout 5m "${values[@]}"
  eventually service_accepts
  as_person admin login "$admin"
  as_person alice login "$alice"
  as_person alice run --platform "container-image=$action_image" -- /bin/cat /proc/sys/kernel/random/uuid \
    >"$state/cached-output"
  start_build alice
  finish_build
  build=$(listed_builds)
  step "team-upgrade: with its values, the release upgrades, and keeps its cache, builds and logins"
  upgrade_release --reuse-values --set image.tag=
  team_is_intact "$build"
  step "team-upgrade: with team.enabled, it keeps them too, and revokes through kubectl exec"
  helm upgrade ringforge "$chart" --reuse-values --set team.enabled=true
  kubectl delete pods -l app.kubernetes.io/component=node
  wait_for_group ringforge
  team_is_intact "$build"
  test_release
  in_pod ringforge-1 revoke alice
  eventually is_refused alice
  step "team-upgrade: the nodes give up root, and keep their tokens"
  upgrade_release --reuse-values --set config.execution.enabled=false,access=cache
  as_person bob login "$(in_pod ringforge-2 invite bob)"
  is_refused alice
  uninstall_release
}
