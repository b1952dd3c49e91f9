{{- if .Values.cluster.enabled }}
{{- $rule := dict "apiGroups" (list "apps") "resources" (list "statefulsets") "verbs" (list "get") }}
{{ include "cairn.account" (list . "cairn-server" $rule) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-config
data:
  cairn.toml: |
    {{- include "cairn.config" . | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-meta
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-meta}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn-meta
spec:
  replicas: {{ include "cairn.hosts" (list . "meta") | fromJsonArray | len }}
  serviceName: cairn-meta
  # No server is ready until a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-meta}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-meta" }}
      annotations: {kubectl.kubernetes.io/default-container: meta}
    spec:
      {{- include "cairn.onOwnHost" (list . "meta") | nindent 6 }}
      {{- include "cairn.onePerHost" "cairn-meta" | nindent 6 }}
      serviceAccountName: cairn-server
      terminationGracePeriodSeconds: {{ int .Values.cluster.stopTimeoutSeconds }}
      initContainers:
        # The job cairn-setup reads the termination message of the first init container.
        - name: inspect
          image: {{ include "cairn.image" . }}
          args: [kubernetes, inspect-host, --dir=/var/lib/cairn, --out=/dev/termination-log]
          {{- include "cairn.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/cairn, readOnly: true}
        - name: prepare
          image: {{ include "cairn.image" . }}
          args:
            - kubernetes
            - prepare-meta
            - --config=/etc/cairn/cairn.toml
            - --dir=/var/lib/cairn
            - --listen=[$(HOST_IP)]:7401
            - --out=/run/cairn/cairn.toml
          {{- include "cairn.env" (list . (dict "name" "CAIRN_CONFIG" "value" "/run/cairn/cairn.toml")) | nindent 10 }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/cairn}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
            - {name: run, mountPath: /run/cairn}
      containers:
        - name: meta
          image: {{ include "cairn.image" . }}
          args: [serve, meta, "--metrics=[$(HOST_IP)]:9401", "--probes=[$(HOST_IP)]:9411"]
          {{- include "cairn.env" (list . (dict "name" "CAIRN_CONFIG" "value" "/run/cairn/cairn.toml")) | nindent 10 }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          {{- include "cairn.probes" 300 | nindent 10 }}
          {{- include "cairn.awaitStop" (list . "cairn-meta") | nindent 10 }}
          ports:
            - {name: meta, containerPort: 7401}
            - {name: metrics, containerPort: 9401}
            - {name: probes, containerPort: 9411}
          resources: {{ toJson .Values.cluster.meta.resources }}
          volumeMounts: *mounts
      volumes:
        - {name: data, hostPath: {path: {{ quote .Values.cluster.dataDir }}, type: DirectoryOrCreate}}
        - {name: run, emptyDir: {}}
        - name: etc
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: cairn-config}
              # The job creates this Secret only after the first init container has run.
              - secret: {name: cairn-meta, optional: true}
              - {{ include "cairn.token" . }}
{{- end }}
