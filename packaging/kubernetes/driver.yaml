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
  # A recursive chown at each pod start would disturb the other pods of a shared claim.
  fsGroupPolicy: None
