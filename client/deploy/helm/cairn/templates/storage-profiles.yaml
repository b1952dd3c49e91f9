{{- if and .Values.kubevirt.storageProfiles .Values.storageClasses }}
{{- $names := list }}
{{- range .Values.storageClasses }}{{ $names = append $names .name }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-storage-profiles
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-storage-profiles
rules:
  - apiGroups: [cdi.kubevirt.io]
    resources: [storageprofiles]
    resourceNames: {{ toJson $names }}
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-storage-profiles
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-storage-profiles}
subjects: [{kind: ServiceAccount, name: cairn-storage-profiles, namespace: {{ .Release.Namespace }}}]
---
# The importer creates an empty StorageProfile as soon as a class appears, so Helm can't own that resource.
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-storage-profiles
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  template:
    spec:
      {{- include "cairn.stateless" . | nindent 6 }}
      serviceAccountName: cairn-storage-profiles
      restartPolicy: Never
      tolerations: {{ toJson .Values.controller.tolerations }}
      containers:
        - name: apply
          image: {{ include "cairn.image" . }}
          args: {{ concat (list "kubernetes" "storage-profiles") $names | toJson }}
          {{- include "cairn.env" (list .) | nindent 10 }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
{{- end }}
