apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: cairn.csi
spec:
  # Cairn itself keeps the pods of two nodes apart. So no stale VolumeAttachment can hold a pod back.
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
