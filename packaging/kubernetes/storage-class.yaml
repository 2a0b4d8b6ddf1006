# An example for the volume v01 and the Secret `mortar`. The kustomization does not include it.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: mortar }
provisioner: csi.mortar
allowVolumeExpansion: true
parameters:
  volume: v01
  csi.storage.k8s.io/provisioner-secret-name: mortar
  csi.storage.k8s.io/provisioner-secret-namespace: mortar-csi
  csi.storage.k8s.io/controller-expand-secret-name: mortar
  csi.storage.k8s.io/controller-expand-secret-namespace: mortar-csi
  csi.storage.k8s.io/node-stage-secret-name: mortar
  csi.storage.k8s.io/node-stage-secret-namespace: mortar-csi
  csi.storage.k8s.io/node-publish-secret-name: mortar
  csi.storage.k8s.io/node-publish-secret-namespace: mortar-csi
