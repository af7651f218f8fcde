# Every setting of a ringforge node, with its unit and default.
#
# Most deployments need only these settings:
#   server.listen: the address for gRPC clients
#   store.directory: where data is stored
#   store.bytes_max: how much disk the cache may use
#   tls.certificate: enables TLS, together with tls.key
#   auth.tokens: who may connect
#   auth.grants: what each caller may do
#   execution.enabled: executor or cache only
#   sandbox.image_registries: where container images may come from
#   http.listen: the cache for clients without gRPC
#   backing.url: an upstream cache
#   cluster.peers: the nodes to join, together with cluster.listen and cluster.secret
#   metrics.listen: metrics for Prometheus
#
# This file is built into the binary and is the only source of defaults, so a node starts without a
# configuration file. To change a setting, write a file with only the keys that differ and pass it
# with --config; a file named *.toml takes the same keys in TOML. An environment variable overrides
# any key, with two underscores between section and key (RINGFORGE__SERVER__LISTEN); write a list
# with commas or as [a, b]. `ringforge config print` shows each value and its origin.
#
# Sizes: bytes, or a number with KiB, MiB, GiB, TiB (powers of 1024) or KB, MB, GB, TB (of 1000).
# Durations: a number with us, ms, s, m, h or d, or several of them (1h 30m).
# Counts: integers. The suffix of a name says what it limits: _bytes_max, _len_max.

# The gRPC listener and request limits.
server:
  # HOST:PORT, with IPv6 addresses in brackets. Port 0 lets the kernel choose.
  listen: 127.0.0.1:8980
  # Whether this address also serves the pages to browsers, with the same TLS and authentication:
  # true; false; auto = if it is a loopback address and metrics.pages is not none.
  pages: auto
  # Path of an additional Unix socket for gRPC, without TLS; empty = none.
  unix: ""
  # File mode of the Unix socket, in octal. Connecting requires write permission.
  unix_mode: "0660"
  # I/O backend of the data cores: auto = io_uring if available, otherwise epoll; io_uring =
  # refuse to start without it; epoll = epoll and blocking file threads; glommio = glommio's
  # executor on io_uring.
  io_backend: auto
  # How long a data core under load polls for requests before it sleeps, at most 5ms; 0s = never.
  # Polling lowers latency and costs CPU time, so use it only on dedicated CPUs.
  busy_poll: 0s
  # Maximum open connections per node, including those on http.listen; 0 = 1024 per data core, at
  # least 4096.
  connections_max: 0
  # Age at which the node asks a client to reconnect, so that a load balancer can move it. Running
  # requests finish. 0s = never.
  connection_age_max: 0s
  # Maximum concurrent requests (HTTP/2 streams) per connection.
  streams_max: 1024
  # Maximum size of a request's headers.
  header_bytes_max: 16KiB
  # Maximum size of a request message; must exceed batch_bytes_max. A connection buffers 16 times
  # this much in large messages; further ones wait.
  message_bytes_max: 8MiB
  # Maximum total blob size per batch, as advertised to clients. gRPC clients accept messages of 4
  # MiB, including digests.
  batch_bytes_max: 3840KiB
  # Maximum digests per FindMissingBlobs request.
  find_missing_digests_max: 100000
  # Instance names that the node serves; empty = all.
  instances: []
  # How long running requests and actions may continue after SIGTERM.
  grace: 30s
  # How long a disk may leave a write unanswered before it leaves service. If the store can't do
  # without it, the node reports itself unready and peers avoid it. 0 = never.
  stall_timeout: 10s

# The HTTP cache, for Bazel's --remote_cache=http://, ccache and others. See docs/reference/http.md.
http:
  # HOST:PORT; empty = disabled. Uses TLS if tls.certificate is set.
  listen: ""

# TLS for server.listen, http.listen and traffic between nodes. Changed files are reloaded. See
# docs/reference/security.md.
tls:
  # PEM file with this node's certificate and chain; empty = no TLS.
  certificate: ""
  # PEM file with the certificate's unencrypted private key.
  key: ""
  # PEM file with the CAs that sign client certificates.
  client_ca: ""
  # Client certificate policy: none = not requested; request = optional; require = required, from
  # any issuer; verify = required and signed by client_ca.
  client_auth: none

# Authentication and authorization. Changed files are reloaded. See docs/reference/security.md.
auth:
  # Whether callers must authenticate. auto = yes if tls.client_auth is verify or credentials are
  # configured below; otherwise every caller has full access and the node listens on loopback
  # only. required = always. none = never; every caller has full access.
  mode: auto
  # Grants, each as "NAME INSTANCE PERMISSION+PERMISSION". Permissions are read, write_cas,
  # write_ac, execute, admin, write (both writes), all (these five), secret:NAME, pool:NAME and
  # worker:POOL.
  # NAME may be * (any authenticated caller), anonymous (any caller), role:NAME or group:NAME;
  # INSTANCE may be *. Empty = all for authenticated callers.
  grants: []
  # File of bearer tokens, one NAME HASH [role=ROLE] per line, as `ringforge token` prints them
  # and `ringforge invite` writes them; empty = none.
  tokens: ""
  # Password file for HTTP Basic authentication, as written by htpasswd -B; empty = none.
  htpasswd: ""
  # JWKS of the identity provider whose JWTs are accepted: a file or an https URL; empty = none.
  jwks: ""
  # PEM file with the CAs for the JWKS URL; empty = public CAs.
  jwks_ca: ""
  # How often the JWKS URL is fetched.
  jwks_refresh: 10m
  # Required value of the iss claim.
  jwt_issuer: ""
  # Accepted values of the aud claim; a token needs one of them.
  jwt_audience: []
  # The claim that holds the caller's name.
  jwt_name: sub
  # The claim that lists the caller's groups, for group:NAME grants; empty = none.
  jwt_groups: ""
  # Maximum callers tracked for the next four limits.
  callers_max: 10000
  # Maximum connections per caller; 0 = no limit. Anonymous callers are counted by address.
  connections_max: 0
  # Maximum concurrent requests per caller; 0 = no limit.
  requests_max: 0
  # Maximum rate at which a caller reads and writes blobs; 0 = no limit.
  bytes_per_second: 0
  # Maximum queued actions per caller; 0 = no limit.
  queued_max: 0
  # Audit log of action cache writes, denied writes and admin requests: a file path, log = the
  # node's log, or empty = none.
  audit: ""

# The CAS and the action cache on disk. See docs/reference/storage.md.
store:
  # Data directory; created if missing.
  directory: ./data
  # Mount points of further disks. PATH=SIZE sets a disk's own limit; PATH=drain empties it. See
  # docs/reference/disks.md.
  disks: []
  # Maximum size of the store on each disk; 0 = the whole disk except free_bytes_min.
  bytes_max: 0
  # Space to keep free on each disk. Below this, the node evicts blobs.
  free_bytes_min: 1GiB
  # Size of a segment, a file that holds many small blobs. 1MiB to 1GiB.
  segment_bytes: 64MiB
  # Largest blob that is stored in a segment rather than its own file. At most a quarter of
  # segment_bytes.
  small_blob_bytes_max: 64KiB
  # Smallest upload that is written with direct I/O, which takes much less CPU time. Its first read
  # then comes from the disk. 0 = always use the page cache, which suits slow disks.
  direct_write_bytes_min: 512KiB
  # Maximum size of a blob.
  blob_bytes_max: 16GiB
  # How long a blob is guaranteed to stay after the node reports it present. If leased blobs fill
  # the store, writes are refused.
  lease: 10m
  # How long a blob stays if space permits; all older blobs are evicted first. Bazel expects 3h.
  lease_goal: 3h
  # Evict blobs that are unused for this long, even if space is free; 0s = never.
  unused_max: 0s
  # Quotas, as INSTANCE=SIZE. A blob that a second instance requests counts toward no quota.
  bytes_max_by_instance: []
  # When a write is acknowledged: epoch = once written, so a power failure may lose the last
  # second; sync = once durable.
  durability: epoch
  # Rate at which the node rereads data to detect corruption; 0 = disabled.
  scrub_bytes_per_second: 8MiB
  # Rate at which the node compresses blobs whose leases have expired; 0 = disabled. Once enabled,
  # earlier versions refuse the store.
  compress_bytes_per_second: 0

# CPU assignment. The first three settings are auto or a list such as 0,2-3.
cpus:
  # CPUs for the data cores, which serve connections and blobs.
  data: auto
  # CPUs for the control core, which handles scheduling, disk space and metrics.
  control: auto
  # CPUs for actions.
  actions: auto
  # Number of store shards, at most 64; 0 = one per data CPU.
  shards: 0

# Internal limits. A request that exceeds one gets RESOURCE_EXHAUSTED.
limits:
  # Memory for the index and request buffers, without actions; 0 = that of the node's cgroup or the
  # machine.
  memory_bytes_max: 0
  # Maximum queued requests per data core; fewer if limits.memory_bytes_max is small. One Bazel sends
  # up to 10,000 at a time.
  inbox_len_max: 16384
  # Maximum concurrent requests per data core.
  in_flight_max: 512
  # Maximum open uploads per data core; fewer if limits.memory_bytes_max is small. Further ByteStream
  # writes wait for up to 30 seconds, as far as there is memory for them.
  uploads_max: 1024
  # How long an unfinished upload is kept without receiving data.
  upload_idle: 60s
  # Maximum total size of the Directory messages of one GetTree or action.
  tree_bytes_max: 64MiB
  # Maximum directories per GetTree or action.
  tree_directories_max: 100000

# Remote execution. See docs/reference/execution.md.
execution:
  # auto = execute actions if the sandbox works on this machine; true = refuse to start without a
  # sandbox; false = a cache only.
  enabled: auto
  # Maximum concurrent actions; auto (or 0) = one per CPU in cpus.actions.
  slots: auto
  # Total memory that running actions may reserve, by declared or learned sizes; others wait.
  # 0 = 90% of the machine's or cgroup's memory.
  memory_bytes_max: 0
  # Total CPUs that running actions may reserve, by declared or learned sizes; auto (or 0) = the
  # number in cpus.actions.
  cpus_max: auto
  # Accepted platform properties besides OSFamily and ISA: NAME=VALUE, NAME<=NUMBER for an upper
  # limit, or NAME=* for any value.
  platform: []
  # Whether this node runs only actions that name one of its pools (pool=NAME in platform).
  pool_only: false
  # Directory with one file for each secret that actions may name in the platform property
  # env-secrets; empty = none.
  secrets: ""
  # Maximum actions of this node's clients that are queued or run on other nodes.
  queue_max: 10000
  # Timeout for actions that specify none.
  timeout_default: 1h
  # Longest timeout that an action may specify.
  timeout_max: 24h
  # Time between SIGTERM and SIGKILL after a timeout; 0 = kill immediately.
  timeout_grace: 15s
  # Maximum files per input root.
  input_files_max: 500000
  # Maximum total file size per input root.
  input_bytes_max: 64GiB
  # Maximum output files per action.
  output_files_max: 100000
  # Maximum size of an output file. Other files count only toward sandbox.disk_bytes_max.
  output_bytes_max: 16GiB
  # Maximum size kept of an action's stdout, and of its stderr.
  stream_bytes_max: 64MiB
  # Whether an action gets the result of an earlier one that differs only in files which it never
  # read. Needs root. See docs/reference/reuse.md.
  reuse_results: false
  # Whether actions share staged inputs, through an overlay file system or pooled copies. false =
  # copy all inputs for each action.
  input_overlay: true
  # Obsolete: has no effect.
  input_erofs: true
  # Maximum files, directories and symlinks in the input cache of each disk; 0 = cache nothing.
  tree_cache_entries_max: 1000000
  # Obsolete: has no effect. The input cache is on disk, and counts toward store.bytes_max.
  tree_cache_memory_bytes_max: 0
  # Maximum Bazel persistent workers; 0 = disabled. They need root. An action may see state that
  # earlier actions of the same caller left in its worker.
  persistent_workers_max: 64
  # How long an idle persistent worker is kept.
  persistent_workers_idle: 5m
  # How long an operation continues without a client before it is abandoned.
  abandon_after: 30s
  # What happens to an abandoned running action: cancel, or finish and cache the result.
  abandoned_runs: cancel
  # How long clients can query a finished operation.
  operations_kept: 10m
  # Maximum tracked operations, including finished ones. At least queue_max.
  operations_max: 100000
  # Name of this node, up to 128 letters, digits and . _ -; empty = the host name.
  node_id: ""

# The sandbox in which actions run.
sandbox:
  # Absolute host paths that actions see read-only. Missing paths are skipped.
  toolchain:
    - /usr
    - /bin
    - /sbin
    - /lib
    - /lib32
    - /lib64
    - /libx32
    - /etc/alternatives
    - /etc/chromium
    - /etc/chromium-browser
    - /etc/chromium.d
    - /etc/clang
    - /etc/crypto-policies
    - /etc/debian_version
    - /etc/dotnet
    - /etc/dpkg
    - /etc/fonts
    - /etc/ImageMagick-6
    - /etc/ImageMagick-7
    - /etc/ld.so.cache
    - /etc/ld.so.conf
    - /etc/ld.so.conf.d
    - /etc/locale.alias
    - /etc/localtime
    - /etc/lsb-release
    - /etc/manpath.config
    - /etc/mime.types
    - /etc/mono
    - /etc/ocamlfind.conf
    - /etc/OpenCL
    - /etc/os-release
    - /etc/papersize
    - /etc/perl
    - /etc/php
    - /etc/pki/ca-trust
    - /etc/pki/tls/cert.pem
    - /etc/pki/tls/certs
    - /etc/pki/tls/openssl.cnf
    - /etc/protocols
    - /etc/redhat-release
    - /etc/services
    - /etc/sgml
    - /etc/ssl/ca-bundle.pem
    - /etc/ssl/cert.pem
    - /etc/ssl/certs
    - /etc/ssl/openssl.cnf
    - /etc/terminfo
    - /etc/timezone
    - /etc/vulkan
    - /etc/xml
  # Whether actions also see world-readable targets of toolchain symlinks in /etc, /opt and
  # /var/lib, such as Java's configuration.
  toolchain_links: true
  # Local images for the platform property container-image: IMAGE=DIRECTORY, or IMAGE=toolchain
  # for the host toolchain. See docs/reference/images.md.
  images: []
  # Registries from which the node pulls other images: HOST, HOST/PATH for a path prefix, or
  # HOST=URL for a mirror.
  image_registries: []
  # Registry credentials: Docker's config.json or podman's auth.json, which may name credential
  # helpers; empty = none.
  image_credentials: ""
  # Disk space for pulled images and layers, which are evicted in LRU order.
  image_bytes_max: 20GiB
  # Devices by platform property: NAME=/dev/DEVICE is exclusive to one action, and
  # NAME+=/dev/DEVICE is shared by all actions with the property. The file name may be a pattern,
  # as in /dev/nvidia[0-9].
  devices: []
  # Whether concurrent actions run as separate users. auto = yes if the node is root on the host;
  # otherwise all have one user, so that they can share inputs. required = refuse to start without
  # root, and keep users separate even where each action then needs new copies of its inputs.
  users: auto
  # First user ID for actions if the node runs as root. Each slot and persistent worker takes one.
  uid_first: 900000
  # Maximum open files per process of an action.
  open_files_max: 16384
  # Maximum processes and threads per action.
  processes_max: 4096
  # Maximum size of an action's /tmp.
  tmp_bytes_max: 4GiB
  # Maximum files and directories in an action's /tmp.
  tmp_inodes_max: 1000000
  # Maximum space that an action may use on the store's disk, excluding inputs; above it, the
  # action is killed. 0 = a quarter of the largest disk.
  disk_bytes_max: 0
  # Maximum files and directories that an action may keep on the store's disk.
  disk_files_max: 1000000
  # Whether cgroups limit the memory, CPUs and processes of actions: auto = if available; required
  # = refuse to start without them; off.
  cgroups: auto
  # Memory limit for actions that request none; 0 = no limit.
  memory_bytes_default: 0
  # CPU limit for actions that request none; 0 = no limit.
  cpus_default: 0
  # Process and thread limit for actions that request none; 0 = processes_max.
  processes_default: 0
  # Whether actions use the host's network instead of a private loopback interface.
  network: false
  # Whether actions with the platform property network use the host's network.
  network_on_request: false
  # Whether actions with the platform property dockerRunAsRoot run as root of a user namespace.
  root_on_request: false
  # Whether actions with the platform property namespaces may create namespaces, as bubblewrap
  # does. This exposes much more of the kernel to them; see docs/reference/security.md.
  namespaces_on_request: false
  # Whether actions with the platform property init-dockerd get a container engine. This needs
  # root, and exposes even more of the kernel; see docs/reference/containers.md.
  containers_on_request: false

# The upstream cache. See docs/reference/upstream.md.
backing:
  # grpc://HOST:PORT or grpcs://HOST:PORT for a REAPI server; http(s)://HOST/PREFIX for a Bazel
  # HTTP cache; s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY
  # for an object store. Empty = none.
  url: ""
  # Instance name for blobs on a REAPI server. Action results use it with the client's instance
  # appended.
  instance: ""
  # Client instance whose action results are stored upstream without that suffix. Set it to find
  # existing results in bazel-remote or an HTTP cache.
  default_instance: ""
  # Object store options, as NAME=VALUE: aws_endpoint, aws_region, aws_access_key_id, allow_http.
  # The cloud's usual environment variables supply the rest.
  options: []
  # Headers for every request to a REAPI server or HTTP cache, as NAME: VALUE.
  headers: []
  # PEM file with the CAs for the upstream's certificate; empty = public CAs.
  ca: ""
  # PEM file with this node's client certificate and chain; empty = none.
  certificate: ""
  # PEM file with the client certificate's private key.
  key: ""
  # Whether to compress large blobs in transit if the upstream supports it. Helps only below 1
  # Gbit/s.
  compression: false
  # Whether an upstream action cache hit also fetches all its blobs. See docs/operations.md.
  copy_outputs: false
  # When a write is acknowledged: sync = once the upstream also has it; async = once this node has
  # it, with the upstream written later; local-only = the upstream is never written.
  write: sync
  # Write modes of specific instances, as INSTANCE=MODE.
  write_by_instance: []
  # Connection timeout.
  connect_timeout: 5s
  # Request timeout, including retries; for a stream, the time until its first message.
  timeout: 15s
  # Maximum time between two messages of a stream.
  idle_timeout: 10s
  # Maximum concurrent requests, including open streams.
  concurrency_max: 128
  # Maximum queued requests; further ones are refused.
  waiting_max: 4096
  # How long the node caches that the upstream lacks a blob.
  absent_kept: 2s
  # How long a local copy is served before the node revalidates or renews it upstream. 0s = forever.
  revalidate_after: 30s
  # Consecutive failures that open the circuit breaker.
  failures_max: 5
  # How long the circuit breaker stays open before a probe.
  open_for: 3s
  # Whether the node sends a second read when the first is unusually slow.
  hedge: true
  # Maximum blobs and action results waiting to be written upstream; further writes are refused.
  backlog_max: 1000000

# Downloads on behalf of clients (Remote Asset API), as for Bazel's
# --experimental_remote_downloader. See docs/reference/downloads.md.
assets:
  # Allowed hosts: HOST, HOST:PORT, *.DOMAIN, or * for any public address. Private addresses must
  # be listed explicitly. Empty = none.
  hosts: []
  # Maximum concurrent downloads; others wait.
  downloads_max: 16
  # Timeout per download, including mirrors and retries.
  timeout: 10m

# Cluster membership, replication and action forwarding. See docs/reference/cluster.md.
cluster:
  # Gossip address (TCP and UDP), as HOST:PORT; empty = no cluster.
  listen: ""
  # Gossip address advertised to peers; empty = cluster.listen.
  advertise: ""
  # HOST:PORT at which peers reach server.listen; empty = the advertised host with the port of
  # server.listen.
  endpoint: ""
  # Nodes to join, as HOST:PORT. A DNS name stands for all its addresses.
  peers: []
  # How often the names in cluster.peers are resolved.
  resolve_every: 10s
  # Gossip encryption keys, each 16, 24 or 32 bytes in base64. The first encrypts, and all
  # decrypt. Empty = derived from cluster.secret; without a secret, gossip is unencrypted.
  keys: []
  # Shared secret that authenticates nodes to each other; at least 16 characters. May be empty if
  # all addresses are loopback, or if nodes use certificates (tls.client_auth) and cluster.keys is
  # set.
  secret: ""
  # PEM file with the CAs that sign node certificates; empty = tls.client_ca. Nodes with
  # tls.certificate always use TLS between each other.
  ca: ""
  # What this node does besides accepting requests: both = holds replicas and executes actions;
  # storage = only holds replicas; executor = only executes actions; frontend = neither.
  role: both
  # Whether the actions of this node's clients may run on other nodes.
  offload: true
  # Pools that may have no node or worker, so that their actions wait instead of being refused.
  # `default` is for actions that name none. Set it, and the next two, equally on all nodes. Outside
  # of a cluster, a change needs a restart.
  pools: []
  # How long an action waits while no node that can run it is available.
  pool_wait: 10m
  # Instruction set of actions that name none, such as x86-64 or arm-a64; empty = x86-64 if any
  # node that can run the action has it.
  default_isa: ""
  # Whether this node takes part in the replicated cache.
  share: true
  # Number of replicas of each blob and action result, 1 to 8. Must match on all nodes.
  copies: 2
  # When a write is acknowledged: async = once one replica has it; sync = once all replicas with
  # free space have it.
  write: async
  # This node's failure domain, such as a rack, or file:PATH for a file with that name. Replicas go
  # to different zones. Empty = none.
  zone: ""
  # Bandwidth with which peers fill a node that is new or has lost a disk. 0 = its capacity in 4h
  # and at least 64MiB; peers with busy cores send a quarter of that.
  copy_bytes_per_second: 0
  # How long a storage node may be down before its replicas move to other nodes; 0 = no wait. Use
  # the same value on all nodes.
  out_after: 5m
  # How long a starting storage node that finds no peer stays unready before it serves alone.
  # After `ringforge join`, it also waits this long for the tokens of the last missing storage
  # node; with 0 it waits for none.
  join_timeout: 20s
  # Whether a node stays ready when most storage nodes vanish together. It can't tell whether it is
  # the last survivor or cut off, in which case it would report the cluster's blobs as missing.
  ready_when_isolated: false
  # Multiplies all timeouts that detect failed nodes; 1 to 20. Raise it where nodes pause for
  # seconds, as on overloaded machines. Use the same value on all nodes.
  timeout_scale: 1

# Prometheus metrics and status pages.
metrics:
  # HOST:PORT for /metrics and the status pages; empty = disabled.
  listen: ""
  # TLS on this port, using the files in `tls`: none; server = server certificate only; verify =
  # clients also need a certificate signed by tls.client_ca.
  tls: none
  # Who may view the pages on this port, which show builds, actions and their output: local =
  # clients on this machine; login = callers with credentials, for the instances that they may read;
  # all = any client; none = disabled.
  pages: local

# What the node records about builds. See docs/reference/builds.md.
builds:
  # How long a build is kept, with its events and its cache statistics.
  retention: 30d
  # Disk space for builds, in addition to store.bytes_max; 0 = 256MiB plus 2% of store.bytes_max, or
  # 2GiB if that is 0.
  bytes_max: 0
  # Percentage of a build's targets whose actions are watched for unused inputs; 0 = disabled.
  input_sample_percent: 0
  # Percentage of this node's executions that it runs again on an idle slot, to find
  # non-reproducible actions.
  rerun_percent: 0
  # Environment variables whose values pages and reports show, in addition to PATH, LANG and their
  # like. A name may end with *.
  shown_variables: []

# OpenTelemetry traces of requests and actions. See docs/reference/traces.md.
traces:
  # OTLP gRPC collector: grpc://HOST:PORT, or grpcs://HOST:PORT for TLS; empty = disabled.
  endpoint: ""
  # Fraction of requests to trace, 0 to 1. A caller's traceparent overrides it.
  sample: 0.01
  # File with headers for the collector, one NAME: VALUE per line; empty = none.
  headers_file: ""
  # PEM file with the CAs for the collector's certificate; empty = system CAs.
  ca: ""

# Logging to stderr.
log:
  # error, warn, info, debug or trace.
  level: info
  # text (human-readable), json (for log collectors) or journald (for systemd).
  format: text
