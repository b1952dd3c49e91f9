{{- if .Values.export.enabled }}
{{- $hasMetrics := or .Values.cluster.enabled .Values.monitoring.podMonitor }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-export
data:
  cairn.toml: |
    {{- include "cairn.config" . | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-export
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-export}
  # The plugin is updated first, and pulls the image. Otherwise all disks of a node would block on the pull.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-export" }}
    spec:
      {{- include "cairn.daemon" . | nindent 6 }}
      automountServiceAccountToken: false
      {{- $selector := merge dict (.Values.export.nodeSelector | default dict) }}
      nodeSelector: {{ merge $selector (.Values.node.nodeSelector | default dict) | toJson }}
      securityContext: {runAsUser: 0, runAsGroup: 0}
      containers:
        - name: export
          image: {{ .Values.export.image | default (include "cairn.image" .) }}
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - export
            - --dir=/run/cairn-block
            - --block-devices
            - --config=/etc/cairn/cairn.toml
            - --probes=[$(HOST_IP)]:9413
            {{- if $hasMetrics }}
            - --metrics=[$(HOST_IP)]:9403
            {{- end }}
          {{- include "cairn.env" (list .) | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports:
            - {name: probes, containerPort: 9413}
            {{- if $hasMetrics }}
            - {name: metrics, containerPort: 9403}
            {{- end }}
          securityContext: {privileged: true}
          resources: {{ toJson .Values.export.resources }}
          volumeMounts:
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: export, mountPath: /run/cairn-block}
            - {name: state, mountPath: /var/lib/cairn/export}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
      volumes:
        - {name: dev, hostPath: {path: /dev}}
        - {name: sys, hostPath: {path: /sys}}
        - {name: export, hostPath: {path: {{ quote .Values.export.dir }}, type: DirectoryOrCreate}}
        - {name: state, emptyDir: {}}
        - name: etc
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: cairn-export}
              - secret: {name: {{ quote .Values.export.secret }}}
              - {{ include "cairn.token" . }}
              {{- with .Values.keysSecret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
{{- end }}
