"""What the stand-in cannot do: what the script did, and what to change."""

from __future__ import annotations

import re
import sys
from typing import Any

from geartrain.common.errors import ScriptError
from geartrain.common.usercode.stack_frames import innermost

_OWN_KERNELS = (
    (
        r"No module named 'flash_attn",
        "torch.nn.functional.scaled_dot_product_attention computes the same; where the script can be told to use that, "
        "modules of this name that have only the names it imports are enough",
    ),
    (
        r"No module named 'triton|active drivers",
        "use PyTorch's own operations, or run Triton's kernels by its interpreter",
    ),
    (r"No module named '(apex|transformer_engine|xformers|fused_\w+)", "use the modules of torch.nn and torch.optim"),
    (r"No module named '(cupy|pycuda|numba\.cuda|bitsandbytes)", "use PyTorch's own operations"),
    (r"CUDA_HOME|nvcc|\.cu\b", "use PyTorch's own operations instead of kernels in CUDA"),
)
"""What an error says of kernels that only a GPU can run -> the way round."""


def advice(said: str) -> str:
    """What to change in a script that failed for want of a real GPU; nothing for any other error."""
    for pattern, change in _OWN_KERNELS:
        if re.search(pattern, said):
            return f"  it uses custom kernels, which need a real GPU\n  change:  {change}"
    return ""


def refused(name: str, does: str, change: str) -> type:
    """A class that cannot be made, for a script may name it in annotations."""

    def refuse(cls: type, *args: Any, **kwargs: Any) -> None:
        raise ScriptError(text(does, change))

    return type(name, (), {"__new__": refuse})


def text(does: str, change: str) -> str:
    """The message for something that the script does."""
    return (
        f"the script {does}, which needs a real GPU\n      {innermost(sys._getframe(1))}\n"
        f"  change:  {change}; or run it where there is a GPU"
    )
