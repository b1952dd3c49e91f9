apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: cairn.csi
spec:
  # Cairn itself prevents concurrent use from two nodes, so no stale VolumeAttachment can block a pod.
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
