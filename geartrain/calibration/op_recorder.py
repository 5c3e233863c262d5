"""A dispatch mode that records each PyTorch operator call with its inputs, output, cost and time."""

from __future__ import annotations

import datetime
import platform
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from geartrain.common.torch_compat import DispatchMode
from geartrain.perf.capture.op_cost import OpCostCache
from geartrain.perf.compute.models import OpCost
from geartrain.perf.compute.op_table import OpSignature, OpTimingEntry, TimingTable


class ExecutedOp(NamedTuple):
    """One operator call. It references the live tensors, so keeping it keeps their memory allocated.

    Attributes:
        inputs: `(args, kwargs)`.
        input_snapshot: The result of the recorder's `snapshot` function.
        seconds: Wall-clock time of the call on the host.
    """

    func: Any
    inputs: Any
    input_snapshot: Any
    output: Any
    cost: OpCost
    seconds: float


class OpRecorder(DispatchMode):
    """Passes every operator call below autograd to `on_op`.

    Args:
        snapshot: Called with `(args, kwargs)` before the operator runs and possibly modifies them.
    """

    def __init__(self, on_op: Callable[[ExecutedOp], None], snapshot: Callable[[Any], Any] | None = None) -> None:
        super().__init__()
        self._on_op = on_op
        self._snapshot = snapshot
        self._costs = OpCostCache()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        snapshot = self._snapshot((args, kwargs)) if self._snapshot else None
        begin = time.perf_counter()
        output = func(*args, **kwargs)
        seconds = time.perf_counter() - begin
        self._on_op(
            ExecutedOp(func, (args, kwargs), snapshot, output, self._costs(func, args, kwargs, output), seconds)
        )
        return output


def build_op_timing_table(
    *, num_threads: int, description: str, entries: Mapping[OpSignature, OpTimingEntry]
) -> TimingTable:
    """Return a table of measured operator times, labeled with this host and today's date."""
    host = f"{platform.node()} ({platform.machine()}), torch {torch.__version__}"
    return TimingTable(host, datetime.date.today().isoformat(), num_threads, description, entries)
