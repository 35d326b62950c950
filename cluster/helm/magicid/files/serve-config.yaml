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
      public_metrics: false  # through the gateway, /metrics needs an API key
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
      ray_jobs_address: http://magicid-batch-head-svc.magicid.svc:8265  # an endpoint upgrade leaves it running
      max_photo_bytes: 25000000  # every gateway in front of the endpoint must allow bodies of this size
      max_video_bytes: 500000000  # the same for a selfie video; video_enrolment: false rejects videos
      video_disk_bytes: 8000000000  # temporary disk space for the videos in flight, per API process
      # Enable moderation before others get an API key (docs/safeguards.md): copy cluster/moderation.toml to models/,
      # run `magicid models fetch --moderation models/moderation.toml`, and name that file here.
      moderation: ""  # models/moderation.toml
      visible_label: false  # true draws "AI" on every frame
