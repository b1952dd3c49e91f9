{{- with .Values.storageClass }}
{{- if .name }}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: cairn.csi
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
parameters:
  csi.storage.k8s.io/fstype: {{ .fsType }}
  {{- range $key, $value := .parameters }}
  {{ $key }}: {{ quote $value }}
  {{- end }}
{{- if $.Values.controller.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .name }}
driver: cairn.csi
deletionPolicy: {{ .reclaimPolicy }}
{{- end }}
{{- end }}
{{- end }}
