apiVersion: v2
name: cairn
description: Replicated block storage for pods and KubeVirt VMs, as a CSI driver and optionally a whole cluster
type: application
version: 0.1.0
appVersion: 0.1.0
# The resizer needs the recovery from failed expansions, which is on by default since 1.32.
kubeVersion: ">=1.32.0-0"
