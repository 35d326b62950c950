# The cluster of kuberay/cluster.yaml on AWS without Kubernetes. Start it with `ray up cluster/aws.yaml`. It has an
# on-demand head that runs no tasks, and autoscaled GPU instances: the first two are on-demand, and all others are spot.
#
# This cluster can also train the people whom an endpoint on another machine enrols. On that machine, keep `ray dashboard
# cluster/aws.yaml` running and set `ray_jobs_address=http://127.0.0.1:8265` (docs/runbook.md). The Jobs API then stays
# behind SSH, so no port has to be opened. That machine's role needs read and write access to the bucket too.
cluster_name: magicid
max_workers: 15  # total of all GPU node types; a run requests as many GPUs as it has work for
idle_timeout_minutes: 10  # loading a model takes minutes, so keep nodes through the pauses between stages

provider:
  type: aws
  region: us-east-1
  availability_zone: us-east-1a,us-east-1b,us-east-1c  # spot capacity varies by zone, so more zones mean shorter waits
  cache_stopped_nodes: false  # a stopped instance costs money, and its disk still holds clips and face embeddings

auth:
  ssh_user: ubuntu  # has UID 1000, like the image's user, so both can read the files that Ray mounts

docker:
  image: registry.example.com/magicid:0.12.0
  container_name: magicid
  pull_before_run: true
  run_options:
    - --ulimit nofile=65536:65536  # a raylet holds one socket per worker and per peer
    - --volume /opt/models:/opt/magicid/models:ro  # where recipes look for `models/...`

# No file_mounts are needed. `ray up` copies your token (~/.ray/auth_token, created if missing) to all nodes, and Ray
# rejects requests without it.
#
# A batch needs the signing certificate on the head:
#   ray rsync-up cluster/aws.yaml signing/ /opt/magicid/signing/
# For a moderation service, store the line MAGICID_MODERATION_API_KEY=... in Secrets Manager, and let both instance
# profiles read it. Then add `--env-file /home/ubuntu/moderation.env` to run_options, and this initialization command:
#   umask 077 && aws secretsmanager get-secret-value --region us-east-1 --secret-id magicid-moderation --query SecretString --output text > ~/moderation.env

initialization_commands:
  # These run on the host before the container starts.
  # Log in to the image's registry. For a registry other than ECR, replace this command; for a public one, remove it.
  - aws ecr get-login-password --region us-east-1 | docker login --username AWS --password-stdin registry.example.com
  # Copy the weights from the bucket, in both precisions. For nodes to copy only the video weights that they load, add
  # --exclude "NAME/*" here, and submit with --backbone.path=s3://bucket/models/NAME.
  - sudo mkdir -p /opt/models && sudo chown ubuntu /opt/models
  - aws s3 sync --only-show-errors s3://bucket/models /opt/models

# The image has everything installed. Without these keys, Ray would run its default commands, which need pip.
setup_commands: []
head_setup_commands: []
worker_setup_commands: []

head_node_type: head
available_node_types:
  head:
    resources: {CPU: 0}  # keeps actors off the head, where running out of memory would end every job
    node_config:
      InstanceType: m6i.xlarge  # 4 CPUs and 16 GiB for the driver (one row per identity and clip), GCS and dashboard
      # replace with an AMI that has Docker and an NVIDIA driver >= 580 (docs/runbook.md)
      ImageId: &image ami-00000000000000000
      # replace with your own group (docs/runbook.md); the one that Ray would create opens SSH to the whole internet
      SecurityGroupIds: &groups [sg-00000000000000000]
      # must start and stop instances, pass the magicid-worker role, pull the image, and read and write the bucket
      IamInstanceProfile: {Name: magicid-head}
      BlockDeviceMappings: &disk
        # The disk holds the image (12 GB), the weights (docs/recipes.md), spilled objects and logs.
        # The time estimates assume that each GPU reads its weights at 256 MiB/s, twice the default throughput.
        - {DeviceName: /dev/sda1, Ebs: {VolumeSize: 400, VolumeType: gp3, Throughput: 256, Encrypted: true}}
      # the container adds one network hop
      MetadataOptions: &metadata {HttpTokens: required, HttpPutResponseHopLimit: 2}
  gpu-spot:
    resources: {CPU: 16, GPU: 1}
    min_workers: 0
    max_workers: 13
    node_config: &gpu
      InstanceType: p5.4xlarge  # one 80 GB H100, 16 CPUs and 256 GiB of RAM; see `magicid plan --recipe wan-480p`
      ImageId: *image
      SecurityGroupIds: *groups
      IamInstanceProfile: {Name: magicid-worker}  # must pull the image, and read and write the bucket
      BlockDeviceMappings: *disk
      MetadataOptions: *metadata
      InstanceMarketOptions:
        MarketType: spot
        SpotOptions: {SpotInstanceType: one-time}  # the autoscaler replaces a reclaimed instance
  gpu-on-demand:
    resources: {CPU: 16, GPU: 1}
    min_workers: 0
    max_workers: 2  # keeps a run going while there is no spot capacity; 0 uses only spot instances
    # These start first, because Ray does not switch to another node type when EC2 rejects a launch.
    priority: 10
    node_config:
      InstanceType: p5.4xlarge
      ImageId: *image
      SecurityGroupIds: *groups
      IamInstanceProfile: {Name: magicid-worker}
      BlockDeviceMappings: *disk
      MetadataOptions: *metadata
  gpu-eight:
    resources: {CPU: 192, GPU: 8}
    min_workers: 0
    max_workers: 0  # off, so that the autoscaler cannot rent it; see "A node with eight GPUs" in docs/runbook.md
    docker:
      # Ray would give /dev/shm only the 200 GB that its object store may take, but NCCL needs shared memory too.
      worker_run_options: [--shm-size=256g]
    node_config:
      InstanceType: p5.48xlarge  # eight 80 GB H100s with NVLink, 192 CPUs and 2 TiB of RAM
      ImageId: *image
      SecurityGroupIds: *groups
      IamInstanceProfile: {Name: magicid-worker}
      BlockDeviceMappings:
        # Eight GPUs read 2 GiB/s, which exceeds gp3's limit. With these IOPS, io2 delivers up to 4,000 MiB/s.
        - {DeviceName: /dev/sda1, Ebs: {VolumeSize: 1200, VolumeType: io2, Iops: 16000, Encrypted: true}}
      MetadataOptions: *metadata

head_start_ray_commands:
  - ray stop
  # The dashboard listens on localhost only. `ray dashboard cluster/aws.yaml` and `ray submit` connect over SSH.
  # A job sizes its waves by MAGICID_MAX_GPUS, so change it together with any max_workers.
  - >-
    cd /opt/magicid && ulimit -n 65536 && export MAGICID_MAX_GPUS=15 &&
    ray start --head --port=6379 --num-cpus=0 --metrics-export-port=8080
    --dashboard-host=127.0.0.1 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - cd /opt/magicid && ulimit -n 65536 && ray start --address=$RAY_HEAD_IP:6379 --metrics-export-port=8080
