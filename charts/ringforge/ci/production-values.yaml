# A team's build farm in three zones, with exclusive CPUs, io_uring, local disks and an autoscaled
# pool. It needs the static CPU policy (README.md), a namespace that admits privileged pods, the
# Prometheus operator and KEDA.
team: {enabled: true, hosts: [cache.example]}
service: {type: LoadBalancer}

# The storage nodes: two in each zone.
replicas: 6
zones: {enabled: true, whenUnsatisfiable: DoNotSchedule}
resources: {cpu: 8, memory: 32Gi}
storage: {className: local-nvme, size: 2Ti}
# Allows them io_uring.
seccomp: {install: true}

monitoring:
  serviceMonitor: {enabled: true}
  rules: {enabled: true}
autoscaling:
  keda: {prometheus: "http://prometheus-operated:9090"}
config:
  # The registry of the images in which actions run.
  sandbox: {image_registries: [registry.example]}

executorGroups:
  default:
    # An overlay needs it. With `userns`, each slot has its own copy of the inputs.
    access: privileged
    resources: {cpu: 16, memory: 64Gi}
    # An emptyDir, so keep /var/lib/kubelet on a local disk with ext4 or XFS.
    storage: {size: 400Gi}
    autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 100}
