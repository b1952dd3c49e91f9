# The cairn-csi image. A released chart has a default. Otherwise build one with `build-packages --only csi`.
image: ""
imagePullSecrets: []

# Environment variables for the Cairn containers, such as {name: CAIRN_LOG, value: debug}.
env: []

# The kubelet's --root-dir.
kubeletDir: /var/lib/kubelet

# For encrypted volumes: the Secret that contains an entry NAME.kek for each key-encryption key.
keysSecret: ""

controller:
  # The Secret whose entry `credential` is a credential with the role `provisioner`.
  secret: cairn-controller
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

storageClass:
  # If the name is empty, the chart creates no StorageClass.
  name: cairn
  default: false
  fsType: ext4
  reclaimPolicy: Delete
  mountOptions: [discard]
  parameters: {}

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0
