{{- if .Values.export.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-export
data:
  cairn.toml: |
    version = 1
    # Cairn does not follow symlinks to secret files. The kubelet keeps the real files in `..data`.
    kek_dir = "/etc/cairn/..data"
    [cluster]
    credential = "/etc/cairn/..data/credential"
    state_dir = "/var/lib/cairn"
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
      labels: {app.kubernetes.io/name: cairn-export}
    spec:
      {{- include "cairn.daemon" . | nindent 6 }}
      automountServiceAccountToken: false
      nodeSelector: {{ merge dict .Values.export.nodeSelector .Values.node.nodeSelector | toJson }}
      securityContext: {runAsUser: 0, runAsGroup: 0}
      containers:
        - name: export
          image: {{ .Values.export.image | default (include "cairn.image" .) }}
          imagePullPolicy: IfNotPresent
          args: [serve, export, --dir=/run/cairn-block, --block-devices, --config=/etc/cairn/cairn.toml]
          env: {{ toJson .Values.env }}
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
              {{- with .Values.keysSecret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
{{- end }}
