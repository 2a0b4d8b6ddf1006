# An example for the Secret `mortar`. The cluster needs the snapshot CRDs and their controller.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: { name: mortar }
driver: csi.mortar
deletionPolicy: Delete
parameters:
  csi.storage.k8s.io/snapshotter-secret-name: mortar
  csi.storage.k8s.io/snapshotter-secret-namespace: mortar-csi
