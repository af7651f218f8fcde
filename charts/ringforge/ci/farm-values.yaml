# A build farm: three storage nodes behind the service, a general pool that is never empty, and a
# pool of large machines that KEDA scales from zero.
replicas: 3
storage: {className: local-nvme, size: 1Ti}
resources: {cpu: 4, memory: 16Gi}
monitoring:
  serviceMonitor: {enabled: true}
autoscaling:
  keda: {prometheus: "http://prometheus-operated:9090"}
config:
  sandbox: {image_registries: [registry.example]}
executorGroups:
  default:
    resources: {cpu: 16, memory: 64Gi}
    storage: {size: 200Gi}
    autoscaling: {enabled: true, minReplicas: 2, maxReplicas: 100}
    config:
      execution: {slots: 12}
  large:
    poolOnly: true
    graceSeconds: 3600
    resources: {cpu: 32, memory: 256Gi}
    storage: {size: 500Gi}
    nodeSelector: {machine: large}
    tolerations:
      - {key: large, operator: Exists, effect: NoSchedule}
    autoscaling: {enabled: true, minReplicas: 0, maxReplicas: 10}
    config:
      execution: {slots: 4}
