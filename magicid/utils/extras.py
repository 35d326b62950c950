"""The pip commands that install optional dependencies.

They name each dependency directly, so they work whether magicid was installed from a checkout, a wheel or an image.
"""

from __future__ import annotations

PACKAGES = {
    "s3": "s3fs",
    "gcs": "gcsfs",
    "tracing": "opentelemetry-exporter-otlp-proto-http",
    "tensorboard": "tensorboardX",
    "mlflow": "mlflow-skinny",
    "wandb": "wandb",
    "postgres": "psycopg[binary]",
}
"""The package that each extra in pyproject.toml installs."""
VBENCH = "pip install --no-deps vbench==0.1.5 decord easydict"
"""VBench cannot be an extra, because it requires older libraries than magicid does."""


def install(extra: str) -> str:
    """Return the command that installs the package of an extra."""
    package = PACKAGES[extra]
    return f"pip install '{package}'" if "[" in package else f"pip install {package}"
