# A Kueue 0.19 queue. Runs wait here, ordered by priority and age, until their nodes fit within the quota. Kueue divides
# GPUs between runs. Within a run, magicid's own scheduler divides them between identities and tenants.
apiVersion: kueue.x-k8s.io/v1beta2
kind: ResourceFlavor
metadata:
  name: on-demand
spec:
  nodeLabels: {karpenter.sh/capacity-type: on-demand}
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: ResourceFlavor
metadata:
  name: spot
spec:
  nodeLabels: {karpenter.sh/capacity-type: spot}
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: ResourceFlavor
metadata:
  name: eight-gpus
spec:
  nodeLabels: {karpenter.sh/capacity-type: on-demand, node.kubernetes.io/instance-type: p5.48xlarge}
  nodeTaints:
    # Only the group gpu-eight tolerates this. Otherwise Kueue would send heads and small workers to such nodes.
    - {key: magicid/eight-gpus, effect: NoSchedule}
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: ClusterQueue
metadata:
  name: magicid
spec:
  namespaceSelector:
    matchLabels: {kubernetes.io/metadata.name: magicid}
  queueingStrategy: BestEffortFIFO  # smaller runs may pass one that does not fit; StrictFIFO would leave GPUs idle
  preemption:
    withinClusterQueue: LowerPriority  # a preempted run later resumes from its run directory
  resourceGroups:
    # List every resource that a pod requests, or Kueue never admits a run. The quota covers two runs of
    # ../kuberay/job.yaml at maximum size. Each has a head (4.5 CPUs, 17 GiB), a submitter (0.5 CPUs, 0.5 GiB), 2
    # on-demand nodes and 13 spot nodes, or one node with eight GPUs.
    - coveredResources: [cpu, memory, ephemeral-storage, nvidia.com/gpu]
      flavors:
        - name: eight-gpus  # first, because a group without pods takes the first matching flavor and then keeps it
          resources:
            - {name: cpu, nominalQuota: "360"}
            - {name: memory, nominalQuota: 3200Gi}
            - {name: ephemeral-storage, nominalQuota: 1600Gi}
            - {name: nvidia.com/gpu, nominalQuota: "16"}
        - name: on-demand
          resources:
            - {name: cpu, nominalQuota: "66"}
            - {name: memory, nominalQuota: 840Gi}
            - {name: ephemeral-storage, nominalQuota: 450Gi}
            - {name: nvidia.com/gpu, nominalQuota: "4"}
        - name: spot
          resources:
            - {name: cpu, nominalQuota: "364"}
            - {name: memory, nominalQuota: 5200Gi}
            - {name: ephemeral-storage, nominalQuota: 2600Gi}
            - {name: nvidia.com/gpu, nominalQuota: "26"}
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: LocalQueue
metadata:
  name: runs
  namespace: magicid
spec:
  clusterQueue: magicid
