# A cache on a claim that exists, with an image of a private registry, settings from a secret, and a
# container beside the node.
storage: {existingClaim: build-cache}
image: {repository: registry.example/ringforge, tag: "1.1.0"}
imagePullSecrets: [registry, {name: mirror}]
envFrom:
  - secretRef: {name: upstream}
sidecars:
  - name: logs
    image: registry.example/logs:1
resources:
  requests: {cpu: 500m, memory: 4Gi}
  limits: {cpu: "8", memory: 8Gi}
