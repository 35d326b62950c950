# A long-running cluster for `ray job submit` (KubeRay 1.7, Ray 2.61). While idle, it uses one CPU node. The autoscaler
# adds GPU nodes when there is work and removes them after ten idle minutes. For one cluster per run, see job.yaml.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: magicid-batch  # must differ from the endpoint's name, because both create a service NAME-head-svc
  namespace: magicid
spec:
  rayVersion: "2.61.0"  # must match the image, because KubeRay chooses probes and start options by version
  authOptions:
    mode: token  # without a token, anyone who can reach the dashboard port could run code on every node
    secretName: magicid-ray-token  # KubeRay passes its key auth_token to all pods as RAY_AUTH_TOKEN
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2  # v2 drains nodes before removing them, and supports per-group priority and idleTimeoutSeconds
    upscalingMode: Default
    idleTimeoutSeconds: 600  # loading a model takes minutes, so keep nodes through the pauses between stages
    env:
      # A pod whose Ray node has not started after 12 minutes is replaced, if possible in another group. This is what
      # makes the on-demand group a fallback; Ray's default is an hour. The limit must cover a new node's image pull.
      - {name: RAY_AUTOSCALER_RECONCILE_ALLOCATE_STATUS_TIMEOUT_S, value: "720"}
    securityContext: &unprivileged  # the namespace requires this of every container
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
    resources:
      # the default of 512Mi is too small for hundreds of pending requests
      requests: &autoscaler {cpu: 500m, memory: 1Gi}
      limits: *autoscaler
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"  # keeps actors off the head, where running out of memory would end every job
    template:
      metadata:
        labels:
          app.kubernetes.io/component: cluster
      spec:
        serviceAccountName: magicid
        automountServiceAccountToken: true  # the autoscaler sidecar creates pods through the Kubernetes API
        nodeSelector: {karpenter.sh/capacity-type: on-demand}  # losing the head ends the cluster, so avoid spot nodes
        securityContext: &non-root
          runAsNonRoot: true
          runAsUser: 1000  # the image's user
          fsGroup: 1000
          seccompProfile: {type: RuntimeDefault}
        containers:
          - name: ray-head
            image: registry.example.com/magicid:0.8.0
            securityContext: *unprivileged
            ports:
              - {name: gcs-server, containerPort: 6379}
              - {name: dashboard, containerPort: 8265}
              - {name: metrics, containerPort: 8080}
              - {name: as-metrics, containerPort: 44217}  # autoscaler metrics
              - {name: dash-metrics, containerPort: 44227}
            envFrom: &storage
              # AWS_ACCESS_KEY_ID etc., if no IAM role grants access
              - secretRef: {name: magicid-storage, optional: true}
            env: &environment
              - name: MAGICID_MODERATION_API_KEY  # only for a batch whose policy has a [service] that needs a key
                valueFrom:
                  secretKeyRef: {name: magicid-moderation, key: api-key, optional: true}
            resources:
              # The driver holds one row per identity and clip, and the GCS and dashboard keep the job history. Requests
              # equal limits, so the head is the last pod that a node under pressure evicts.
              requests: &head-size {cpu: "4", memory: 16Gi, ephemeral-storage: 20Gi}
              limits: *head-size
            volumeMounts:
              - &models {name: models, mountPath: /opt/magicid/models, readOnly: true}  # the driver hashes the base model
              - {name: signing, mountPath: /opt/magicid/signing, readOnly: true}
        volumes:
          - &models-volume
            name: models
            persistentVolumeClaim: {claimName: magicid-models, readOnly: true}
          - name: signing  # a batch's driver reads the certificate and passes it to its workers
            secret:
              secretName: magicid-signing
              defaultMode: 0440
              optional: true  # training needs no certificate
  workerGroupSpecs:
    - groupName: gpu-spot
      priority: 10  # tried first: spot costs about a third, and a lost node loses one checkpoint interval
      replicas: 0
      minReplicas: 0
      maxReplicas: 13  # 15 GPUs with the on-demand group; a run requests as many as it has work for
      idleTimeoutSeconds: 600
      rayStartParams: {}
      template:
        metadata: &gpu-labels
          labels:
            app.kubernetes.io/component: cluster
        spec:
          serviceAccountName: magicid
          automountServiceAccountToken: false
          nodeSelector: {karpenter.sh/capacity-type: spot}
          tolerations: &gpu-taint
            - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}  # this taint keeps other pods off GPU nodes
          # AWS reclaims a spot instance two minutes after its notice.
          terminationGracePeriodSeconds: 120
          securityContext: *non-root
          containers:
            - &worker
              name: ray-worker
              image: registry.example.com/magicid:0.8.0
              securityContext: *unprivileged
              ports: &worker-ports
                - {name: metrics, containerPort: 8080}
              envFrom: *storage
              env: *environment
              lifecycle: &drain
                preStop:
                  exec:
                    # Drain the Ray node before the pod stops. Ray schedules nothing new on it, and running work gets
                    # 110 s, which is 10 s less than the grace period. The node exits as soon as it is idle.
                    command: [bash, -c, "ray drain-node --reason DRAIN_NODE_REASON_PREEMPTION --reason-message 'the pod is being stopped' --deadline-remaining-seconds 110 && sleep 110"]
              resources:
                # These fit an AWS p5.4xlarge (one 80 GB GPU, 16 CPUs, 256 GiB) after Kubernetes' own reservation. Ray's
                # object store takes up to 30% of the memory, and the rest must cover the host memory that `magicid
                # plan` reports. The disk holds spilled objects and logs.
                requests: &gpu-size {cpu: "14", memory: 200Gi, ephemeral-storage: 100Gi, nvidia.com/gpu: "1"}
                limits: *gpu-size
              volumeMounts: [*models]
          volumes: [*models-volume]
    - groupName: gpu-on-demand
      priority: 0  # used when a spot pod has not started in time, or the spot group is full
      replicas: 0
      minReplicas: 0
      maxReplicas: 2  # keeps a run going if all spot nodes are reclaimed at once
      idleTimeoutSeconds: 600
      rayStartParams: {}
      template:
        metadata: *gpu-labels
        spec:
          serviceAccountName: magicid
          automountServiceAccountToken: false
          nodeSelector: {karpenter.sh/capacity-type: on-demand}
          tolerations: *gpu-taint
          terminationGracePeriodSeconds: 120  # same as for spot; a longer period would only delay node upgrades
          securityContext: *non-root
          containers: [*worker]
          volumes: [*models-volume]
    - groupName: gpu-eight
      replicas: 0
      minReplicas: 0
      maxReplicas: 0  # off, so that the autoscaler cannot rent it; see "A node with eight GPUs" in docs/runbook.md
      idleTimeoutSeconds: 600
      rayStartParams: {}
      template:
        metadata: *gpu-labels
        spec:
          serviceAccountName: magicid
          automountServiceAccountToken: false
          nodeSelector: {karpenter.sh/capacity-type: on-demand, node.kubernetes.io/instance-type: p5.48xlarge}
          tolerations:
            - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            - {key: magicid/eight-gpus, operator: Exists, effect: NoSchedule}  # this taint keeps the small pods off
          terminationGracePeriodSeconds: 120
          securityContext: *non-root
          containers:
            - name: ray-worker
              image: registry.example.com/magicid:0.8.0
              securityContext: *unprivileged
              ports: *worker-ports
              envFrom: *storage
              env: *environment
              lifecycle: *drain
              resources:
                # A p5.48xlarge has eight 80 GB H100s with NVLink, 192 CPUs and 2 TiB. KubeRay gives /dev/shm the size
                # of this memory limit, which leaves NCCL room beside Ray's object store.
                requests: &eight-size {cpu: "180", memory: 1600Gi, ephemeral-storage: 800Gi, nvidia.com/gpu: "8"}
                limits: *eight-size
              volumeMounts: [*models]
          volumes: [*models-volume]
