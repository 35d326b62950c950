#!/bin/sh
# Stands in for uv in the image's build. It replaces the two downloads, and passes all else to the real uv.
set -eu
case "$*" in
    "python install "*) cp -a /mnt/python "$UV_PYTHON_INSTALL_DIR" ;;
    "venv "*) PATH=$UV_PYTHON_INSTALL_DIR/bin:$PATH exec /mnt/check/uv --offline "$@" ;;
    *" --requirement "*) cp -a /mnt/check/links/. /opt/venv/lib/python3.*/site-packages/ ;;
    *) exec /mnt/check/uv --offline "$@" ;;
esac
