# Rules for Prometheus, for use as a file (rule_files) and by the chart (monitoring.rules). Each
# alert links to its section in docs/reference/alerts.md. tests/full/alerts.rs checks that a node has every series
# used here.
groups:
  - name: ringforge
    rules:
      - record: ringforge:requests:rate5m
        expr: sum by (instance, method) (rate(ringforge_requests_total[5m]))
      - record: ringforge:request_errors:ratio_rate5m
        expr: |-
          sum by (instance) (rate(ringforge_requests_total{code=~"INTERNAL|UNAVAILABLE|DATA_LOSS|UNKNOWN"}[5m]))
          / sum by (instance) (rate(ringforge_requests_total[5m]))
      - record: ringforge:action_cache_hits:ratio_rate5m
        expr: |-
          sum by (instance) (rate(ringforge_requests_total{method="GetActionResult",code="OK"}[5m]))
          / sum by (instance) (rate(ringforge_requests_total{method="GetActionResult",code=~"OK|NOT_FOUND"}[5m]))

  - name: ringforge-alerts
    rules:
      - alert: RingforgeNodeDown
        expr: up{job="ringforge"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          runbook: docs/reference/alerts.md#ringforgenodedown
      - alert: RingforgeRestarts
        expr: changes(ringforge_start_time_seconds[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times within an hour"
          runbook: docs/reference/alerts.md#ringforgerestarts
      - alert: RingforgeErrors
        expr: ringforge:request_errors:ratio_rate5m > 0.01
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.instance }} fail"
          runbook: docs/reference/alerts.md#ringforgeerrors
      - alert: RingforgeOverloaded
        expr: |-
          sum by (instance) (rate(ringforge_requests_total{code="RESOURCE_EXHAUSTED"}[5m]))
          / sum by (instance) (rate(ringforge_requests_total[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanizePercentage }} of requests"
          runbook: docs/reference/alerts.md#ringforgeoverloaded
      - alert: RingforgeCertificateEnds
        expr: ringforge_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/reference/alerts.md#ringforgecertificateends
      - alert: RingforgeConnectionsRefused
        expr: rate(ringforge_connections_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached its connection limit"
          runbook: docs/reference/alerts.md#ringforgeconnectionsrefused
      - alert: RingforgeStrangeConnections
        expr: rate(ringforge_connections_strange_total[15m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has failing TLS handshakes"
          runbook: docs/reference/alerts.md#ringforgestrangeconnections
      - alert: RingforgeFewDescriptors
        expr: ringforge_process_open_fds / ringforge_process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors open"
          runbook: docs/reference/alerts.md#ringforgefewdescriptors
      - alert: RingforgeCoreSilent
        expr: ringforge_core_answering == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Data core {{ $labels.core }} of {{ $labels.instance }} is unresponsive"
          runbook: docs/reference/alerts.md#ringforgecoresilent
      - alert: RingforgeDamage
        expr: increase(ringforge_store_damaged_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt blobs on its disk"
          runbook: docs/reference/alerts.md#ringforgedamage
      - alert: RingforgeDiskFailed
        expr: ringforge_disk_state{state=~"failed|stalled"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.instance }} is {{ $labels.state }}"
          runbook: docs/reference/alerts.md#ringforgediskfailed
      - alert: RingforgeDiskErrors
        expr: increase(ringforge_disk_errors_total[1h]) > 0 and ignoring (state) ringforge_disk_state{state="serving"} == 1
        labels: {severity: warning}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.instance }} has I/O errors"
          runbook: docs/reference/alerts.md#ringforgediskerrors
      - alert: RingforgeStoreFull
        expr: increase(ringforge_store_refused_writes_total[15m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes because its store is full"
          runbook: docs/reference/alerts.md#ringforgestorefull
      - alert: RingforgeStoreSmall
        expr: ringforge_store_retention_seconds > 0 and ringforge_store_retention_seconds < 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} evicts unused blobs after only {{ $value | humanizeDuration }}"
          runbook: docs/reference/alerts.md#ringforgestoresmall
      - alert: RingforgeEveryMiss
        expr: |-
          ringforge:action_cache_hits:ratio_rate5m < 0.05
          and on (instance) sum by (instance) (rate(ringforge_requests_total{method="GetActionResult"}[5m])) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has an action cache hit rate of {{ $value | humanizePercentage }}"
          runbook: docs/reference/alerts.md#ringforgeeverymiss
      - alert: RingforgeQueueStands
        expr: |-
          ringforge_executions_queued > 0
          and on (instance) (ringforge_pool_queued > 0 and ringforge_pool_slots > 0)
          and on (instance) sum by (instance) (ringforge_pool_running) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} actions are queued at {{ $labels.instance }} and none is running"
          runbook: docs/reference/alerts.md#ringforgequeuestands
      - alert: RingforgeQueueFull
        expr: ringforge_executions_queued / ringforge_executions_queued_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The action queue of {{ $labels.instance }} is nearly full"
          runbook: docs/reference/alerts.md#ringforgequeuefull
      - alert: RingforgePoolEmpty
        expr: max by (pool) (ringforge_pool_queued > 0 and ringforge_pool_nodes == 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} actions wait for the pool {{ $labels.pool }}, which has no node"
          runbook: docs/reference/alerts.md#ringforgepoolempty
      - alert: RingforgePoolSlow
        expr: max by (pool) (ringforge_pool_wait_seconds) > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An action has waited {{ $value | humanizeDuration }} for the pool {{ $labels.pool }}"
          runbook: docs/reference/alerts.md#ringforgepoolslow
      - alert: RingforgeTierDown
        expr: ringforge_tier_breaker_state == 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.tier }}"
          runbook: docs/reference/alerts.md#ringforgetierdown
      - alert: RingforgeTierWrong
        expr: increase(ringforge_tier_wrong_answers_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.tier }} returns corrupt blobs"
          runbook: docs/reference/alerts.md#ringforgetierwrong
      - alert: RingforgeBacklog
        expr: |-
          ringforge_backlog_oldest_seconds > 900
          or (ringforge_backlog_blobs + ringforge_backlog_results) / ringforge_backlog_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Uploads that {{ $labels.instance }} has acknowledged do not reach {{ $labels.tier }}"
          runbook: docs/reference/alerts.md#ringforgebacklog
      - alert: RingforgeBacklogLost
        expr: increase(ringforge_backlog_lost_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} evicted uploads before writing them to {{ $labels.tier }}"
          runbook: docs/reference/alerts.md#ringforgebackloglost
      - alert: RingforgeSingleCopies
        expr: min_over_time(ringforge_cluster_uncopied[1h]) > 1000
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} blobs and action results that may be under-replicated"
          runbook: docs/reference/alerts.md#ringforgesinglecopies
      - alert: RingforgeClusterSplit
        expr: |-
          max(sum by (instance) (ringforge_cluster_nodes))
          - min(sum by (instance) (ringforge_cluster_nodes)) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Nodes disagree on cluster membership"
          runbook: docs/reference/alerts.md#ringforgeclustersplit
      - alert: RingforgeStrangeGossip
        expr: rate(ringforge_gossip_foreign_total[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives gossip that it cannot decrypt"
          runbook: docs/reference/alerts.md#ringforgestrangegossip
      - alert: RingforgeNameTwice
        expr: increase(ringforge_gossip_conflicts_total[15m]) > 3
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees two nodes with the same node ID"
          runbook: docs/reference/alerts.md#ringforgenametwice
