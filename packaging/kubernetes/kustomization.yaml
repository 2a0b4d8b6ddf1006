# Installs the CSI driver: kubectl apply -k packaging/kubernetes. See docs/use/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mortar-csi
resources: [driver.yaml, controller.yaml, node.yaml]
images:
  # Set newName to where you have pushed the image of packaging/Dockerfile.
  - { name: mortar, newName: localhost/mortar, newTag: 0.5.0 }
  - { name: provisioner, newName: registry.k8s.io/sig-storage/csi-provisioner, newTag: v5.2.0 }
  - { name: resizer, newName: registry.k8s.io/sig-storage/csi-resizer, newTag: v1.13.2 }
  - { name: snapshotter, newName: registry.k8s.io/sig-storage/csi-snapshotter, newTag: v8.2.0 }
  - { name: registrar, newName: registry.k8s.io/sig-storage/csi-node-driver-registrar, newTag: v2.13.0 }
