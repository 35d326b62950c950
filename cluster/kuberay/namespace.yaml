# The namespace, service account and model volume. The `restricted` Pod Security Standard rejects pods that run as root,
# escalate privileges or keep capabilities. All pods of these manifests comply, including those that KubeRay and Istio
# add.
apiVersion: v1
kind: Namespace
metadata:
  name: magicid
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
# Gives the pods access to the bucket without a stored key, using EKS IAM roles for service accounts. docs/runbook.md
# covers EKS Pod Identity, GKE Workload Identity and keys in the Secret magicid-storage.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: magicid
  namespace: magicid
  annotations:
    # Replace this with a role that can list, read, write and delete in the bucket. The endpoint shares the role, because
    # enrolment stores photos and consent in the run, and deleting a person removes their files from it.
    eks.amazonaws.com/role-arn: arn:aws:iam::000000000000:role/magicid
automountServiceAccountToken: false  # only the autoscaler on the head needs the Kubernetes API
---
# The shared volume for base models and reward models. Fill it once (docs/runbook.md). Pods mount it read-only.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: magicid-models
  namespace: magicid
spec:
  accessModes: [ReadWriteMany]  # pods on many nodes read it, so it needs a network file system
  storageClassName: efs  # replace with your storage class; the time estimates assume reads of 0.25 GiB/s per GPU
  resources:
    requests:
      # wan-480p's models take about half of this (docs/recipes.md); the rest is for a second or a
      # larger video model
      storage: 300Gi
