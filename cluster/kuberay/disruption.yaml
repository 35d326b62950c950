# Evicting a head ends its cluster, and all its work must restart from storage. These budgets therefore make a
# Kubernetes node upgrade wait until the head's run finishes or is deleted. Workers drain on their own and need no
# budget.
# Pods that no ReplicaSet owns support only a numeric minAvailable. During an endpoint upgrade there are two heads, so
# one of them may be evicted.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cluster-head
  namespace: magicid
spec:
  minAvailable: 1
  selector:
    matchLabels: {ray.io/node-type: head, app.kubernetes.io/component: cluster}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: job-head
  namespace: magicid
spec:
  # This fully protects a single run. With n concurrent runs, n - 1 heads may be evicted, and those runs then resume.
  minAvailable: 1
  selector:
    matchLabels: {ray.io/node-type: head, app.kubernetes.io/component: job}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serve-head
  namespace: magicid
spec:
  minAvailable: 1
  selector:
    matchLabels: {ray.io/node-type: head, app.kubernetes.io/component: serve}
