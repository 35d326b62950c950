# The endpoint as a RayService. It requires gateway.yaml, for TLS and incremental upgrades, and a PostgreSQL database
# that all replicas can reach, set in serveConfigV2. cluster.yaml explains the cluster's settings; the comments here
# cover only the differences.
apiVersion: ray.io/v1
kind: RayService
metadata:
  name: magicid
  namespace: magicid
spec:
  upgradeStrategy:
    # Changing rayClusterConfig starts a second cluster next to the first. Changing only serveConfigV2 updates the
    # cluster in place. Both clusters claim videos from the same database, so no video is lost or generated twice.
    type: NewClusterWithIncrementalUpgrade
    clusterUpgradeOptions:
      gatewayClassName: magicid  # gateway.yaml
      maxSurgePercent: 50  # the new cluster starts at half its size; old replicas keep their GPUs until they finish
      # This divides only the HTTP requests. The new version's replicas claim videos from the whole queue as soon as
      # they start, so a faulty version can affect any video.
      stepSizePercent: 25
      intervalSeconds: 300  # pause between steps, for replicas to load the model and for errors to appear
  # The old cluster is deleted this long after all traffic has moved. The delay exceeds shutdown_s (3600) so that
  # replicas can finish their videos. The default of 60 s would interrupt them.
  rayClusterDeletionDelaySeconds: 3900
  serveConfigV2: |
    # The configuration for `serve deploy serve/config.yaml`, and the serveConfigV2 of the KubeRay RayService.
    # docs/reference/server-settings.md describes the settings under `args`. Unknown settings are rejected.
    proxy_location: EveryNode  # clients may connect to any node
    controller_options:
      runtime_env:
        env_vars:  # adds middleware to each node's proxy; see docs/serving-operations.md
          RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH: serve.middleware.proxy:middlewares
    http_options:
      host: 0.0.0.0
      port: 8000
    applications:
      - name: magicid
        import_path: serve.app:app
        route_prefix: /
        args:
          recipe: wan-480p
          adapters: s3://bucket/run-1  # a run directory; new versions and aliases are picked up without a redeploy
          clips: s3://bucket/clips
          database: postgresql+psycopg://magicid@postgres/magicid  # the password comes from PGPASSWORD or .pgpass
          public_url: https://magicid.example.com  # the gateway's address, used in download links
          # The certificate that signs all videos, in the folder where Ray was started on each node (docs/runbook.md).
          certificate: signing/certificate.pem
          private_key: signing/key.pem
          max_batch: 1  # one 25,000-token clip may saturate a GPU; measure with benchmarks/bench_mixed_batch.py
          api_replicas: 2  # one replica responds while the other restarts
          min_replicas: 0  # holds no GPU while the endpoint is idle
          max_replicas: 8
          replica_cpus: 4
          replica_gpus: 1  # more GPUs of one node speed up each video of a Wan model (docs/serving-operations.md)
          threads: 0
          idle_s: 900  # loading the model takes minutes, so keep a replica through short pauses
          drain_s: 600  # replicas are added until they could empty the queue in this time
          lease_s: 60
          shutdown_s: 3600  # must be longer than any video takes
          # With enrolment, clients upload photos and start training (docs/enrolment.md). The endpoint then needs write
          # access to `adapters`, and submits the training job with its own Ray token.
          enrolment: false
          ray_jobs_address: http://magicid-batch-head-svc:8265  # cluster.yaml; an endpoint upgrade leaves it running
          max_photo_bytes: 25000000  # every gateway in front of the endpoint must allow bodies of this size
          max_video_bytes: 500000000  # the same for a selfie video; video_enrolment: false rejects videos
          video_disk_bytes: 8000000000  # temporary disk space for the videos in flight, per API process
          # Enable moderation before others get an API key (docs/safeguards.md): copy cluster/moderation.toml to models/,
          # run `magicid models fetch --moderation models/moderation.toml`, and name that file here.
          moderation: ""  # models/moderation.toml
          visible_label: false  # true draws "AI" on every frame
  rayClusterConfig:
    rayVersion: "2.61.0"
    authOptions:
      mode: token
      secretName: magicid-ray-token  # the same token as in cluster.yaml, so that enrolment can submit jobs there
    enableInTreeAutoscaling: true  # required for incremental upgrades
    autoscalerOptions:
      version: v2
      upscalingMode: Default
      idleTimeoutSeconds: 600
      env:
        - {name: RAY_AUTOSCALER_RECONCILE_ALLOCATE_STATUS_TIMEOUT_S, value: "720"}
      securityContext: &unprivileged
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      resources:
        requests: &autoscaler {cpu: 500m, memory: 1Gi}
        limits: *autoscaler
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"
      template:
        metadata:
          labels:
            app.kubernetes.io/component: serve
        spec:
          serviceAccountName: magicid
          automountServiceAccountToken: true
          nodeSelector: {karpenter.sh/capacity-type: on-demand}
          securityContext: &non-root
            runAsNonRoot: true
            runAsUser: 1000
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
                - {name: as-metrics, containerPort: 44217}
                - {name: dash-metrics, containerPort: 44227}
                - {name: serve, containerPort: 8000}  # KubeRay creates the service and the route from this port name
              envFrom: &storage
                - secretRef: {name: magicid-storage, optional: true}
              env: &environment
                - name: PGPASSWORD  # kept out of the database URL, so that it appears in no log or status
                  valueFrom:
                    secretKeyRef: {name: magicid-database, key: password}
                - name: MAGICID_MODERATION_API_KEY  # only for a policy with a [service] that needs a key
                  valueFrom:
                    secretKeyRef: {name: magicid-moderation, key: api-key, optional: true}
                - name: MAGICID_WEBHOOK_SECRET  # without it, requests with `webhook_url` are rejected
                  valueFrom:
                    secretKeyRef: {name: magicid-webhooks, key: secret, optional: true}
              resources:
                requests: &head-size {cpu: "4", memory: 16Gi, ephemeral-storage: 20Gi}
                limits: *head-size
              volumeMounts: &mounts
                - {name: models, mountPath: /opt/magicid/models, readOnly: true}
                - {name: signing, mountPath: /opt/magicid/signing, readOnly: true}
          volumes: &volumes
            - name: models
              persistentVolumeClaim: {claimName: magicid-models, readOnly: true}
            - name: signing  # one certificate for all pods, so that a video can be verified after its pod is gone
              secret:
                secretName: magicid-signing
                defaultMode: 0440
    workerGroupSpecs:
      - groupName: door
        # CPU nodes for the API and the dispatcher, which always run and would otherwise keep a GPU node alive. The
        # memory also covers enrolment's photo check and moderation, each of which decodes one photo at a time,
        # and one video decoder of at most 3 GiB.
        replicas: 1
        minReplicas: 1
        maxReplicas: 2  # allows a second node while the first is being replaced
        rayStartParams: {}
        template:
          metadata: &worker-labels
            labels:
              app.kubernetes.io/component: serve
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: on-demand}
            # An uploaded video can take many minutes to arrive and to be decoded. An idle pod stops much sooner.
            terminationGracePeriodSeconds: 3900
            securityContext: *non-root
            containers:
              - name: ray-worker
                image: registry.example.com/magicid:0.8.0
                securityContext: *unprivileged
                ports: &worker-ports
                  - {name: metrics, containerPort: 8080}
                  # every node runs a proxy, which KubeRay's readiness probe checks
                  - {name: serve, containerPort: 8000}
                envFrom: *storage
                env: *environment
                lifecycle: &drain
                  preStop:
                    exec:
                      # Ray Serve places no new replica on a draining node and stops the existing ones, which get up to
                      # shutdown_s to finish their videos and uploads.
                      # The node exits once it is idle, which also ends the sleep.
                      command: [bash, -c, "ray drain-node --reason DRAIN_NODE_REASON_PREEMPTION --reason-message 'the pod is being stopped' --deadline-remaining-seconds 3700 && sleep 3700"]
                resources:
                  requests: &door-size {cpu: "2", memory: 8Gi, ephemeral-storage: 20Gi}
                  limits: *door-size
                volumeMounts: *mounts  # the API hashes the base model, and the photo check loads the face models
            volumes: *volumes
      - groupName: gpu-spot
        priority: 10
        replicas: 0
        minReplicas: 0
        maxReplicas: 6
        idleTimeoutSeconds: 600
        rayStartParams: {}
        template:
          metadata: *worker-labels
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: spot}
            tolerations: &gpu-taint
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            # This is how long running videos may take when a pod is evicted or its node is upgraded. A reclaimed spot
            # instance stops after two minutes regardless, and its videos return to the queue.
            terminationGracePeriodSeconds: 3900
            securityContext: *non-root
            containers:
              - &worker
                name: ray-worker
                image: registry.example.com/magicid:0.8.0
                securityContext: *unprivileged
                ports: *worker-ports
                envFrom: *storage
                env: *environment
                lifecycle: *drain
                resources:
                  # A replica cannot span pods: use the group gpu-eight, or multiply these by replica_gpus.
                  requests: &gpu-size {cpu: "14", memory: 200Gi, ephemeral-storage: 100Gi, nvidia.com/gpu: "1"}
                  limits: *gpu-size
                volumeMounts: *mounts
            volumes: *volumes
      - groupName: gpu-on-demand
        priority: 0
        replicas: 0
        minReplicas: 0
        maxReplicas: 2  # with the spot group, one GPU for each of the 8 replicas that serveConfigV2 allows
        idleTimeoutSeconds: 600
        rayStartParams: {}
        template:
          metadata: *worker-labels
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: on-demand}
            tolerations: *gpu-taint
            terminationGracePeriodSeconds: 3900
            securityContext: *non-root
            containers: [*worker]
            volumes: *volumes
      - groupName: gpu-eight
        replicas: 0
        minReplicas: 0
        maxReplicas: 0  # off, so that the autoscaler cannot rent it; see "A node with eight GPUs" in docs/runbook.md
        idleTimeoutSeconds: 600
        rayStartParams: {}
        template:
          metadata: *worker-labels
          spec:
            serviceAccountName: magicid
            automountServiceAccountToken: false
            nodeSelector: {karpenter.sh/capacity-type: on-demand, node.kubernetes.io/instance-type: p5.48xlarge}
            tolerations:
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
              - {key: magicid/eight-gpus, operator: Exists, effect: NoSchedule}
            terminationGracePeriodSeconds: 3900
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
                volumeMounts: *mounts
            volumes: *volumes
