# The first process in the namespaces of scripts/test-kubernetes: starts the cluster, runs scenarios,
# and prints one line for each step. Stops at the first failure.
#   main.sh STATE BINARY [SCENARIO…]
set -Eeuo pipefail
state=$1 binary=$2
shift 2
mkdir "$state/logs"
exec 3>&1 >"$state/logs/steps.log" 2>&1
current='' started=0

# Ends the previous step, which has passed, and begins the next.
step() { # [DESCRIPTION]
  [[ -z $current ]] || printf 'ok    %4ds  %s\n' $((SECONDS - started)) "$current" >&3
  current=${1:-} started=$SECONDS
  echo "---- $current"
}

fail() { echo "$*" >&2; exit 1; }

report_failure() {
  printf 'FAIL  %4ds  %s\n' $((SECONDS - started)) "$current" >&3
  tail -n 20 "$state/logs/steps.log" | sed 's/^/      /' >&3
  kubectl --request-timeout 20s get all,pvc,events --all-namespaces >"$state/logs/objects.log" || true
  [[ ! -d $state/var/log/pods ]] || cp -r "$state/var/log/pods" "$state/logs"
}
trap 'echo "${BASH_SOURCE[0]}:$LINENO failed: $BASH_COMMAND" >&2' ERR
trap '(($? == 0)) || report_failure' EXIT

. tests/kubernetes/cgroups.sh
. tests/kubernetes/cluster.sh
. tests/kubernetes/bazel.sh
. tests/kubernetes/scenarios.sh
. tests/kubernetes/production.sh
(($# > 0)) || set -- "${scenarios[@]}"
step "the scenarios exist"
for name; do [[ " ${scenarios[*]} " == *" $name "* ]] || fail "$name is none of: ${scenarios[*]}"; done

current="$(kubelet --version) starts on cgroup v$cgroup_version"
current+=", with containerd $(containerd --version | cut -d ' ' -f 3) and Helm $(helm version --template '{{.Version}}')"
isolate
start_cluster "$binary"
for name; do
  kubectl create namespace "$name"
  kubectl config set-context --current --namespace "$name"
  namespace=$name
  "scenario_${name//-/_}"
done
step
echo "All steps passed in $SECONDS s." >&3
