"""Operator costs of tensor code, recorded on meta tensors for the analytical models."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

from geartrain.common.cache import Memo
from geartrain.common.torch_compat import DispatchMode
from geartrain.perf.capture.accounting import charged_to
from geartrain.perf.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.perf.compute.compute import OpCost

ComputeTimeFn = Callable[[Sequence[OpCost]], float]
"""Function that returns the seconds a sequence of operators takes on the slowest worker."""

_COSTS = OpCostCache()
_cache: Memo[tuple[OpCost, ...]] = Memo(4096)


class _OpCostRecorder(DispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.op_costs: list[OpCost] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        op_cost = _COSTS(func, args, kwargs, out)
        if op_cost is not ZERO_COST:
            self.op_costs.append(op_cost)
        return out


def record_op_costs(run: Callable[[], object], *cache_key: Hashable) -> tuple[OpCost, ...]:
    """Return the cost of each operator that `run` executes, as the simulator would charge it.

    Args:
        run: Tensor code to execute.
        cache_key: Everything the costs depend on. If omitted, the result is not cached.
    """
    return _cache.get(cache_key, lambda: _count(run)) if cache_key else _count(run)


def _count(run: Callable[[], object]) -> tuple[OpCost, ...]:
    with charged_to(None), _OpCostRecorder() as recorder:
        run()
    return tuple(recorder.works)
