# The values of the FlareDB chart. See docs/operate/kubernetes.md.

# The number of stores. Keep it odd. Change it with `helm upgrade`, which drains the stores that leave.
replicas: 3

image:
  # `make image` builds it. Push it to your own registry, or load it into the nodes.
  repository: flaredb
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of secrets with registry credentials.
  pullSecrets: []

# The name of the StatefulSet, and the prefix of all other names. The default is RELEASE-flaredb, or the release's name if
# that contains "flaredb". Changing it creates a new, empty cluster.
fullnameOverride: ""
clusterDomain: cluster.local
# Listen on [::] instead of 0.0.0.0. Set it if the pods have IPv6 addresses.
ipv6: false

# The stores' configuration file, in TOML; see deploy/flaredb.example.toml. A change restarts the stores one at a time.
# The chart sets the id, the addresses, the data directory, the join list, TLS and the root token.
config: ""
# More environment variables for the stores, as in a container's `env`.
env: []

# Whether a store that starts on an empty volume removes the member that it replaces. That discards the eventual writes
# that only the lost volume held. If false, you remove the member yourself.
replaceLost: false

# One volume per store. Kubernetes does not let an upgrade change these values.
persistence:
  size: 10Gi
  # The default is the cluster's default class.
  storageClass: ""

# A store's caches and write buffers take a quarter of the memory limit, unless `config` sets storage.memory.
resources:
  requests:
    cpu: 500m
    memory: 2Gi
  limits:
    memory: 2Gi

# How long a stopping store keeps serving, so that the service stops routing to it first.
shutdownDelaySeconds: 5
# How long a restarted store must be ready before a rolling upgrade stops the next one.
minReadySeconds: 10
# Whether an upgrade may restart the stores although a region would lose its quorum. Set it for one upgrade only.
skipQuorumCheck: false

service:
  type: ClusterIP
  annotations: {}

redis:
  # Serve the Redis protocol on port 6379.
  enabled: true
  # Both of these announce the name of the primary's pod, so that clients fail over by themselves.
  sentinel:
    # Answer as a Sentinel on port 26379.
    enabled: false
    # The name that clients ask for.
    name: mymaster
    # With auth: whether discovery works without a token.
    anonymous: false
    # Whether it also lists the names of the zones, which redis-py needs to use one.
    listZones: false
  cluster:
    # Serve Redis Cluster clients on port 7379.
    enabled: false

# Generate neither a CA nor a root token, and serve anyone who can reach the stores. A certificate in `tls` still applies.
insecure: false

# Every port requires TLS. Without secretName or certManager.enabled, the chart generates a CA in the secret NAME-generated-ca.
tls:
  # With that CA: more names and addresses by which clients reach the stores.
  hosts: []
  # A secret with ca.crt, tls.crt and tls.key. The certificate needs the URI SAN flaredb://store/auto.
  secretName: ""
  certManager:
    enabled: false
    # An issuer whose secrets include ca.crt, as {name, kind, group}. Without one, the release gets its own CA.
    issuerRef: {}
    duration: 2160h
    # More names and addresses by which clients reach the stores.
    dnsNames: []
    ipAddresses: []

auth:
  # A secret whose key `token` is the root token, of at least 32 characters. By default, the chart generates NAME-generated-root.
  rootTokenSecret: ""

# "preferred" spreads the stores where possible. "required" leaves a pod pending otherwise.
spread:
  zones: preferred
  nodes: preferred

# A store takes its zone from its pod's label. Kubernetes 1.35 and later copy this label from the node.
zone:
  podLabel: topology.kubernetes.io/zone
  # For pods without the label: the zone of each pod, in the order of their ordinals. It does not affect scheduling, so list
  # the zones in which the pods' volumes are.
  byOrdinal: []
  # The zones for leaders and the Redis primary, the best first. Each install and upgrade waits for the stores, and sets
  # them. An empty list leaves the cluster's as it is.
  preferred: []

disruptionBudget:
  enabled: true
  maxUnavailable: 1

drain:
  # A scale-down fails once a drain has made no progress for this long.
  timeout: 1m

backup:
  enabled: false
  # In UTC.
  schedule: "0 3 * * *"
  # Set one of these: s3://BUCKET/PREFIX, or the name of a PersistentVolumeClaim.
  s3: ""
  existingClaim: ""
  # A format of date(1). A backup replaces the file of the same name, so the default keeps one per weekday.
  fileName: flaredb-%a.backup
  # Public keys of age (age1...). The secret key of any of them decrypts a backup; keep those outside the cluster.
  encryptTo: []
  # A secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # More environment variables, as in a container's `env`.
  env: []
  # For a cloud's workload identity.
  serviceAccountName: ""

# A continuous backup, which can be restored to any of its points.
archive:
  enabled: false
  # Set one of these: s3://BUCKET/PREFIX, or the name of a PersistentVolumeClaim, which gets the directory `archive`.
  s3: ""
  existingClaim: ""
  # The interval between points, and how long they are kept. Lowering that needs ARCHIVE_YES=1 in `env`.
  every: 1s
  keep: 7d
  # As in `backup`.
  encryptTo: []
  envSecret: ""
  env: []
  serviceAccountName: ""

# The resources of the jobs, and of the archive's follower.
jobResources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 1Gi

# Both resources need the Prometheus Operator.
metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    # A secret whose key `token` is a token with the monitor grant. Required unless `insecure` is set. It can be created after the release.
    tokenSecret: ""
    # The labels by which your Prometheus selects it.
    labels: {}
  rules:
    enabled: false
    labels: {}
    # The names of alerts to leave out.
    disabled: []
    # Where you host docs/operate/alerts.md. The default is the file of the Debian package.
    runbookUrl: ""

# These apply to the stores only.
podLabels: {}
podAnnotations: {}
nodeAffinity: {}
priorityClassName: ""

# These apply to the stores and the jobs.
nodeSelector: {}
tolerations: []
# Leave out runAsUser, runAsGroup and fsGroup, for a platform that assigns them, such as OpenShift.
anyUser: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
