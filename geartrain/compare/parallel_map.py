"""`parallel_map`, which runs independent trainings on several cores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from geartrain.simulator.simulated.host_gpus import can_use_torch_after_fork

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_inherited_calls: dict[int, Callable[[], Any]] = {}


def usable_processes(processes: int) -> int:
    """Return `processes`, or 1 where a fork cannot use PyTorch: outside Linux, and on a machine with a GPU."""
    return processes if processes > 1 and can_use_torch_after_fork() else 1


def parallel_map(function: Callable[[_Item], _Result], items: Sequence[_Item], processes: int) -> list[_Result]:
    """Return `function` of each item, in order, computed in up to `usable_processes(processes)` forks.

    Only results and exceptions are pickled, so `function` may be a closure. Its changes to memory may be lost.
    """
    processes = usable_processes(min(processes, len(items)))
    if processes == 1:
        return [function(item) for item in items]

    from geartrain.compare.process_pool import ProcessPool  # POSIX only

    calls = {index: partial(function, item) for index, item in enumerate(items)}
    pool = ProcessPool(processes, lambda: _inherited_calls.update(calls))
    try:
        return list(pool.map(_call_inherited, calls))
    finally:
        pool.shutdown(cancel_futures=True)


def _call_inherited(index: int) -> Any:
    return _inherited_calls[index]()
