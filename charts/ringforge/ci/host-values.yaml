# One node on each machine, with its data on three disks of the machine, and IPv6 only.
replicas: 4
storage:
  kind: hostPath
  path: /srv/ringforge
  disks: [{name: b, path: /mnt/b}, {name: c, path: /mnt/c, drain: true}]
listenAddress: "[::]"
clusterSecret: ringforge-cluster
resources: {cpu: 30, memory: 100Gi}
config:
  execution: {enabled: true}
