apiVersion: v2
name: cairn
description: CSI driver that provides Cairn volumes to pods and KubeVirt VMs
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
