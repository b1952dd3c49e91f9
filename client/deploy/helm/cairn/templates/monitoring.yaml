{{- with .Values.monitoring }}
{{- if .podMonitor }}
---
# The alerts and the dashboard need all processes of a cluster in one job, so there is only one monitor.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cairn
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: cairn}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      authorization: {credentials: {name: {{ quote .secret }}, key: token}}
      tlsConfig: {serverName: cairn, ca: {secret: {name: {{ quote .secret }}, key: ca.pem}}}
    # The metrics of these pods contain no names, and need no token.
    - port: probes
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_name]
          regex: cairn-(controller|node|console)
          action: keep
{{- end }}
{{- if .rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cairn
  labels: {{ toJson .labels }}
spec: {{ $.Files.Get "files/cairn.rules.yml" | fromYaml | toJson }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-dashboard
  labels: {grafana_dashboard: "1"}
data:
  cairn.json: {{ $.Files.Get "files/cairn.json" | toJson }}
{{- end }}
{{- end }}
