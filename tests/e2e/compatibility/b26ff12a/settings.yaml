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
  lease_goal: 3h
  unused_max: 0s
  bytes_max_by_instance: []
  durability: epoch
  scrub_bytes_per_second: 8MiB
  compress_bytes_per_second: 0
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
  timeout_grace: 15s
  input_files_max: 500000
  input_bytes_max: 64GiB
  output_files_max: 100000
  output_bytes_max: 16GiB
  stream_bytes_max: 64MiB
  tree_cache_entries_max: 1000000
  persistent_workers_max: 0
  persistent_workers_idle: 5m
  abandon_after: 30s
  abandoned_runs: cancel
  operations_kept: 10m
  operations_max: 100000
  node_id: ""
sandbox:
  toolchain: [/usr, /bin, /sbin, /lib, /lib32, /lib64, /libx32, /etc/alternatives, /etc/chromium, /etc/chromium-browser, /etc/chromium.d, /etc/clang, /etc/crypto-policies, /etc/debian_version, /etc/dotnet, /etc/dpkg, /etc/fonts, /etc/ImageMagick-6, /etc/ImageMagick-7, /etc/ld.so.cache, /etc/ld.so.conf, /etc/ld.so.conf.d, /etc/locale.alias, /etc/localtime, /etc/lsb-release, /etc/manpath.config, /etc/mime.types, /etc/mono, /etc/ocamlfind.conf, /etc/OpenCL, /etc/os-release, /etc/papersize, /etc/perl, /etc/php, /etc/pki/ca-trust, /etc/pki/tls/cert.pem, /etc/pki/tls/certs, /etc/pki/tls/openssl.cnf, /etc/protocols, /etc/redhat-release, /etc/services, /etc/sgml, /etc/ssl/ca-bundle.pem, /etc/ssl/cert.pem, /etc/ssl/certs, /etc/ssl/openssl.cnf, /etc/terminfo, /etc/timezone, /etc/vulkan, /etc/xml]
  toolchain_links: true
  images: []
  image_registries: []
  image_credentials: ""
  image_bytes_max: 20GiB
  devices: []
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
  default_instance: ""
  options: []
  headers: []
  ca: ""
  certificate: ""
  key: ""
  compression: false
  copy_outputs: false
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
assets:
  hosts: []
  downloads_max: 16
  timeout: 10m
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
  share: true
  copies: 2
  write: async
  zone: ""
  copy_bytes_per_second: 64MiB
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
