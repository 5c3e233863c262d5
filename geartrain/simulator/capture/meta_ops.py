"""Fast paths for operators that run on meta tensors often enough to slow down a simulation."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from geartrain.simulator.capture.op_cost import ZERO_COST, estimate_op_cost
from geartrain.training.core.compute_accounting import add_simulated_op_time
from geartrain.training.core.op_cost import OpCost

_ATEN_COPY_OP = torch.ops.aten.copy_.default
_copy_costs: dict[tuple[Any, ...], OpCost] = {}
"""Cache of copy costs by shape, stride and dtype. It stays small: keys are parameter shapes."""


def copy_or_simulate_copy(target: Tensor, source: Tensor) -> None:
    """Run `target.copy_(source)`. For two meta tensors, only advance the simulated clock by the copy's time."""
    if not (target.is_meta and source.is_meta):
        target.copy_(source)
        return
    key = (target.shape, source.shape, target.stride(), source.stride(), target.dtype, source.dtype)
    op_cost = _copy_costs.get(key)
    if op_cost is None:
        op_cost = _copy_costs[key] = estimate_op_cost(_ATEN_COPY_OP, (target, source), None, target)
    if op_cost is not ZERO_COST:
        add_simulated_op_time(op_cost)
