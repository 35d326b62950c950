# A merge patch that submits the RayJob in ../kuberay/job.yaml through a Kueue queue:
#
#   kubectl patch --local -f cluster/kuberay/job.yaml --type merge --patch-file cluster/kueue/job-patch.yaml -o yaml \
#     | kubectl create -f -
metadata:
  labels:
    kueue.x-k8s.io/queue-name: runs
  annotations:
    # makes the quota follow the autoscaler; without it, Kueue rejects autoscaling clusters
    kueue.x-k8s.io/elastic-job: "true"
spec:
  suspend: true  # until Kueue admits it
  # Kueue requires shutdownAfterJobFinishes, which KubeRay does not allow together with deletion rules.
  deletionStrategy: null
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 300  # the nodes count against the quota until then
