"""Error messages and workarounds for features that the fake CUDA device does not support."""

from __future__ import annotations

import re
import sys
from typing import Any

from geartrain.common.errors import ScriptError
from geartrain.common.usercode.stack_frames import innermost_user_location

_CUSTOM_KERNEL_HINTS = (
    (r"No module named 'triton", "install the package triton, which needs no GPU for that"),
    (r"No module named '(bitsandbytes|pynvml)|nvidia-ml-py", "install that package, which needs no GPU for that"),
    (r"No module named '(cupy|pycuda|numba\.cuda)", "use PyTorch's own operations"),
    (r"Could not run '(?!aten::)\w+::.*'CPU' backend", "register a CPU kernel for it, or use PyTorch's own operations"),
    (r"NVML", "turn GPU monitoring off; only its common queries are simulated"),
    (r"CUDA_HOME|nvcc|\.cu\b", "use PyTorch's own operations instead of kernels in CUDA"),
)
"""Pairs of (error pattern, workaround) for libraries whose kernels need a real GPU."""


class TooManyGpusError(ScriptError):
    """Raised when a script uses every GPU of its node, but fewer ranks are simulated there."""


class DataParallelError(TooManyGpusError):
    """Raised when a script's own code runs `nn.DataParallel` on several GPUs."""


def is_too_few_ranks_error(error: Exception) -> bool:
    """Return whether a script failed because it, FSDP's hybrid sharding or Lightning needs a rank per visible GPU."""
    pattern = r"'group_size' \(\d+\) must not exceed the world size|You set `devices=\d+` and `num_nodes"
    return isinstance(error, TooManyGpusError) or bool(re.search(pattern, str(error)))


def suggest_workaround(message: str) -> str:
    """Return a workaround if the error message shows that a real GPU is needed, otherwise ""."""
    for pattern, suggestion in _CUSTOM_KERNEL_HINTS:
        if re.search(pattern, message):
            return f"  this code needs a real GPU\n  change:  {suggestion}"
    return ""


def reject_unsupported_options(function: str, options: dict[str, Any]) -> None:
    """Raise `ScriptError` if any of the `options`, which the fallback for `function` lacks, is turned on."""
    for name, value in options.items():
        if value is not None and (not isinstance(value, int | float) or value):
            raise ScriptError(unsupported_message(f"passes {name} to {function}", f"leave out {name}"))


def unsupported_message(action: str, suggestion: str) -> str:
    """Format the error for an unsupported `action`, with its source location and a suggestion."""
    return (
        f"the script {action}, which needs a real GPU\n      {innermost_user_location(sys._getframe(1))}\n"
        f"  change:  {suggestion}; or run it where there is a GPU"
    )
