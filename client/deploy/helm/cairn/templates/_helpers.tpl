{{- define "cairn.image" -}}
{{- $image := .Values.image | default (index .Chart.Annotations "image") -}}
{{ required "the image is required: use --set image=REGISTRY/cairn-csi:VERSION" $image | quote }}
{{- end }}

{{- define "cairn.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Disks must keep working when the pod network fails, and when the node is drained or short of memory. */}}
{{- define "cairn.daemon" -}}
hostNetwork: true
priorityClassName: system-node-critical
tolerations: [{operator: Exists}]
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}
