{{- $sidecars := dict "provisioner" (list "--default-fstype=ext4" "--extra-create-metadata") }}
{{- $_ := set $sidecars "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Values.controller.groupSnapshots }}
{{- $_ := set $sidecars "snapshotter" (list "--feature-gates=CSIVolumeGroupSnapshot=true") }}
{{- else if .Values.controller.snapshots }}
{{- $_ := set $sidecars "snapshotter" list }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-controller
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: cairn-controller}
    spec:
      serviceAccountName: cairn-controller
      # The controller reaches the metadata servers the same way as the exports.
      hostNetwork: true
      priorityClassName: system-cluster-critical
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: cairn-controller}
      containers:
        - name: plugin
          image: {{ include "cairn.image" . }}
          args: [csi, --controller, "--endpoint=unix:///csi/csi.sock", --credential=/etc/cairn/..data/credential]
          env: {{ toJson .Values.env }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
        {{- range $name, $args := $sidecars }}
        - name: {{ $name }}
          image: {{ get $.Values.sidecars $name | quote }}
          args: {{ concat (list "--csi-address=/csi/csi.sock" "--leader-election" "--timeout=2m") $args | toJson }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          volumeMounts:
            - {name: csi, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: csi, emptyDir: {}}
        - {name: etc, secret: {secretName: {{ quote .Values.controller.secret }}, defaultMode: 0400}}
