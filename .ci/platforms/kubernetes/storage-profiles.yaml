# Stands in for the resource of KubeVirt's importer.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storageprofiles.cdi.kubevirt.io
spec:
  group: cdi.kubevirt.io
  scope: Cluster
  names: {kind: StorageProfile, plural: storageprofiles}
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
