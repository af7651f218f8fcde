# The release of the scenario `farm`. The volume `gates` holds busybox, and the files that end actions.
replicas: 2
storage: {kind: emptyDir}
volumeMounts: [{name: gates, mountPath: /gates, readOnly: true}]
config:
  execution: {slots: 1}
  sandbox: {toolchain: [/gates]}
executorGroups:
  default: {}
  large:
    poolOnly: true
    autoscaling: {enabled: true, minReplicas: 0, maxReplicas: 3, scaleDownSeconds: 5}
