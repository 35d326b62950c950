"""magicid trains one personal video adapter (a LoRA) per person from reference photos.

This package is the library, and `magicid.api` is its entry point. It imports neither Ray nor a web framework: the Ray
job is in `ray_jobs` and the endpoint in `serve`. Data flows one way:
Identity + Prompt -> Clip -> Rewards -> Pair -> Adapter -> Video.
"""

import os

from magicid import moved
from magicid.version import VERSION

__version__ = VERSION

moved.install()

from magicid.utils import _notebooks, _proxies  # noqa: E402  # The import hook must come first.

_notebooks.drop_missing_plot_backend()
_proxies.bypass_for_own_hosts()

# CUDA would number the fastest GPU first, unlike nvidia-smi, from which magicid plans. It reads this only once.
os.environ.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
