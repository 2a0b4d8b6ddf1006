apiVersion: apps/v1
kind: DaemonSet
metadata: { name: mortar-node }
spec:
  selector:
    matchLabels: { app: mortar-node }
  template:
    metadata:
      labels: { app: mortar-node }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      # The FUSE clients move into this pod when the mounter's ends, so it has the same settings.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      hostPID: true
      containers:
        - name: mortar
          image: mortar
          command: [mortar, csi, node]
          env: [{ name: MORTAR_NODE_ID, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          resources: { requests: { cpu: 500m, memory: 256Mi } }
          securityContext: { privileged: true }
          volumeMounts: [{ name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }]
        - name: registrar
          image: registrar
          args: [--csi-address=/csi/node.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.mortar/node.sock]
          # SELinux would deny it the socket of a privileged container.
          securityContext: { privileged: true }
          volumeMounts: [{ name: state, mountPath: /csi }, { name: registration, mountPath: /registration }]
      volumes:
        - { name: kubelet, hostPath: { path: /var/lib/kubelet, type: Directory } }
        - { name: state, hostPath: { path: /var/lib/kubelet/plugins/csi.mortar, type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: /var/lib/kubelet/plugins_registry, type: Directory } }
---
# The FUSE clients of a node start in this pod. An upgrade does not replace it, because the mounts
# end if both pods are gone at once.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: mortar-mounter }
spec:
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app: mortar-mounter }
  template:
    metadata:
      labels: { app: mortar-mounter }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A client reads the groups and pending signals of the processes that call it.
      hostPID: true
      containers:
        - name: mortar
          image: mortar
          command: [mortar, csi, mounter]
          # Without a request, busy pods could starve the clients until they lose their locks.
          resources: { requests: { cpu: 500m, memory: 256Mi } }
          securityContext: { privileged: true }
          volumeMounts: [{ name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }]
      volumes: [{ name: kubelet, hostPath: { path: /var/lib/kubelet, type: Directory } }]
