{{- /* Refuses values that can't work, before Helm changes anything. This file renders nothing. */}}
{{- $classes := include "cairn.classes" . | fromJsonArray }}

{{- range $list := list "storageClasses" "snapshotClasses" "groupSnapshotClasses" }}
  {{- $names := list }}
  {{- $defaults := list }}
  {{- range get $.Values $list | default list }}
    {{- if has .name $names }}
      {{- fail (printf "%s has two classes named %s: rename one" $list .name) }}
    {{- end }}
    {{- $names = append $names .name }}
    {{- if .default }}{{ $defaults = append $defaults .name }}{{ end }}
  {{- end }}
  {{- if gt (len $defaults) 1 }}
    {{- fail (printf "%s has several defaults (%s): keep one" $list (join ", " $defaults)) }}
  {{- end }}
{{- end }}

{{- range $classes }}
  {{- $old := lookup "storage.k8s.io/v1" "StorageClass" "" .name }}
  {{- if and $old (ne (toJson (list $old.parameters $old.reclaimPolicy)) (toJson (list .parameters .reclaimPolicy))) }}
    {{- fail (print "Kubernetes can't change fsType, parameters or reclaimPolicy of the storage class " .name ". "
      "Add a class with a new name, or first run `kubectl delete storageclass " .name "`. "
      "Volumes keep their settings.") }}
  {{- end }}
  {{- if and .parameters.kek $.Values.export.enabled (not $.Values.keysSecret) }}
    {{- fail (printf "the storage class %s encrypts its volumes, so the exports need the key: set keysSecret" .name) }}
  {{- end }}
{{- end }}

{{- if and .Release.IsUpgrade (not .Values.cluster.enabled) }}
  {{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "cairn-storage" }}
    {{- fail "these values would stop the storage cluster: pass the values of the installation, with cluster.enabled" }}
  {{- end }}
{{- end }}

{{- /* New pods would find neither the metadata, nor the records of the devices that are in use. */}}
{{- $dirs := list (list "StatefulSet" "cairn-meta" "data" "cluster.dataDir" .Values.cluster.dataDir) }}
{{- if .Values.export.enabled }}
  {{- $dirs = append $dirs (list "DaemonSet" "cairn-export" "export" "export.dir" .Values.export.dir) }}
{{- end }}
{{- range $dirs }}
  {{- $installed := lookup "apps/v1" (index . 0) $.Release.Namespace (index . 1) }}
  {{- $volume := index . 2 }}
  {{- $key := index . 3 }}
  {{- $path := index . 4 }}
  {{- range dig "spec" "template" "spec" "volumes" list $installed }}
    {{- if and (eq .name $volume) (ne (clean .hostPath.path) (clean $path)) }}
      {{- fail (print $key " can't change while pods use it: set it to " .hostPath.path ". "
        "To change it, uninstall the chart, and move the directory on each host") }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if .Values.cluster.enabled }}
  {{- $hosts := dict }}
  {{- range $kind := list "meta" "storage" }}
    {{- $_ := set $hosts $kind (include "cairn.hosts" (list $ $kind) | fromJsonArray) }}
    {{- if not (get $hosts $kind) }}
      {{- fail (print "no node has the label cairn/" $kind "=true: run `kubectl label node NAME… cairn/" $kind
        "=true`. If Helm has no access to the cluster, also list the nodes in cluster." $kind ".hosts") }}
    {{- end }}
  {{- end }}
  {{- if not (has (len $hosts.meta) (list 1 3 4 5)) }}
    {{- fail (printf "%d hosts can't be the metadata servers: label 3 or 5 with cairn/meta=true" (len $hosts.meta)) }}
  {{- end }}
  {{- if and (eq (len $hosts.meta) 1) (ge (len $hosts.storage) 3) }}
    {{- fail "a single metadata server is a single point of failure: label 3 hosts with cairn/meta=true" }}
  {{- end }}

  {{- /* A smaller StatefulSet loses its last pod, which may be on any host. */}}
  {{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
    {{- $kind := get (.metadata.labels | default dict) "app.kubernetes.io/name" | trimPrefix "cairn-" }}
    {{- if and (hasKey $hosts $kind) .spec.nodeName (not .metadata.deletionTimestamp) }}
      {{- if not (has .spec.nodeName (get $hosts $kind)) }}
        {{- fail (print "the pod " .metadata.name " runs on " .spec.nodeName ", which is no " $kind " host any more: "
          "first run `kubectl -n " .metadata.namespace " delete pod " .metadata.name "`") }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- $storage := .Values.cluster.storage }}
  {{- range $host, $_ := $storage.overrides }}
    {{- if not (has $host $hosts.storage) }}
      {{- fail (printf "cluster.storage.overrides names %s, which is no storage host: correct it, or label it" $host) }}
    {{- end }}
  {{- end }}
  {{- $domains := dict "device" list "host" $hosts.storage "rack" list "room" list }}
  {{- range $host := $hosts.storage }}
    {{- $own := get ($storage.overrides | default dict) $host | default dict }}
    {{- $devices := $own.devices | default $storage.devices }}
    {{- if not $devices }}
      {{- fail (printf "the storage host %s has no disks: name them in cluster.storage.devices" $host) }}
    {{- end }}
    {{- $_ := set $domains "device" (concat $domains.device $devices) }}
    {{- $_ := set $domains "rack" (append $domains.rack ($own.rack | default "") | uniq) }}
    {{- $_ := set $domains "room" (append $domains.room ($own.room | default "") | uniq) }}
  {{- end }}
  {{- range $classes }}
    {{- $replicas := .parameters.replicas | default 3 | int }}
    {{- $domain := .parameters.failureDomain | default "host" }}
    {{- $count := len (get $domains $domain) }}
    {{- if and (not .parameters.profile) (lt $count $replicas) }}
      {{- fail (print "the storage class " .name " keeps " $replicas " replicas, each on another " $domain ", but the "
        "cluster has only " $count ": label more hosts with cairn/storage=true, "
        "or lower `replicas` in its parameters") }}
    {{- end }}
  {{- end }}
{{- end }}
