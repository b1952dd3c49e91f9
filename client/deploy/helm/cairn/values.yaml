# The image that `build-packages --only csi` makes, in your registry. Required.
image: ""
imagePullSecrets: []

# For Cairn's containers, such as {name: CAIRN_LOG, value: debug}.
env: []

# The kubelet's --root-dir.
kubeletDir: /var/lib/kubelet

# For encrypted volumes: the secret that has an entry NAME.kek for each key.
keysSecret: ""

controller:
  # Its entry `credential` has the role `provisioner`.
  secret: cairn-controller
  replicas: 2
  # They need the snapshot controller of Kubernetes, and its custom resources.
  snapshots: false
  groupSnapshots: false
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

node:
  # How the export makes devices. `loop` is only for tests: it survives no restart.
  block: nbd
  nodeSelector: {}
  resources:
    requests: {cpu: 10m, memory: 64Mi}

export:
  # Switch it off if each host runs the service cairn-block.
  enabled: true
  dir: /run/cairn-block
  # Its entry `credential` has the role `hypervisor`.
  secret: cairn-export
  # By default `image`.
  image: ""
  # Beside that of `node`.
  nodeSelector: {}
  # Set no limits: all disks of the node wait while the export is throttled or restarts.
  resources:
    requests: {cpu: 250m, memory: 512Mi}

storageClass:
  # Without a name the chart makes no class.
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
