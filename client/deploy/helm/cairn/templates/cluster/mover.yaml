{{- with .Values.cluster.mover }}
{{- if and $.Values.cluster.enabled .enabled }}
{{- $stores := deepCopy (.stores | default dict) }}
{{- range $store := $stores }}
  {{- range $key, $file := pick $store "secret_file" "ca_file" }}
    {{- $_ := set $store $key (print "/etc/cairn/..data/" $file) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-mover
data:
  cairn.toml: |
    {{- include "cairn.config" $ | nindent 4 }}
    {{- dict "stores" $stores | toToml | trim | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-mover
spec:
  # The next mover continues each job from its last checkpoint.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-mover}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-mover" }}
      annotations:
        cairn/config: {{ toJson $stores | sha256sum | quote }}
    spec:
      {{- include "cairn.stateless" $ | nindent 6 }}
      # The names of the stores may be those of services.
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      tolerations: {{ toJson $.Values.cluster.tolerations }}
      containers:
        - name: mover
          image: {{ include "cairn.image" $ }}
          args: [serve, mover, "--metrics=[$(HOST_IP)]:9404", "--probes=[$(HOST_IP)]:9414"]
          {{- include "cairn.env" (list $ (dict "name" "CAIRN_CONFIG" "value" "/etc/cairn/cairn.toml")) | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports:
            - {name: metrics, containerPort: 9404}
            - {name: probes, containerPort: 9414}
          resources: {{ toJson .resources }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/cairn/mover}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
      volumes:
        - {name: state, emptyDir: {}}
        - name: etc
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: cairn-mover}
              - secret: {name: cairn-mover}
              - {{ include "cairn.token" $ }}
              {{- range compact (list .secret $.Values.keysSecret) | uniq }}
              - secret: {name: {{ quote . }}}
              {{- end }}
{{- end }}
{{- end }}
