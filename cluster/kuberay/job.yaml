# One run on its own cluster, which is deleted afterwards. A run cannot start twice: both a second `kubectl create -f`
# and a second submission with the same id are rejected. cluster.yaml explains the cluster's settings, and a test keeps
# the two files consistent. To submit through Kueue, see ../kueue/job-patch.yaml.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: run-1
  namespace: magicid
spec:
  jobId: run-1  # the submission id must match the run's name and the last part of --out
  entrypoint: >-
    python -m ray_jobs.customize
    --recipe wan-480p
    --identities s3://bucket/people.jsonl
    --out s3://bucket/run-1
  backoffLimit: 3  # retries on up to three new clusters, each of which resumes from --out
  submitterConfig:
    backoffLimit: 2  # the submitter only follows the job, so restarting it does not affect the run
  preRunningDeadlineSeconds: 3600  # fails the job if the head gets no node within an hour
  # There is no activeDeadlineSeconds, because a thousand identities take days. `magicid status` reveals a stuck run.
  deletionStrategy:
    deletionRules:
      - policy: DeleteCluster
        # all results are in --out, so release the nodes after five minutes
        condition: {jobStatus: SUCCEEDED, ttlSeconds: 300}
      - policy: DeleteCluster
        condition: {jobStatus: FAILED, ttlSeconds: 3600}  # leaves an hour to read the logs on the nodes
      - policy: DeleteCluster
        condition: {jobDeploymentStatus: Failed, ttlSeconds: 3600}
      - policy: DeleteSelf
        # listed by `kubectl get rayjobs` for a week; then the name is free
        condition: {jobStatus: SUCCEEDED, ttlSeconds: 604800}
      - policy: DeleteSelf
        condition: {jobStatus: FAILED, ttlSeconds: 604800}
      - policy: DeleteSelf
        condition: {jobDeploymentStatus: Failed, ttlSeconds: 604800}
  submitterPodTemplate:
    spec:
      restartPolicy: Never
      serviceAccountName: magicid
      automountServiceAccountToken: false
      nodeSelector: {karpenter.sh/capacity-type: on-demand}
      securityContext: &non-root
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: ray-job-submitter
          image: registry.example.com/magicid:0.8.0
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: &submitter-size {cpu: 500m, memory: 512Mi}  # runs only `ray job submit`
            limits: *submitter-size
  rayClusterSpec:
    rayVersion: "2.61.0"
    authOptions:
      mode: token
      secretName: magicid-ray-token
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2
      upscalingMode: Default
      idleTimeoutSeconds: 600
      env:
        - {name: RAY_AUTOSCALER_RECONCILE_ALLOCATE_STATUS_TIMEOUT_S, value: "720"}
      securityContext: *unprivileged
      resources:
        requests: &autoscaler {cpu: 500m, memory: 1Gi}
        limits: *autoscaler
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"
      template:
        metadata:
          labels:
            app.kubernetes.io/component: job
        spec:
          serviceAccountName: magicid
          automountServiceAccountToken: true
          nodeSelector: {karpenter.sh/capacity-type: on-demand}
          securityContext: *non-root
          containers:
            - name: ray-head
              image: registry.example.com/magicid:0.8.0
              securityContext: *unprivileged
              ports:
                - {name: gcs-server, containerPort: 6379}
                - {name: dashboard, containerPort: 8265}
                - {name: metrics, containerPort: 8080}
                - {name: as-metrics, containerPort: 44217}
                - {name: dash-metrics, containerPort: 44227}
              envFrom: &storage
                - secretRef: {name: magicid-storage, optional: true}
              env: &environment
                - name: MAGICID_MODERATION_API_KEY
                  valueFrom:
                    secretKeyRef: {name: magicid-moderation, key: api-key, optional: true}
              resources:
                requests: &head-size {cpu: "4", memory: 16Gi, ephemeral-storage: 20Gi}
                limits: *head-size
              volumeMounts:
                - &models {name: models, mountPath: /opt/magicid/models, readOnly: true}
                - {name: signing, mountPath: /opt/magicid/signing, readOnly: true}
          volumes:
            - &models-volume
              name: models
              persistentVolumeClaim: {claimName: magicid-models, readOnly: true}
            - name: signing
              secret:
                secretName: magicid-signing
                defaultMode: 0440
                optional: true
    workerGroupSpecs:
      - groupName: gpu-spot
        priority: 10
        replicas: 0
        minReplicas: 0
        maxReplicas: 13
        idleTimeoutSeconds: 600
        rayStartParams: {}
        template:
          metadata: &gpu-labels
            labels:
              app.kubernetes.io/component: job
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: spot}
            tolerations: &gpu-taint
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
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
                      command: [bash, -c, "ray drain-node --reason DRAIN_NODE_REASON_PREEMPTION --reason-message 'the pod is being stopped' --deadline-remaining-seconds 110 && sleep 110"]
                resources:
                  requests: &gpu-size {cpu: "14", memory: 200Gi, ephemeral-storage: 100Gi, nvidia.com/gpu: "1"}
                  limits: *gpu-size
                volumeMounts: [*models]
            volumes: [*models-volume]
      - groupName: gpu-on-demand
        priority: 0
        replicas: 1
        minReplicas: 1  # unlike cluster.yaml, keeps one on-demand node so that the run always makes progress
        maxReplicas: 2
        idleTimeoutSeconds: 600
        rayStartParams: {}
        template:
          metadata: *gpu-labels
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: on-demand}
            tolerations: *gpu-taint
            terminationGracePeriodSeconds: 120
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
              - {key: magicid/eight-gpus, operator: Exists, effect: NoSchedule}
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
                  requests: &eight-size {cpu: "180", memory: 1600Gi, ephemeral-storage: 800Gi, nvidia.com/gpu: "8"}
                  limits: *eight-size
                volumeMounts: [*models]
            volumes: [*models-volume]
