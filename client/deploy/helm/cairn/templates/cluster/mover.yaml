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
    {{- if .peersSecret }}
    [mover]
    peers_dir = "/etc/cairn-peers/..data"
    {{- end }}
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
          args:
            - serve
            - mover
            - --listen=[$(HOST_IP)]:7404
            - --metrics=[$(HOST_IP)]:9404
            - --probes=[$(HOST_IP)]:9414
            {{- if .peersSecret }}
            - --peer-listen=[$(HOST_IP)]:7405
            {{- end }}
          {{- include "cairn.env" (list $ (dict "name" "CAIRN_CONFIG" "value" "/etc/cairn/cairn.toml")) | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports:
            - {name: restore, containerPort: 7404}
            - {name: metrics, containerPort: 9404}
            - {name: probes, containerPort: 9414}
            {{- if .peersSecret }}
            - {name: peers, containerPort: 7405}
            {{- end }}
          resources: {{ toJson .resources }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/cairn/mover}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
            {{- if .peersSecret }}
            - {name: peers, mountPath: /etc/cairn-peers, readOnly: true}
            {{- end }}
      volumes:
        - {name: state, emptyDir: {}}
        {{- if .peersSecret }}
        - {name: peers, secret: {secretName: {{ quote .peersSecret }}, optional: true, defaultMode: 0400}}
        {{- end }}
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
{{- if .peersSecret }}
---
apiVersion: v1
kind: Service
metadata:
  name: cairn-mover
  annotations: {{ toJson .peerService.annotations }}
spec:
  type: {{ .peerService.type }}
  selector: {app.kubernetes.io/name: cairn-mover}
  ports: [{name: peers, port: 7405}]
{{- end }}
{{- end }}
{{- end }}
