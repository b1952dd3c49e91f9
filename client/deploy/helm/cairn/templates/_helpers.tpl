{{- define "cairn.image" -}}
{{ required "name the image: --set image=REGISTRY/cairn-csi:VERSION" .Values.image | quote }}
{{- end }}

{{/* /etc/cairn. Takes the chart's context, and the name of the credential's secret. */}}
{{- define "cairn.etc" -}}
{{- $values := (first .).Values -}}
- name: etc
  projected:
    defaultMode: 0400
    sources:
      - configMap: {name: cairn}
      - secret:
          name: {{ last . | quote }}
          items: [{key: credential, path: credential}]
      {{- with $values.keysSecret }}
      - secret: {name: {{ quote . }}}
      {{- end }}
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
