# Every setting of a ringforge node, with its unit and its default.
#
# This file is built into the program, and the code holds no other default. A node starts without a
# file. To change something, write a file with only the keys that differ and pass it with --config; a
# file whose name ends in .toml takes the same keys in TOML. An environment variable overrides any key,
# with two underscores between section and key (RINGFORGE__SERVER__LISTEN); a list is written with
# commas or as [a, b]. `ringforge config print` shows each value and where it comes from.
#
# Sizes: bytes, or a number with KiB, MiB, GiB, TiB (powers of 1024) or KB, MB, GB, TB (of 1000).
# Durations: a number with ms, s, m, h or d, or several of them (1h 30m).
# Counts: whole numbers. Names end in what they limit: _bytes_max, _len_max.

# Where clients connect, and how much one request may bring.
server:
  # HOST:PORT; an IPv6 address in brackets. With port 0 the kernel chooses one.
  listen: 127.0.0.1:8980
  # Path of a Unix socket that serves the same on this machine, without TLS; empty = none.
  unix: ""
  # Mode of that socket, in octal. Whoever may write to it may connect.
  unix_mode: "0660"
  # How data cores do network and disk I/O: auto = io_uring if the node may use it, otherwise epoll;
  # io_uring = the node refuses to start without it; epoll = epoll and blocking file threads.
  io_backend: auto
  # Connections open at once on the whole node, including those of http.listen.
  connections_max: 4096
  # Age at which a client is asked to reconnect, so that a load balancer can move it to another
  # node. Running requests finish. 0s = never.
  connection_age_max: 0s
  # Requests running at once on one connection (HTTP/2 streams).
  streams_max: 1024
  # Headers of one request.
  header_bytes_max: 16KiB
  # One request message; more than batch_bytes_max. One connection buffers 16 times as much in large
  # messages; further ones wait.
  message_bytes_max: 8MiB
  # Sum of the blobs in one batch; clients are told. gRPC clients accept messages of 4 MiB, digests
  # included.
  batch_bytes_max: 3840KiB
  # Digests in one FindMissingBlobs.
  find_missing_digests_max: 100000
  # Instance names that the node serves; an empty list serves every name.
  instances: []
  # How long running requests and actions may go on after SIGTERM.
  grace: 30s

# The cache over plain HTTP, for Bazel's --remote_cache=http://, ccache and others; see
# docs/http.md.
http:
  # HOST:PORT; empty = none. Uses TLS if tls.certificate is set.
  listen: ""

# TLS on server.listen and http.listen, and between nodes. Changed files are read again.
# docs/security.md explains each mode.
tls:
  # File of this node's certificate, with its chain (PEM); empty = no TLS.
  certificate: ""
  # File of that certificate's private key (PEM), without a password.
  key: ""
  # File of the authorities that sign clients' certificates (PEM).
  client_ca: ""
  # Which certificate clients need: none = the node does not ask; request = it asks, and clients may
  # connect without one; require = any, whoever signed it; verify = one that client_ca has signed.
  client_auth: none

# Who may do what. Changed files are read again. docs/security.md explains how callers are
# identified and what each permission allows.
auth:
  # Whether callers must be identified: auto = if tls.client_auth is verify or a key below
  # identifies callers; otherwise everybody may do everything, and the node listens on the loopback
  # only. required = always. none = never: everybody who reaches the node may do everything.
  mode: auto
  # Permissions, each as "NAME INSTANCE PERMISSION+PERMISSION": read, write_cas, write_ac, execute,
  # admin, write (both writes), all. NAME may be * (every identified caller), anonymous (everybody)
  # or group:NAME; INSTANCE may be *. Empty = everything, for every identified caller.
  grants: []
  # File of bearer tokens, with a line NAME HASH for each, as `ringforge token` prints it; empty =
  # none.
  tokens: ""
  # File of names and passwords for HTTP Basic, as htpasswd -B writes it; empty = none.
  htpasswd: ""
  # Keys of an identity provider whose tokens (JWT) are accepted: a file with a JWKS, or an https
  # address; empty = none.
  jwks: ""
  # File of the authorities that sign that address's certificate (PEM); empty = the public ones.
  jwks_ca: ""
  # How often the keys are fetched again from that address.
  jwks_refresh: 10m
  # Required value of the claim iss.
  jwt_issuer: ""
  # Accepted values of the claim aud; a token needs one of them.
  jwt_audience: []
  # The claim that names the caller.
  jwt_name: sub
  # The claim that lists the caller's groups, for grants to group:NAME; empty = none.
  jwt_groups: ""
  # Callers that the next four settings count at once.
  callers_max: 10000
  # Connections of one caller; 0 = no limit. Unidentified callers count by address.
  connections_max: 0
  # Requests of one caller at once; 0 = no limit.
  requests_max: 0
  # Bytes of blobs that one caller may read and write in a second; 0 = no limit.
  bytes_per_second: 0
  # Actions of one caller that wait for a slot; 0 = no limit.
  queued_max: 0
  # Log of written action results, refused writes and admin requests: empty = none, log = the node's
  # log, anything else = a file of its own.
  audit: ""

# Blobs and action results on disk.
store:
  # Directory of all data; made if absent.
  directory: ./data
  # Bytes that blobs may take; 0 = the whole disk except free_bytes_min.
  bytes_max: 0
  # Bytes of the disk that stay free. Below that blobs are evicted.
  free_bytes_min: 1GiB
  # Size of a segment, a file that many small blobs share. 1MiB to 1GiB.
  segment_bytes: 64MiB
  # Largest blob that is kept in a segment; a larger one gets a file of its own. At most a quarter
  # of a segment.
  small_blob_bytes_max: 64KiB
  # Largest blob that is accepted.
  blob_bytes_max: 16GiB
  # How long a blob stays for sure after a client was told that it is present. If such blobs fill
  # the store, it refuses writes.
  lease: 10m
  # How long a blob stays if there is room: until then everything older is evicted first. Bazel
  # expects 3h.
  lease_goal: 3h
  # How long an unused blob stays although there is room; 0s = for ever.
  unused_max: 0s
  # What instances may keep for themselves alone, INSTANCE=SIZE. A blob that another instance asked
  # for too belongs to everybody.
  bytes_max_by_instance: []
  # When a write is acknowledged: epoch = when it is written: a power failure may lose the last
  # second; sync = when it is durable.
  durability: epoch
  # Bytes a second that the node reads again to find damage; 0 = never.
  scrub_bytes_per_second: 8MiB
  # Bytes a second of blobs that the node compresses once their leases have ended; 0 = none.
  # Earlier versions refuse the store then.
  compress_bytes_per_second: 0

# Which CPU does what. Each of the first three settings is auto or a list such as 0,2-3.
cpus:
  # CPUs of the data cores: connections and blobs.
  data: auto
  # CPUs of the control core: scheduling, disk space, metrics.
  control: auto
  # CPUs on which actions run.
  actions: auto
  # Shards of the store, at most 64; 0 = one for each data CPU.
  shards: 0

# Limits inside the node. At a limit a request is refused with RESOURCE_EXHAUSTED.
limits:
  # Requests that wait for one data core.
  inbox_len_max: 4096
  # Requests that one data core serves at once.
  in_flight_max: 512
  # Uploads open at once on one data core.
  uploads_max: 1024
  # How long an unfinished upload is kept without receiving a byte.
  upload_idle: 60s
  # Bytes of all directories that one GetTree or one action may name.
  tree_bytes_max: 64MiB
  # Directories that one GetTree or one action may name.
  tree_directories_max: 100000

# Running actions.
execution:
  # auto = if the sandbox works on this machine, otherwise the node is only a cache; true = the node
  # refuses to start without a sandbox; false = a cache only.
  enabled: auto
  # Actions running at once: auto (or 0) = one for each CPU of cpus.actions.
  slots: auto
  # Memory that running actions may ask for together (platform property memory); others wait. 0 =
  # nine tenths of the memory of the machine or the node's cgroup.
  memory_bytes_max: 0
  # CPUs that running actions may ask for together (platform property cpus): auto (or 0) = as many
  # as cpus.actions has.
  cpus_max: auto
  # Platform properties that actions may ask for besides OSFamily and ISA: NAME=VALUE, NAME<=NUMBER
  # for up to that number, NAME=* for any value. See docs/execution.md.
  platform: []
  # Actions that wait for a slot.
  queue_max: 10000
  # Time limit of an action that names none.
  timeout_default: 1h
  # Longest time limit that an action may ask for.
  timeout_max: 24h
  # Time between SIGTERM and SIGKILL for an action whose time is up. 0 = it is killed at once.
  timeout_grace: 15s
  # Files in one input root.
  input_files_max: 500000
  # Bytes of all files in one input root.
  input_bytes_max: 64GiB
  # Files that one action may return.
  output_files_max: 100000
  # Bytes of one file that an action writes.
  output_bytes_max: 16GiB
  # Bytes that are kept of stdout, and of stderr, of one action.
  stream_bytes_max: 64MiB
  # Files, directories and symlinks in the cache of input directories. 0 = a directory is kept only
  # while an action uses it.
  tree_cache_entries_max: 1000000
  # Persistent workers, as Bazel has them, that may run at once; 0 = none. An action may find what
  # an earlier one of the same caller left in its worker: see docs/execution.md.
  persistent_workers_max: 0
  # How long a persistent worker stays without an action.
  persistent_workers_idle: 5m
  # How long an operation may be without a client before it is cancelled.
  abandon_after: 30s
  # What happens then to a running action: cancel = it ends; finish = it goes on, for the cache.
  abandoned_runs: cancel
  # How long clients can ask for a finished operation.
  operations_kept: 10m
  # Operations known at once, finished ones included. At least queue_max.
  operations_max: 100000
  # Name of this node; empty = the host's name. Letters, digits, . _ -
  node_id: ""

# The sandbox around an action.
sandbox:
  # Absolute paths of the host that an action sees, read-only. Absent ones are left out.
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
  # Whether an action also sees what links in these paths lead to in /etc, /opt and /var/lib, such
  # as Java's settings, if every user of the host may read it.
  toolchain_links: true
  # Images for the platform property container-image: IMAGE=DIRECTORY, or IMAGE=toolchain for the
  # toolchain itself. See docs/images.md.
  images: []
  # Registries from which the node fetches other images: HOST, HOST/PATH for a part of one, or
  # HOST=URL for a mirror. See docs/images.md.
  image_registries: []
  # Credentials for these registries: Docker's config.json or podman's auth.json; empty = none.
  image_credentials: ""
  # Disk space for fetched images and their layers. The least recently used image is evicted first.
  image_bytes_max: 20GiB
  # Devices for platform properties: with NAME=/dev/DEVICE each has one owner at a time, with
  # NAME+=/dev/DEVICE all actions with the property share it. The last name may be a pattern, as in
  # /dev/nvidia[0-9]. See docs/execution.md.
  devices: []
  # Whether each action runs as a user of its own: auto = if the node runs as root; otherwise
  # actions run as the node's user, with copies of their inputs. required = the node refuses to
  # start otherwise.
  users: auto
  # First user id of actions, one for each slot and each persistent worker, if the node runs as
  # root.
  uid_first: 900000
  # Files that one process of an action may have open.
  open_files_max: 16384
  # Processes and threads of one action.
  processes_max: 4096
  # Bytes that one action may keep in its /tmp.
  tmp_bytes_max: 4GiB
  # Files and directories that one action may keep in its /tmp.
  tmp_inodes_max: 1000000
  # Bytes that one action may keep on the store's disk besides its inputs; one that keeps more is
  # killed. 0 = a quarter of that disk.
  disk_bytes_max: 0
  # Files and directories that one action may keep there.
  disk_files_max: 1000000
  # Whether cgroups limit the memory, CPUs and processes of actions: auto = if the node can make
  # them; required = the node refuses to start otherwise; off.
  cgroups: auto
  # Memory of an action that asks for none. 0 = no limit.
  memory_bytes_default: 0
  # CPUs of an action that asks for none. 0 = no limit.
  cpus_default: 0
  # Processes and threads of an action that asks for none. 0 = processes_max alone.
  processes_default: 0
  # Whether actions use the network of the host; otherwise they have only a loopback of their own.
  network: false
  # Whether actions with the platform property network use it.
  network_on_request: false

# An upstream cache behind this node. docs/tiers.md explains what each mode guarantees.
backing:
  # grpc://HOST:PORT or grpcs://HOST:PORT for another REAPI server; http(s)://HOST/PREFIX for an HTTP
  # cache as Bazel uses it; s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or
  # file:///DIRECTORY for an object store. Empty = none.
  url: ""
  # Instance name for blobs on a REAPI server; results use it with the client's instance appended.
  instance: ""
  # Instance of the clients whose results lie there without a name of their own. Set it to find what
  # they stored in a bazel-remote or an HTTP cache.
  default_instance: ""
  # Options of an object store, NAME=VALUE: aws_endpoint, aws_region, aws_access_key_id, allow_http.
  # The cloud's usual environment variables supply the rest.
  options: []
  # Headers of every call to a REAPI server or an HTTP cache, NAME: VALUE.
  headers: []
  # File of the authorities that sign the server's certificate (PEM); empty = the public ones.
  ca: ""
  # File of this node's certificate for the server, with its chain (PEM); empty = none.
  certificate: ""
  # File of that certificate's private key (PEM).
  key: ""
  # Whether large blobs travel compressed if the server can do that. Saves time on connections
  # slower than 1 Gbit/s only.
  compression: false
  # Whether a result that is found there brings all blobs that it names: for moving from that cache,
  # see docs/migration.md.
  copy_outputs: false
  # When a write is acknowledged: sync = when the upstream has it too; async = when this node has
  # it, which writes it upstream later; local-only = it is never written upstream.
  write: sync
  # Instances with another mode, INSTANCE=MODE.
  write_by_instance: []
  # Time to connect.
  connect_timeout: 5s
  # Time of one call, retries included; for a stream, time until its first piece.
  timeout: 15s
  # Time until the next piece of a stream.
  idle_timeout: 10s
  # Calls at once; a stream counts until its end.
  concurrency_max: 128
  # Calls that wait for their turn; the next one is refused.
  waiting_max: 4096
  # How long the node remembers that a blob is absent upstream.
  absent_kept: 2s
  # Failures in a row after which the node stops asking.
  failures_max: 5
  # How long it does not ask before it tries again.
  open_for: 3s
  # Whether the node sends a second read if the first is unusually slow.
  hedge: true
  # Blobs and results that may wait to be written upstream; the next one is refused.
  backlog_max: 1000000

# Files that the node downloads for clients (Remote Asset API), as for Bazel's
# --experimental_remote_downloader; see docs/downloads.md.
assets:
  # Hosts from which the node downloads: HOST, HOST:PORT, *.DOMAIN, or * for all of the Internet.
  # Private addresses have to be named. Empty = none.
  hosts: []
  # Downloads at once; others wait.
  downloads_max: 16
  # Time of one download, with its mirrors and repetitions.
  timeout: 10m

# Other nodes that share the work. docs/cluster.md explains how nodes find and trust each other.
cluster:
  # Address of gossip, TCP and UDP, HOST:PORT; empty = this node works alone.
  listen: ""
  # Address of gossip that other nodes are told; empty = cluster.listen.
  advertise: ""
  # Where other nodes reach server.listen, HOST:PORT; empty = the host of the advertised address and
  # the port of server.listen.
  endpoint: ""
  # Nodes to join, HOST:PORT; a name may have many addresses.
  peers: []
  # How often the names in cluster.peers are looked up again.
  resolve_every: 10s
  # Keys that encrypt gossip, base64 of 16, 24 or 32 bytes: the first one encrypts, all decrypt.
  # Empty = a key is derived from cluster.secret; without that, gossip is not encrypted.
  keys: []
  # What a node must know before another one runs actions for it; at least 16 characters. May be
  # empty if all addresses are loopback addresses, or if nodes have certificates (tls.client_auth)
  # and cluster.keys are set.
  secret: ""
  # File of the authorities that sign nodes' certificates (PEM); empty = tls.client_ca. Nodes with
  # tls.certificate talk to each other only by TLS.
  ca: ""
  # Whether actions that wait here are forwarded to nodes that have room.
  offload: true
  # Whether the caches of all nodes that set this are one: each finds what the others have.
  share: true
  # Nodes that keep each blob and each result, 1 to 8. The same on all nodes.
  copies: 2
  # When a write is acknowledged: async = when one of these nodes has it; sync = all that have room.
  write: async
  # What fails together with this node, such as a rack; copies go to different ones. Empty = none.
  zone: ""
  # Bytes a second that the node copies to others after some have joined or left.
  copy_bytes_per_second: 64MiB

# Metrics for Prometheus, and pages for people.
metrics:
  # HOST:PORT of /metrics and the pages; empty = none.
  listen: ""
  # TLS there, with the files of `tls`: none; server = the node shows its certificate; verify = and
  # clients need one that tls.client_ca has signed.
  tls: none
  # Who may see the pages, which show actions and their output: local = clients on this machine; all
  # = everybody who reaches the port; none = nobody.
  pages: local

# Traces of calls and actions for an OpenTelemetry collector; see docs/traces.md.
traces:
  # Collector of OTLP over gRPC: grpc://HOST:PORT, or grpcs://HOST:PORT for TLS; empty = none.
  endpoint: ""
  # The share of calls that is recorded, 0 to 1. For a call with a traceparent its caller decides.
  sample: 0.01
  # File with headers for the collector, a NAME: VALUE on each line; empty = none.
  headers_file: ""
  # File of the authorities that sign the collector's certificate (PEM); empty = the system's.
  ca: ""

# What the node writes to stderr.
log:
  # error, warn, info, debug or trace.
  level: info
  # text for people, json for log collectors, journald for systemd's journal.
  format: text
