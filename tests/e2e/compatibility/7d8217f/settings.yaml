server:
  listen: 127.0.0.1:8980
  unix: ""
  unix_mode: "0660"
  connections_max: 4096
  streams_max: 1024
  header_bytes_max: 16KiB
  message_bytes_max: 8MiB
  batch_bytes_max: 3840KiB
  find_missing_digests_max: 100000
  instances: []
  grace: 30s
http:
  listen: ""
tls:
  certificate: ""
  key: ""
  client_ca: ""
  client_auth: none
auth:
  mode: auto
  grants: []
  tokens: ""
  htpasswd: ""
  jwks: ""
  jwks_ca: ""
  jwks_refresh: 10m
  jwt_issuer: ""
  jwt_audience: []
  jwt_name: sub
  jwt_groups: ""
  callers_max: 10000
  connections_max: 0
  requests_max: 0
  bytes_per_second: 0
  queued_max: 0
  audit: ""
store:
  directory: ./data
  bytes_max: 0
  free_bytes_min: 1GiB
  segment_bytes: 64MiB
  small_blob_bytes_max: 64KiB
  blob_bytes_max: 16GiB
  lease: 10m
  unused_max: 0s
  bytes_max_by_instance: []
  durability: epoch
  scrub_bytes_per_second: 8MiB
cpus:
  data: auto
  control: auto
  actions: auto
  shards: 0
limits:
  inbox_len_max: 4096
  in_flight_max: 512
  uploads_max: 1024
  upload_idle: 60s
  tree_bytes_max: 64MiB
  tree_directories_max: 100000
execution:
  enabled: true
  slots: auto
  memory_bytes_max: 0
  cpus_max: auto
  platform: []
  queue_max: 10000
  timeout_default: 1h
  timeout_max: 24h
  input_files_max: 500000
  input_bytes_max: 64GiB
  output_files_max: 100000
  output_bytes_max: 16GiB
  stream_bytes_max: 64MiB
  tree_cache_entries_max: 1000000
  persistent_workers_max: 0
  persistent_workers_idle: 5m
  abandon_after: 60s
  abandoned_runs: finish
  operations_kept: 10m
  operations_max: 100000
  node_id: ""
sandbox:
  toolchain: [/usr, /bin, /sbin, /lib, /lib32, /lib64, /libx32, /etc/alternatives, /etc/ld.so.cache, /etc/ld.so.conf, /etc/ld.so.conf.d]
  images: []
  users: auto
  uid_first: 900000
  open_files_max: 16384
  processes_max: 4096
  tmp_bytes_max: 4GiB
  tmp_inodes_max: 1000000
  disk_bytes_max: 0
  disk_files_max: 1000000
  cgroups: auto
  memory_bytes_default: 0
  cpus_default: 0
  processes_default: 0
  network: false
  network_on_request: false
backing:
  url: ""
  instance: ""
  options: []
  headers: []
  ca: ""
  certificate: ""
  key: ""
  compression: false
  write: sync
  write_by_instance: []
  connect_timeout: 5s
  timeout: 15s
  idle_timeout: 10s
  concurrency_max: 128
  waiting_max: 4096
  absent_kept: 2s
  failures_max: 5
  open_for: 3s
  hedge: true
  backlog_max: 1000000
cluster:
  listen: ""
  advertise: ""
  endpoint: ""
  peers: []
  resolve_every: 10s
  keys: []
  secret: ""
  ca: ""
  offload: true
  share: false
metrics:
  listen: ""
  tls: none
  pages: local
traces:
  endpoint: ""
  sample: 0.01
  headers_file: ""
  ca: ""
log:
  level: info
  format: text
