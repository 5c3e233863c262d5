"""Counts what a strategy allocates in a run on meta tensors, on the device and on the host."""

from __future__ import annotations

from typing import Any

from geartrain.comm.host_memory import is_working_on_host
from geartrain.core.model.analysis.allocations import AllocationTracker


class Footprint(AllocationTracker):
    """Tracks device memory.

    Attributes:
        host: Tracks the offloaded state.
    """

    def __init__(self) -> None:
        super().__init__()
        self.host = AllocationTracker()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if is_working_on_host():
            return self.host.__torch_dispatch__(func, types, args, kwargs)
        return super().__torch_dispatch__(func, types, args, kwargs)
