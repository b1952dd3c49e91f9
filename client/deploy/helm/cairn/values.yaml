# The cairn-csi image. A released chart has a default. Otherwise build one with `build-packages --only csi`.
image: ""
imagePullSecrets: []

# Environment variables for the Cairn containers, such as {name: CAIRN_LOG, value: debug}.
env: []

# The kubelet's --root-dir.
kubeletDir: /var/lib/kubelet

# The Secret that contains an entry NAME.kek for each key-encryption key, of encrypted volumes and of backup stores.
keysSecret: ""

cluster:
  # Whether the storage itself runs in Kubernetes. Otherwise the chart connects to an existing Cairn cluster.
  enabled: false
  # The name that a new cluster gets. The default is `cairn-` and the start of its id.
  name: ""
  # Each host keeps its metadata and its copy of the cluster key here. The directory must survive a reboot.
  dataDir: /var/lib/cairn-cluster
  # The metadata host on which the job cairn-setup runs. Leave this empty unless the job's log names one.
  setupHost: ""
  # How long a deleted pod of cairn-meta or cairn-storage waits, at most, until it is safe to stop it.
  stopTimeoutSeconds: 604800
  # Additional tolerations, for hosts that are reserved for storage.
  tolerations: []

  meta:
    # Helm finds the nodes with the label cairn/meta=true. Without access to the cluster, as under `helm template` or
    # Argo CD, it can't: then also list their names here.
    hosts: []
    resources:
      requests: {cpu: 100m, memory: 256Mi}

  storage:
    # As above, for the label cairn/storage=true.
    hosts: []
    # The disks of each host, by names that survive a reboot. A disk that is not empty is never formatted.
    devices: []
    # The memory for the index of each node. Request 64 MiB more in `resources`, and 192 MiB for each device.
    memory: 2GiB
    # Other `devices` or `memory`, or a `rack` or `room`, by the name of the host.
    overrides: {}
    # Do not set a CPU limit: a throttled node delays each volume that has a replica on it.
    resources:
      requests: {cpu: 500m, memory: 2560Mi}

  mover:
    enabled: true
    # The backup stores by name, each with the keys of [stores.NAME]. Files of `secret` are named without a directory.
    stores: {}
    # The Secret that contains the `secret_file` and the `ca_file` of the stores.
    secret: ""
    # The Secret with the files of `cairn mirror pair`. It may be created later.
    peersSecret: ""
    # The Service through which paired clusters reach the mover. It exists only with `peersSecret`.
    peerService: {type: LoadBalancer, annotations: {}}
    resources:
      requests: {cpu: 50m, memory: 256Mi}

  console:
    enabled: true
    # A Secret of the type kubernetes.io/tls. Without one, each new pod makes a self-signed certificate.
    tlsSecret: ""
    resources:
      requests: {cpu: 10m, memory: 64Mi}

controller:
  # The Secret whose entry `credential` is a credential with the role `provisioner`.
  secret: cairn-controller
  # Each replica needs a node of its own.
  replicas: 2
  # Snapshots and group snapshots require the Kubernetes snapshot controller and its CRDs.
  snapshots: false
  groupSnapshots: false
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

node:
  # The type of block device that the export creates. `loop` is only for tests: it does not survive a restart.
  block: nbd
  # Disable this if the hosts load the module nbd themselves.
  loadModule: true
  nodeSelector: {}
  resources:
    requests: {cpu: 10m, memory: 64Mi}

export:
  # Disable this if every host runs the cairn-block service.
  enabled: true
  dir: /run/cairn-block
  # The Secret whose entry `credential` is a credential with the role `hypervisor`.
  secret: cairn-export
  # Defaults to the top-level `image`.
  image: ""
  # Applies in addition to `node.nodeSelector`.
  nodeSelector: {}
  # Do not set limits: I/O on all disks of the node stalls while the export is throttled or restarting.
  resources:
    requests: {cpu: 250m, memory: 512Mi}

# Only `name` is required. Kubernetes can't change `fsType`, `reclaimPolicy` or `parameters` of a class: add a new one.
storageClasses:
  - name: cairn
    default: false
    fsType: ext4
    reclaimPolicy: Delete
    mountOptions: [discard]
    # For example `{replicas: 2, compression: "off"}`. Without the quotes, YAML reads `off` as a boolean.
    parameters: {}

# Created with `controller.snapshots`, and with `controller.groupSnapshots`.
snapshotClasses:
  - {name: cairn, default: false, deletionPolicy: Delete}
groupSnapshotClasses:
  - {name: cairn, default: false, deletionPolicy: Delete}

kubevirt:
  # Gives each storage class a StorageProfile. This requires KubeVirt's Containerized Data Importer.
  storageProfiles: false

monitoring:
  # These two require the CRDs of the Prometheus Operator.
  podMonitor: false
  rules: false
  # A ConfigMap for the dashboard sidecar of Grafana.
  dashboard: false
  # Labels by which Prometheus selects the PodMonitor and the rules.
  labels: {}
  # The Secret with the entries `token` and `ca.pem`. With `cluster.enabled`, the chart creates it.
  secret: cairn-metrics

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
