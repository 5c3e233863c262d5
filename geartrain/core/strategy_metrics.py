"""Validates the values that a strategy logs for a step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.core.trace.rank_log import is_reserved_step_value


def checked_metrics(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return `values` with numbers in place of scalar tensors. Meta tensors have no value, and are left out.

    Raises:
        StrategyError: If a name is one that geartrain logs itself, or a tensor is not a scalar.
    """
    metrics = {}
    for name, value in values.items():
        if is_reserved_step_value(name):
            raise StrategyError(f"the strategy logs a metric named {name!r}, which is reserved; give it another name")
        if isinstance(value, Tensor) and value.numel() != 1:
            raise StrategyError(f"the strategy's metric {name!r} has the shape {tuple(value.shape)}; log one number")
        if isinstance(value, Tensor) and value.is_meta:
            continue
        if isinstance(value, Tensor | np.generic):
            value = value.item()
        metrics[name] = value
    return metrics
