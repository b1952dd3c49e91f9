{{- define "cairn.image" -}}
{{ required "name the image: --set image=REGISTRY/cairn-csi:VERSION" .Values.image | quote }}
{{- end }}

{{- define "cairn.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Disks must go on when the pods' network fails, and when the node is drained or short of memory. */}}
{{- define "cairn.daemon" -}}
hostNetwork: true
priorityClassName: system-node-critical
tolerations: [{operator: Exists}]
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}
