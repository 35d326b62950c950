#!/usr/bin/env bash
# Regenerates the two lock files from pyproject.toml. requirements.lock has the image's packages, and
# requirements-dev.lock has the additional packages for development. They cover Linux, and macOS where wheels exist.
#
#   bash cluster/lock.sh                          keep locked versions, add new packages and drop unused ones
#   bash cluster/lock.sh --upgrade                upgrade every package
#   bash cluster/lock.sh --upgrade-package ray    upgrade one package
set -euo pipefail
cd "$(dirname "$0")/.."
image=cluster/requirements.lock dev=cluster/requirements-dev.lock

# insightface depends on opencv-python, which needs desktop libraries (libGL). opencv-python-headless provides the same
# module. The locks are installed with --no-deps, so omitting opencv-python here keeps it out of the environment.
compile() {
  .venv/bin/uv pip compile pyproject.toml cluster/requirements.in --extra s3 --extra gcs --extra postgres --extra tracing \
    --extra tensorboard --universal --python-version "$(<.python-version)" --no-emit-package opencv-python \
    --generate-hashes --no-annotate --custom-compile-command "bash cluster/lock.sh" --quiet "$@"
}

compile --output-file "$image" "$@"
read -ra shared <<<"$(sed -nE 's/^([a-z0-9._-]+)==.*/--no-emit-package=\1/p' "$image" | tr '\n' ' ')"
compile --extra dev --constraint "$image" "${shared[@]}" --output-file "$dev" "$@"
