{{- with .Values.cluster }}
{{- if .enabled }}
{{- $roles := dict "cairn-storage" "node" $.Values.controller.secret "provisioner" }}
{{- $_ := set $roles $.Values.export.secret "hypervisor" }}
{{- if .mover.enabled }}{{ $_ := set $roles "cairn-mover" "mover" }}{{ end }}
{{- if .console.enabled }}{{ $_ := set $roles "cairn-console" "console" }}{{ end }}
{{- $names := concat (list "cairn-meta" $.Values.monitoring.secret) (keys $roles | sortAlpha) }}
{{- $secrets := dict "apiGroups" (list "") "resources" (list "secrets") }}
{{- $update := merge (dict "resourceNames" $names "verbs" (list "get" "update")) $secrets }}
{{- $create := merge (dict "verbs" (list "create")) $secrets }}
{{- $pods := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list") }}
{{ include "cairn.account" (list $ "cairn-setup" $update $create $pods) }}
---
# Not a hook: `helm install --wait` runs those only when the pods are ready, and the pods need this job's Secrets.
apiVersion: batch/v1
kind: Job
metadata:
  # A job can't be changed. Tools that only render the chart always have revision 1, so the name has a hash too.
  name: cairn-setup-{{ $.Release.Revision }}-{{ list $.Values $.Chart.Version | toJson | sha256sum | trunc 6 }}
  labels: {app.kubernetes.io/name: cairn-setup}
spec:
  backoffLimit: 1000
  template:
    metadata:
      labels: {app.kubernetes.io/name: cairn-setup}
    spec:
      {{- include "cairn.onOwnHost" (list $ "meta") | nindent 6 }}
      {{- with .setupHost }}
      nodeName: {{ quote . }}
      {{- end }}
      serviceAccountName: cairn-setup
      # A retry must find what the interrupted attempt has left on this host.
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 1
      containers:
        - name: setup
          image: {{ include "cairn.image" $ }}
          args:
            - kubernetes
            - setup
            - --namespace={{ $.Release.Namespace }}
            {{- with $.Values.cluster.name }}
            - --cluster-name={{ . }}
            {{- end }}
            - --dir=/var/lib/cairn
            - --address=[$(HOST_IP)]:7401
            - --servers={{ include "cairn.hosts" (list $ "meta") | fromJsonArray | len }}
            - --metrics-secret={{ $.Values.monitoring.secret }}
            {{- range $name, $role := $roles }}
            - --secret={{ $name }}={{ $role }}
            {{- end }}
          {{- include "cairn.env" (list $) | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/cairn}
      volumes:
        - {name: data, hostPath: {path: {{ quote .dataDir }}, type: DirectoryOrCreate}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-check-unused
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "cairn.stateless" $ | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      tolerations: {{ concat .tolerations $.Values.controller.tolerations | toJson }}
      containers:
        - name: check
          image: {{ include "cairn.image" $ }}
          args: [kubernetes, check-unused, --credential=/etc/cairn/..data/credential]
          {{- include "cairn.env" (list $) | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          volumeMounts:
            - {name: etc, mountPath: /etc/cairn, readOnly: true}
      volumes:
        - {name: etc, secret: {secretName: {{ quote $.Values.controller.secret }}, optional: true, defaultMode: 0400}}
{{- end }}
{{- end }}
