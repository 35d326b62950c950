#!/bin/sh
# Stands in for uv in the image's build. It replaces the two downloads, and passes all else to the real uv.
set -eu
case "$*" in
    "python install "*) mkdir -p "$UV_PYTHON_INSTALL_DIR" ;;
    *" --requirement "*) cp -a /mnt/check/links/. /opt/venv/lib/python3.11/site-packages/ ;;
    *) exec /mnt/check/uv --offline "$@" ;;
esac
