# The sidecars come only from an image registry. Here they do nothing, and the test does their work.
sidecars:
  provisioner: localhost/idle:1
  resizer: localhost/idle:1
  snapshotter: localhost/idle:1
  registrar: localhost/idle:1
controller:
  replicas: 1
  nodeSelector: {kubernetes.io/hostname: node1}
node: {block: loop}
export:
  image: localhost/export:1
  nodeSelector: {kubernetes.io/hostname: node1}
env: [{name: CAIRN_PLANTED, value: none}]
