# The cgroups of the test cluster, in version 1 or 2. The kubelet creates its own below what it sees
# as the root, so the cluster gets a cgroup namespace whose root is a new cgroup of the machine.

cgroup_version=1
[[ $(stat -f -c %T /sys/fs/cgroup) != cgroup2fs ]] || cgroup_version=2
cgroups=()

# Prints CONTROLLERS:PATH for each version 1 hierarchy of this process.
v1_hierarchies() { grep -v '^0::' /proc/self/cgroup | cut -d : -f 2-; }

create_cgroups() { # NAME
  local controllers path parent file
  if ((cgroup_version == 2)); then
    # Below the root, since no other cgroup may have both processes and controllers for children.
    for controllers in cpu cpuset memory pids; do
      grep -qw $controllers /sys/fs/cgroup/cgroup.subtree_control ||
        echo "+$controllers" >/sys/fs/cgroup/cgroup.subtree_control
    done
    mkdir "/sys/fs/cgroup/$1"
    cgroups=("/sys/fs/cgroup/$1")
    return
  fi
  while IFS=: read -r controllers path; do
    parent=/sys/fs/cgroup/${controllers#name=}${path%/}
    [[ -d $parent ]] || continue
    mkdir "$parent/$1"
    cgroups+=("$parent/$1")
    [[ $controllers == *cpuset* ]] || continue
    for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$parent/$1/$file"; done
  done < <(v1_hierarchies)
}

enter_cgroups() {
  local cgroup
  for cgroup in "${cgroups[@]}"; do echo 0 >"$cgroup/cgroup.procs"; done
}

# A cgroup stays busy until the kernel has ended its last process.
remove_cgroups() {
  local cgroup
  for cgroup in "${cgroups[@]}"; do
    for _ in {1..300}; do
      find "$cgroup" -depth -type d -delete 2>/dev/null || true
      [[ -d $cgroup ]] || break
      sleep 0.2
    done
    [[ ! -d $cgroup ]] || echo "test-kubernetes: $cgroup is still in use" >&2
  done
}

# Inside the namespaces: mounts a new /sys with only the cluster's cgroups.
mount_sys() {
  local controllers options hierarchies=() name
  while IFS=: read -r controllers _; do
    [[ ! -d /sys/fs/cgroup/${controllers#name=} ]] || hierarchies+=("$controllers")
  done < <(v1_hierarchies)
  mount -t sysfs sysfs /sys
  if ((cgroup_version == 2)); then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/daemons
    echo $$ >/sys/fs/cgroup/daemons/cgroup.procs
    for name in $(</sys/fs/cgroup/cgroup.controllers); do
      echo "+$name" >/sys/fs/cgroup/cgroup.subtree_control
    done
    return
  fi
  mount -t tmpfs cgroups /sys/fs/cgroup
  for controllers in "${hierarchies[@]}"; do
    options=${controllers/#name=/none,name=} controllers=${controllers#name=}
    mkdir "/sys/fs/cgroup/$controllers"
    mount -t cgroup -o "$options" cgroup "/sys/fs/cgroup/$controllers"
    [[ $controllers == *,* ]] || continue
    for name in ${controllers//,/ }; do ln -s "$controllers" "/sys/fs/cgroup/$name"; done
  done
}
