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

{{- define "cairn.labels" -}}
{app.kubernetes.io/name: {{ . }}, app.kubernetes.io/part-of: cairn}
{{- end }}

{{/* The environment of a Cairn container. Its argument is the root context, followed by further variables. */}}
{{- define "cairn.env" -}}
env:
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
  {{- range concat (rest .) (first .).Values.env }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The probes on the port `probes`. Its argument is how many seconds the I/O threads may hang, as under systemd. */}}
{{- define "cairn.probes" -}}
readinessProbe: {httpGet: {port: probes, path: /readyz}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 2}
livenessProbe:
  httpGet: {port: probes, path: /livez}
  timeoutSeconds: 10
  failureThreshold: {{ div . 10 }}
  # A process that hangs must not wait until it is safe to stop.
  terminationGracePeriodSeconds: 10
{{- end }}

{{/* Cairn does not follow symlinks to secret files. The kubelet keeps the real files in `..data`. */}}
{{- define "cairn.config" -}}
version = 1
kek_dir = "/etc/cairn/..data"
[cluster]
credential = "/etc/cairn/..data/credential"
state_dir = "/var/lib/cairn"
[process]
http_token_file = "/etc/cairn/..data/token"
{{- end }}

{{/* The source of the metrics token in a projected volume. A server retries it, and does not wait for it. */}}
{{- define "cairn.token" -}}
secret: {name: {{ quote .Values.monitoring.secret }}, optional: true, items: [{key: token, path: token}]}
{{- end }}

{{/* Prints a JSON list of the hosts for `meta` or `storage`. Its arguments are the root context and that name. */}}
{{- define "cairn.hosts" -}}
{{- $kind := last . }}
{{- $hosts := (get (first .).Values.cluster $kind).hosts }}
{{- if not $hosts }}
  {{- range (lookup "v1" "Node" "" "").items }}
    {{- if eq (get (.metadata.labels | default dict) (print "cairn/" $kind)) "true" }}
      {{- $hosts = append $hosts .metadata.name }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $hosts | sortAlpha | toJson }}
{{- end }}

{{/* The placement of a pod that belongs to its host's disks. Its arguments are those of `cairn.hosts`. */}}
{{- define "cairn.onOwnHost" -}}
{{- $root := first . -}}
hostNetwork: true
priorityClassName: system-node-critical
enableServiceLinks: false
imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
nodeSelector: {cairn/{{ last . }}: "true"}
securityContext: {runAsUser: 0, runAsGroup: 0}
# The pod can't move, so only a drain may evict it.
tolerations:
  {{- range list "not-ready" "unreachable" "disk-pressure" "memory-pressure" "pid-pressure" "network-unavailable" }}
  - {key: node.kubernetes.io/{{ . }}, operator: Exists}
  {{- end }}
  {{- range $root.Values.cluster.tolerations }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The settings of a pod that has no state. Its host network keeps the metadata servers within reach. */}}
{{- define "cairn.stateless" -}}
hostNetwork: true
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
{{- end }}

{{- define "cairn.onePerHost" -}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: {{ . }}}}}
{{- end }}

{{/* The hook of rule KU5. Its arguments are the root context and the name of the StatefulSet. */}}
{{- define "cairn.awaitStop" -}}
lifecycle:
  preStop:
    exec:
      command:
        - cairn
        - kubernetes
        - await-stop
        - --namespace={{ (first .).Release.Namespace }}
        - --stateful-set={{ last . }}
{{- end }}

{{/* A service account with a role in the chart's namespace. Its arguments are the root context, a name and rules. */}}
{{- define "cairn.account" -}}
{{- $name := index . 1 -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules: {{ toJson (slice . 2) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Release.Namespace }}}]
{{- end }}

{{/* Prints a JSON list of the storage classes, with their defaults. */}}
{{- define "cairn.classes" -}}
{{- $classes := list }}
{{- range .Values.storageClasses }}
  {{- $parameters := dict "csi.storage.k8s.io/fstype" (.fsType | default "ext4") }}
  {{- range $key, $value := .parameters }}
    {{- $_ := set $parameters $key (toString $value) }}
  {{- end }}
  {{- $class := dict "name" .name "default" (.default | default false) "parameters" $parameters }}
  {{- $_ := set $class "reclaimPolicy" (.reclaimPolicy | default "Delete") }}
  {{- $_ := set $class "mountOptions" (hasKey . "mountOptions" | ternary .mountOptions (list "discard")) }}
  {{- $classes = append $classes $class }}
{{- end }}
{{- toJson $classes }}
{{- end }}
