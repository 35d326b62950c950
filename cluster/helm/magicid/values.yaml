# Start from a file in examples/. docs/runbook.md describes the installation and upgrades.

# cluster:     a training cluster and an autoscaled endpoint. They need KubeRay, PostgreSQL, and NFS or an object store.
# jobs:        only the training cluster, for `ray job submit`. It needs no database.
# one-machine: one pod with `magicid serve`, enrolment and SQLite. It needs only the volume `runs`.
mode: cluster

image:
  repository: ""  # required; build the image from cluster/Dockerfile
  tag: ""  # defaults to the chart's version
  pullSecrets: []  # names of existing Secrets

# Any server setting of docs/reference/server-settings.md. In the mode `cluster`, `database` is required, and the
# defaults are those of serve/config.yaml. The chart derives these settings unless you give them:
#   adapters, clips                             folders on the volume `runs`
#   replica_gpus, replica_cpus, max_replicas    from `workers` or `machine`
#   public_url, public_metrics                  from `ingress.host`
#   ray_jobs_address                            this release's training cluster
settings:
  recipe: wan-480p

# Text files by name, such as your own recipe or a moderation policy. Settings and commands name one as files/NAME.
files: {}
# Environment variables of all pods, such as AWS_ENDPOINT_URL. Credentials belong in the Secret `secrets.storage`.
env: {}

# The groups of Ray workers. The autoscaler starts their pods when there is work.
workers: []
#  - name: gpu
#    size: {cpu: 12, memory: 100Gi, nvidia.com/gpu: 1}  # the request and limit; ephemeral-storage is allowed too
#    # For a MIG instance, replace nvidia.com/gpu with its resource, such as nvidia.com/mig-3g.40gb: 1.
#    training: 6  # the maximum number of pods in the training cluster, and in each RayJob
#    serving: 2  # the maximum number of pods in the endpoint
#    minimum: {training: 0, serving: 0, job: 0}  # the pods that stay without work
#    priority: 0  # groups with a higher number are tried first
#    nodeSelector: {}
#    tolerations: []  # a pod with a GPU always tolerates the taint nvidia.com/gpu
#    runtimeClassName: nvidia  # needed on k3s
# A worker pod that has not started after this time is replaced, if possible in another group. The time must cover a new
# node's boot and image pull.
workerStartSeconds: 720
# A worker pod without work is removed after this time, which must be at least 60 seconds. Loading a model takes
# minutes, so the time should outlast short pauses.
workerIdleSeconds: 600

# The next three kinds of pods also take nodeSelector, tolerations and runtimeClassName.
# Each Ray cluster's head runs its drivers and keeps its history. Losing it ends the cluster, so avoid spot nodes.
# A job on 64 GPUs needs about half of this memory. docs/fleet.md gives the rule for larger clusters.
head:
  size: {cpu: 4, memory: 16Gi}
# The endpoint's CPU pod runs the API, the dispatcher, the photo check, moderation and a video decoder of up to 3 GiB.
door:
  size: {cpu: 2, memory: 8Gi}
# The pod of the mode `one-machine`.
machine:
  size: {cpu: 3, memory: 12Gi}

# For each of the two volumes, name an existing claim, or give a size to create one. An uninstall keeps the claims.
# `models` is mounted read-only at /opt/magicid/models. Without it, one machine keeps its models on the volume `runs`.
models:
  existingClaim: ""
  size: ""  # wan-480p takes about 150Gi
  storageClass: ""  # defaults to the cluster's default class
  accessMode: ""  # defaults to ReadWriteOnce for one machine, and otherwise to ReadWriteMany
  download: false  # true accepts the licences of the recipe's models (docs/recipes.md), and downloads them
# `runs` is mounted at /opt/magicid/runs, and must be writable by the pods' UID. A cluster can use an object store instead.
runs:
  existingClaim: ""
  size: ""
  storageClass: ""
  accessMode: ""

# The names of existing Secrets. The chart creates none, so that two renderings are equal.
secrets:
  apiKey: "{{ .Release.Name }}-api-key"  # the key `api-key`; required for one machine
  rayToken: "{{ .Release.Name }}-ray-token"  # the key `auth_token`; required in the other modes
  database: "{{ .Release.Name }}-database"  # the key `password`; required in the mode `cluster`
  signing: "{{ .Release.Name }}-signing"  # certificate.pem and key.pem, in signing/; required in the mode `cluster`
  tls: "{{ .Release.Name }}-tls"  # the certificate of `ingress.host`; with "", an Ingress uses its controller's
  storage: "{{ .Release.Name }}-storage"  # optional environment variables, such as AWS_ACCESS_KEY_ID or HF_TOKEN
  moderation: "{{ .Release.Name }}-moderation"  # the key `api-key`; only for a moderation service
  webhooks: "{{ .Release.Name }}-webhooks"  # the key `secret`; without it, requests with `webhook_url` are rejected

serviceAccount:
  annotations: {}  # for example, a role that can list, read, write and delete in the bucket

ingress:
  # none:    only a Service.
  # ingress: an Ingress for your controller.
  # gateway: an HTTPRoute for your Gateway.
  # istio:   the release's own HTTPS gateway, which also makes upgrades gradual.
  type: none
  host: ""
  className: ""  # the class of the Ingress
  gateway: {}  # the name, namespace and sectionName of your Gateway's HTTPS listener
  annotations: {}  # of the Ingress, the HTTPRoute or Istio's load balancer

# The policies admit DNS, outside services on ports 443 and 6443, and the ports of the URLs in `settings` and `env`.
networkPolicy:
  enabled: true
  clientNamespaces: []  # the namespaces whose pods may call the API, such as that of your Ingress controller or Gateway
  clientCidrs: []  # the same for addresses, such as those of a cloud's load balancer or of nodes
  operatorNamespace: kuberay-system
  monitoringNamespace: ""  # the namespace of Prometheus and of a trace collector
  egressPorts: []  # further TCP ports that the pods may reach, inside and outside the cluster
  gkeWorkloadIdentity: false  # only for GKE node pools that use it; elsewhere it exposes the node's credentials

# With true, the network policies and disruption budgets cover every pod of the namespace, as in cluster/kuberay.
# Nothing else can then run there, except a PostgreSQL server with the label app.kubernetes.io/name=postgresql.
dedicatedNamespace: false

monitoring:
  enabled: false  # creates the Prometheus operator's PodMonitors and alerts
  alerts: true  # one set of alerts covers all releases, so set this to false in a second one
  labels: {release: prometheus}  # the labels by which Prometheus finds these objects

# Merged into the template of every pod. Maps are merged, lists are extended, and null removes one of these defaults.
podTemplate:
  metadata: {}  # labels and annotations
  spec:  # any field of a pod, such as priorityClassName, affinity or volumes
    securityContext: {runAsUser: 1000, fsGroup: 1000}
  container: {}  # any field of the chart's containers, such as volumeMounts or securityContext

podAnnotations: {}  # of all pods; a change replaces them
endpointRevision: 0  # a change replaces only the endpoint's pods, for example before you drain its head's node

# A RayJob with its own cluster. It is no part of a release, so give these values only to `helm template`.
job:
  name: ""
  entrypoint: ""
