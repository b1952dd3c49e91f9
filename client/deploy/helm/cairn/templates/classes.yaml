{{- range include "cairn.classes" . | fromJsonArray }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: cairn.csi
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
parameters: {{ toJson .parameters }}
{{- end }}
{{- if or .Values.controller.snapshots .Values.controller.groupSnapshots }}
{{- range .Values.snapshotClasses }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .name }}
  {{- if .default }}
  annotations: {snapshot.storage.kubernetes.io/is-default-class: "true"}
  {{- end }}
driver: cairn.csi
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
{{- if .Values.controller.groupSnapshots }}
{{- range .Values.groupSnapshotClasses }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ quote .name }}
  {{- if .default }}
  annotations: {groupsnapshot.storage.kubernetes.io/is-default-class: "true"}
  {{- end }}
driver: cairn.csi
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
