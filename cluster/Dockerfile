# The image for every Ray node: head, workers, job submitter and endpoint.
#
#   docker build -f cluster/Dockerfile -t registry.example.com/magicid:0.12.0 . \
#     --build-arg MAGICID_COMMIT="$(git rev-parse --short=12 HEAD)"
#
# The three stages install the locked packages (slow, but rebuilt only when the lock file changes), install magicid, and
# assemble the final image. The image contains no weights and no secrets: models are mounted at /opt/magicid/models, and
# credentials come from the environment.

ARG CUDA=nvidia/cuda:13.0.2-base-ubuntu24.04
# The "base" variant above provides only the driver interface, because PyTorch's wheels bring their own CUDA libraries.
# Those are CUDA 13.2 and run with every CUDA 13 driver (>= 580), whereas a 13.2 base image would reject the older
# drivers.

FROM ${CUDA} AS packages
COPY --from=ghcr.io/astral-sh/uv:0.14.1 /uv /usr/local/bin/uv
ENV UV_PYTHON_INSTALL_DIR=/opt/python UV_LINK_MODE=copy UV_COMPILE_BYTECODE=1 UV_NO_CACHE=1
# DS_BUILD_OPS=0 skips DeepSpeed's CUDA kernels, which magicid does not use.
RUN uv python install 3.14 && uv venv --python 3.14 /opt/venv
COPY cluster/requirements.lock /tmp/requirements.lock
RUN DS_BUILD_OPS=0 uv pip install --python /opt/venv/bin/python --no-deps --require-hashes --build-constraints /tmp/requirements.lock --requirement /tmp/requirements.lock
# With `--build-arg FACES_ON_GPU=true`, onnxruntime's GPU build of the locked version replaces it. The extra `cuda` adds
# cuRAND, which torch does not bring. The lock has no hashes for these two packages.
ARG FACES_ON_GPU=false
RUN if [ "$FACES_ON_GPU" = true ]; then \
        version="$(sed -n 's/^onnxruntime==\([^ ]*\).*/\1/p' /tmp/requirements.lock)" \
        && uv pip uninstall --python /opt/venv/bin/python onnxruntime \
        && uv pip install --python /opt/venv/bin/python "onnxruntime-gpu[cuda]==$version"; \
    fi

FROM packages AS code
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY cluster/slurm cluster/slurm
COPY magicid magicid
COPY ray_jobs ray_jobs
COPY serve serve
# The build context has no repository, so the commit is an argument.
ARG MAGICID_COMMIT
# Install magicid into its own folder, so that a code change produces a layer of megabytes instead of gigabytes.
RUN uv pip install --python /opt/venv/bin/python --no-deps --no-build-isolation --target /opt/magicid/code .

FROM ${CUDA}
ARG MAGICID_COMMIT
LABEL org.opencontainers.image.title="magicid" \
      org.opencontainers.image.version="0.12.0" \
      org.opencontainers.image.revision="${MAGICID_COMMIT}" \
      org.opencontainers.image.licenses="Apache-2.0"
# KubeRay's probes and the health check below need wget. With `ray up`, the head sets up its workers with rsync and
# openssh-client. onnxruntime and scipy need libgomp1 (OpenMP). Triton and Inductor need g++ if compilation is enabled.
# The user is Ubuntu's default user (UID 1000), renamed. With `ray up`, the files that Ray mounts, including the token,
# are readable only by that UID. Any other UID, such as OpenShift's, has the group 0, which may write the same folders.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates g++ libgomp1 openssh-client rsync wget \
    && rm -rf /var/lib/apt/lists/* \
    && usermod --login magicid --home /home/magicid --move-home ubuntu && groupmod --new-name magicid ubuntu \
    && install --directory --owner magicid --group 0 --mode 775 /home/magicid /opt/magicid /opt/magicid/models
COPY --from=packages /opt/python /opt/python
COPY --from=packages /opt/venv /opt/venv
COPY --from=code /opt/magicid/code /opt/magicid/code
# `ray up` reads HOME from the image to resolve `~` before a container exists.
# PATH keeps the base image's folders, because GKE mounts nvidia-smi in one of them, /usr/local/nvidia/bin.
# PyTorch asks for the user's name, which another UID has only through USER.
ENV HOME=/home/magicid \
    USER=magicid \
    PATH=/opt/venv/bin:/opt/magicid/code/bin:${PATH} \
    PYTHONPATH=/opt/magicid/code \
    PYTHONUNBUFFERED=1 \
    RAY_USAGE_STATS_ENABLED=0 \
    RAY_AUTH_MODE=token \
    HF_HUB_OFFLINE=1 \
    TOKENIZERS_PARALLELISM=false \
    OMP_WAIT_POLICY=PASSIVE
# `ray up` runs its commands in login shells, which reset PATH.
RUN printf 'export PATH=%s\n' "$PATH" > /etc/profile.d/magicid.sh
# The user is numeric so that Kubernetes can verify runAsNonRoot.
USER 1000
# Ray's processes and jobs run in this folder. Recipes refer to weights as `models/...`, relative to it.
WORKDIR /opt/magicid
# GCS, dashboard and job submission, endpoint, metrics
EXPOSE 6379 8265 8000 8080
# This health check is for nodes started by `ray up`. Like KubeRay's probes, it asks Ray's agent about this node's
# raylet (and the GCS on the head). A container that does not run `ray start` shows as "unhealthy", which has no effect.
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s --retries=4 \
    CMD wget --quiet --tries=1 --timeout=5 --output-document=- http://127.0.0.1:52365/api/local_raylet_healthz | grep -q success
CMD ["magicid", "--help"]
