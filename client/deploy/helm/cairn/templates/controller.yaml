{{- $sidecars := dict "provisioner" (list "--default-fstype=ext4" "--extra-create-metadata") }}
{{- $_ := set $sidecars "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if or .Values.controller.snapshots .Values.controller.groupSnapshots }}
{{- $gate := printf "--feature-gates=CSIVolumeGroupSnapshot=%t" .Values.controller.groupSnapshots }}
{{- $_ := set $sidecars "snapshotter" (list "--extra-create-metadata" $gate) }}
{{- end }}
{{- $replicas := .Values.controller.replicas }}
{{- with (lookup "v1" "Node" "" "").items }}
{{- $replicas = min $replicas (len .) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-controller
spec:
  replicas: {{ $replicas }}
  # There may be no spare node for an additional pod.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-controller}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-controller" }}
    spec:
      serviceAccountName: cairn-controller
      {{- include "cairn.stateless" . | nindent 6 }}
      priorityClassName: system-cluster-critical
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      # The sidecars elect their leader by host name, which pods in the host's network share. Two would both lead.
      {{- include "cairn.onePerHost" "cairn-controller" | nindent 6 }}
      containers:
        - name: plugin
          image: {{ include "cairn.image" . }}
          args:
            - csi
            - --controller
            - --endpoint=unix:///csi/csi.sock
            - --credential=/etc/cairn/..data/credential
            - --probes=[$(HOST_IP)]:9415
          {{- include "cairn.env" (list .) | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports: [{name: probes, containerPort: 9415}]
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
