"""Times copies between meta tensors, which are frequent enough to slow down a simulation."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from geartrain.common.compute_accounting import OpTimeAccumulator
from geartrain.common.op_cost import OpCost
from geartrain.simulator.capture.op_cost import ZERO_COST, estimate_op_cost

_ATEN_COPY_OP = torch.ops.aten.copy_.default
_copy_costs: dict[tuple[Any, ...], OpCost] = {}
"""Cache of copy costs by shape, stride and dtype. It stays small: keys are parameter shapes."""


def add_copy_cost(account: OpTimeAccumulator, target: Tensor, source: Tensor) -> None:
    """Report the cost of `target.copy_(source)` to `account`."""
    key = (target.shape, source.shape, target.stride(), source.stride(), target.dtype, source.dtype)
    op_cost = _copy_costs.get(key)
    if op_cost is None:
        op_cost = estimate_op_cost(_ATEN_COPY_OP, (target, source), None, target)
        _copy_costs[key] = op_cost
    if op_cost is not ZERO_COST:
        account.add_op_time(op_cost)
