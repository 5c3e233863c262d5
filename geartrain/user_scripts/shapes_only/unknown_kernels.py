"""Stands in for a Triton or CUDA kernel in shapes-only mode: it reads and writes each of its tensors once."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.user_scripts.fake_cuda import as_cpu_view
from geartrain.user_scripts.shapes_only import storage
from geartrain.user_scripts.shapes_only.placeholder_values import record_placeholder_use


@functools.cache
def _define_operator() -> Any:
    """As an operator, the kernel is timed, captured in graphs and ends fusion like any other. Keep the library."""
    library = torch.library.Library("geartrain", "FRAGMENT")
    library.define("unknown_kernel(Tensor[] inputs, Tensor(a!)[] outputs) -> ()")
    for key in ("CPU", "Meta"):
        library.impl("unknown_kernel", lambda inputs, outputs: None, key)
    return library


def run_unknown_kernel(inputs: Sequence[Tensor], outputs: Sequence[Tensor], elementwise: bool) -> None:
    """Charge the time to read `inputs` and write `outputs`, which become placeholders."""
    _define_operator()
    if not elementwise:
        record_placeholder_use("kernel")
    if not inputs and not outputs:
        return
    # Autograd does not see a kernel's writes, so they must not count as new versions of a saved tensor.
    torch.ops.geartrain.unknown_kernel([tensor.data for tensor in inputs], [tensor.data for tensor in outputs])
    with without_dispatch_modes():
        for output in outputs:
            storage.write_placeholder(as_cpu_view(output))
