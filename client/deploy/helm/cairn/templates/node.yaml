{{- $kubelet := .Values.kubeletDir }}
{{- $sockets := printf "%s/plugins/cairn.csi" $kubelet }}
{{- $loadsModule := and (eq .Values.node.block "nbd") .Values.node.loadModule }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-node
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: cairn-node}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {{ include "cairn.labels" "cairn-node" }}
    spec:
      {{- include "cairn.daemon" . | nindent 6 }}
      serviceAccountName: cairn-node
      nodeSelector: {{ toJson .Values.node.nodeSelector }}
      securityContext: {runAsUser: 0, runAsGroup: 0}
      {{- if $loadsModule }}
      initContainers:
        - name: module
          image: {{ include "cairn.image" . }}
          command: [modprobe, nbd]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: modules, mountPath: /lib/modules, readOnly: true}
      {{- end }}
      containers:
        - name: plugin
          image: {{ include "cairn.image" . }}
          args:
            - csi
            - --endpoint=unix:///csi/csi.sock
            - --node=$(NODE)
            - --dir=/run/cairn-block
            - --block={{ .Values.node.block }}
            - --probes=[$(HOST_IP)]:9416
          {{- include "cairn.env" (list .) | nindent 10 }}
          {{- include "cairn.probes" 60 | nindent 10 }}
          ports: [{name: probes, containerPort: 9416}]
          securityContext: {privileged: true}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: dev, mountPath: /dev}
            - {name: export, mountPath: /run/cairn-block}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
        - name: registrar
          image: {{ quote .Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, "--kubelet-registration-path={{ $sockets }}/csi.sock"]
          {{- include "cairn.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: csi, hostPath: {path: {{ quote $sockets }}, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: export, hostPath: {path: {{ quote .Values.export.dir }}, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        {{- if $loadsModule }}
        - {name: modules, hostPath: {path: /lib/modules}}
        {{- end }}
        - {name: registration, hostPath: {path: "{{ $kubelet }}/plugins_registry", type: Directory}}
