apiVersion: apps/v1
kind: Deployment
metadata: { name: mortar-controller }
spec:
  selector:
    matchLabels: { app: mortar-controller }
  template:
    metadata:
      labels: { app: mortar-controller }
    spec:
      serviceAccountName: mortar-controller
      priorityClassName: system-cluster-critical
      nodeSelector: { kubernetes.io/os: linux }
      # The servers' names must resolve as on the nodes, also through /etc/hosts.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: mortar
          image: mortar
          command: [mortar, csi, controller, --state-dir=/csi]
          volumeMounts: [{ name: state, mountPath: /csi }]
        - name: provisioner
          image: provisioner
          args: [--csi-address=/csi/controller.sock, --leader-election, --timeout=90s, --worker-threads=8]
          volumeMounts: [{ name: state, mountPath: /csi }]
        - name: resizer
          image: resizer
          args: [--csi-address=/csi/controller.sock, --leader-election, --timeout=90s, --handle-volume-inuse-error=false]
          volumeMounts: [{ name: state, mountPath: /csi }]
        - name: snapshotter
          image: snapshotter
          args: [--csi-address=/csi/controller.sock, --leader-election, --timeout=90s, --worker-threads=1]
          volumeMounts: [{ name: state, mountPath: /csi }]
      volumes: [{ name: state, emptyDir: { medium: Memory } }]
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: mortar-controller }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: mortar-controller }
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses, volumesnapshots], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: mortar-controller }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: mortar-controller }
subjects: [{ kind: ServiceAccount, name: mortar-controller, namespace: mortar-csi }]
---
# The controller reads only the Secrets of its own namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: mortar-controller }
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [get] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: mortar-controller }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: mortar-controller }
subjects: [{ kind: ServiceAccount, name: mortar-controller, namespace: mortar-csi }]
