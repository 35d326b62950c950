"""Recognises the errors with which torch, CUDA and its libraries report a full GPU."""

from __future__ import annotations

import re
import sys
from types import ModuleType

from magicid.errors import GpuMemoryError, MagicIDError
from magicid.utils._causes import causes

# An allocation that CUDA or one of its libraries makes itself fails with that library's own error.
_LIBRARY_ERROR = re.compile(r"(?i:\bCUDA\b.{0,20}out of memory)|_STATUS_ALLOC_FAILED|DEVICE_ALLOCATION_FAILED")
# These have other causes too. The first two end torch's search for a convolution, which hides each attempt's error.
_AMBIGUOUS_ERROR = re.compile(
    r"unable to find an engine|Unable to find a valid cuDNN algorithm|Failed to allocate memory for requested buffer"
    r"|CU(BLAS|DNN|SOLVER)_STATUS_(NOT_INITIALIZED|INTERNAL_ERROR|EXECUTION_FAILED)"
    r"|Failed to CUDA [cm]alloc"
)
_FULL_BELOW_BYTES = 4 << 30  # an assumed upper limit for the workspace that a library asks for


def find_out_of_memory_cause(error: BaseException | None) -> BaseException | None:
    """Return the out-of-memory error in an exception's chain of causes, or None if there is none."""
    torch = sys.modules.get("torch")  # a process without torch cannot raise its errors
    for cause in causes(error):
        if isinstance(cause, GpuMemoryError) or (torch and isinstance(cause, torch.OutOfMemoryError)):
            return cause
        # The other errors of magicid may quote a user's text, such as a prompt.
        message = "" if isinstance(cause, MagicIDError) else str(cause)
        if _LIBRARY_ERROR.search(message) or (torch and _AMBIGUOUS_ERROR.search(message) and _is_gpu_full(torch)):
            return cause
    return None


def _is_gpu_full(torch: ModuleType) -> bool:
    try:
        return bool(torch.cuda.mem_get_info()[0] < _FULL_BELOW_BYTES)
    except RuntimeError, AssertionError:  # There is no working GPU, or torch was built without CUDA.
        return False
