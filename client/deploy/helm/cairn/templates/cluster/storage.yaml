{{- if .Values.cluster.enabled }}
{{- $storage := .Values.cluster.storage }}
{{- $hosts := include "cairn.hosts" (list . "storage") | fromJsonArray }}
{{- $locations := dict }}
{{- range $host, $own := $storage.overrides }}
  {{- with pick $own "rack" "room" }}{{ $_ := set $locations $host . }}{{ end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-storage
data:
  {{- range $host := $hosts }}
  {{- $section := merge (dict "name" $host) (get ($storage.overrides | default dict) $host | default dict) }}
  {{ $host }}.toml: |
    {{- include "cairn.config" $ | nindent 4 }}
    [node]
    {{- merge $section (pick $storage "devices" "memory") | toToml | trim | nindent 4 }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-storage
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-storage}
---
# Not a DaemonSet, because `kubectl drain` skips those, and so would not wait for the replicas.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn-storage
spec:
  replicas: {{ len $hosts }}
  serviceName: cairn-storage
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-storage}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-storage" }}
      annotations:
        # A node reloads its disks and its memory, but reads its location only at the start.
        cairn/locations: {{ toJson $locations | sha256sum | quote }}
    spec:
      {{- include "cairn.onOwnHost" (list . "storage") | nindent 6 }}
      {{- include "cairn.onePerHost" "cairn-storage" | nindent 6 }}
      serviceAccountName: cairn-server
      terminationGracePeriodSeconds: {{ int .Values.cluster.stopTimeoutSeconds }}
      containers:
        - name: node
          image: {{ include "cairn.image" . }}
          args:
            - serve
            - node
            - --watch-config
            - --listen=[$(HOST_IP)]:7402
            - --metrics=[$(HOST_IP)]:9402
            - --probes=[$(HOST_IP)]:9412
          {{- $config := dict "name" "CAIRN_CONFIG" "value" "/etc/cairn/$(NODE).toml" }}
          {{- include "cairn.env" (list . $config) | nindent 10 }}
          # Only a privileged container may open a disk of its host, and use io_uring.
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          {{- include "cairn.probes" 60 | nindent 10 }}
          {{- include "cairn.awaitStop" (list . "cairn-storage") | nindent 10 }}
          ports:
            - {name: node, containerPort: 7402}
            - {name: metrics, containerPort: 9402}
            - {name: probes, containerPort: 9412}
          resources: {{ toJson $storage.resources }}
          volumeMounts:
            - {name: dev, mountPath: /dev}
            - {name: state, mountPath: /var/lib/cairn/node}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
      volumes:
        - {name: dev, hostPath: {path: /dev}}
        - {name: state, hostPath: {path: "{{ .Values.cluster.dataDir }}/node", type: DirectoryOrCreate}}
        - name: etc
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: cairn-storage}
              - secret: {name: cairn-storage}
              - {{ include "cairn.token" . }}
{{- end }}
