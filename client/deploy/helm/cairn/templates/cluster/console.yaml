{{- with .Values.cluster.console }}
{{- if and $.Values.cluster.enabled .enabled }}
apiVersion: v1
kind: Service
metadata:
  name: cairn-console
spec:
  selector: {app.kubernetes.io/name: cairn-console}
  ports: [{name: https, port: 7480, targetPort: https}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-console
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-console}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-console" }}
    spec:
      {{- include "cairn.stateless" $ | nindent 6 }}
      automountServiceAccountToken: false
      tolerations: {{ toJson $.Values.cluster.tolerations }}
      containers:
        - name: console
          image: {{ include "cairn.image" $ }}
          args:
            - serve
            - console
            - --config=/etc/cairn/cairn.toml
            # `kubectl port-forward` connects to the loopback address.
            - --listen=0.0.0.0:7480
            - --probes=[$(HOST_IP)]:9417
            {{- if .tlsSecret }}
            - --tls-cert=/etc/cairn/..data/tls.crt
            - --tls-key=/etc/cairn/..data/tls.key
            {{- else }}
            - --dir=/var/lib/cairn/console
            - --name=$(HOST_IP)
            - --name=cairn-console.{{ $.Release.Namespace }}.svc
            {{- end }}
          {{- include "cairn.env" (list $ (dict "name" "TMPDIR" "value" "/run/cairn-console")) | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports:
            - {name: https, containerPort: 7480}
            - {name: probes, containerPort: 9417}
          resources: {{ toJson .resources }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/cairn/console}
            - {name: sessions, mountPath: /run/cairn-console}
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
      volumes:
        - {name: state, emptyDir: {}}
        # The credentials of sessions must not reach a disk.
        - {name: sessions, emptyDir: {medium: Memory}}
        - name: etc
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: cairn-config}
              - secret: {name: cairn-console}
              {{- with .tlsSecret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
{{- end }}
{{- end }}
