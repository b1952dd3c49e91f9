apiVersion: v2
name: cairn
description: Volumes of a Cairn cluster for pods and KubeVirt's VMs
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
