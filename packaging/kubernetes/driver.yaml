apiVersion: v1
kind: Namespace
metadata:
  name: mortar-csi
  labels: { pod-security.kubernetes.io/enforce: privileged }
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: csi.mortar }
spec:
  attachRequired: false
  # kubelet then passes a changed Secret to the mounts of running pods.
  requiresRepublish: true
  # A recursive chown at each pod start would disturb the other pods of a shared claim.
  fsGroupPolicy: None
