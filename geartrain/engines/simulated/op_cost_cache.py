"""Speeds up simulation by recording the operator costs of code that repeats every step, and reusing them.

For small models, intercepting an operator in Python takes longer than running it. A region declared with
`cache_op_costs` is assumed to run the same operators each time. If the rank calls the simulator or adds time inside
it (except under `pause_op_cost_cache`), the region is always timed operator by operator.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol

from geartrain.perf.capture import compute_accounting
from geartrain.perf.capture.compute_accounting import OpCostSequence
from geartrain.perf.compute.models import OpCost

RegionRecording = tuple[OpCostSequence, ...]
"""Operator costs of code that repeats every step, with one sequence per stretch between unrecorded blocks."""

MAX_CACHED_REGIONS = 256
"""Maximum number of code regions per rank whose operator costs are cached (heuristic). Each batch shape adds some."""


class OpInterceptor(Protocol):
    """Interface of the dispatch mode through which operator costs are recorded and replayed."""

    suspended: bool
    recorded_ops: list[OpCost] | None

    def num_simulator_calls(self) -> int: ...
    def add_op_times(self, op_costs: OpCostSequence) -> None: ...
    def suspend(self) -> None: ...
    def reactivate(self) -> None: ...


class RepeatedOpCostCache:
    """Caches the operator costs of code that repeats every step, so that its operators are intercepted only once.

    Args:
        mode: The dispatch mode that intercepts the thread's operators.
    """

    def __init__(self, mode: OpInterceptor) -> None:
        self._mode = mode
        self._records: dict[Hashable, RegionRecording | None] = {}
        self.active_region: compute_accounting.CachedOpCostRegion | None = None

    def begin_region(self, key: Hashable) -> OpCostCacheContext | None:
        """Return a context manager that records the enclosed code's operator costs or reuses those cached under `key`.

        Return None if the code is inside another such context or cannot be cached.
        """
        if self.active_region is not None or self._mode.suspended:
            return None
        if key in self._records:
            record = self._records[key]
            return None if record is None else _ReplayOpCostsContext(self._mode, self, record)
        return _RecordOpCostsContext(self._mode, self, key) if len(self._records) < MAX_CACHED_REGIONS else None

    def store(self, key: Hashable, record: RegionRecording | None) -> None:
        """Cache the operator costs recorded for a repeated piece of code. None means that they cannot be reused."""
        self._records[key] = record


class OpCostCacheContext:
    """Base class for context managers that record, or reuse, the operator costs of code that repeats every step."""

    def __init__(self, mode: OpInterceptor, cache: RepeatedOpCostCache) -> None:
        self._mode = mode
        self._cache = cache

    def __enter__(self) -> None:
        self.resume_cost_reuse()

    def __exit__(self, *error: object) -> None:
        self.suspend_cost_reuse()
        if error[0] is None:
            self.end()

    def suspend_cost_reuse(self) -> None:
        """Pause recording or reusing operator costs when the `with` block ends or calls other code, such as a hook."""
        self._cache.active_region = None

    def resume_cost_reuse(self) -> None:
        """Start or resume recording, or reusing, the operator costs of code that repeats every step."""
        self._cache.active_region = self

    def end(self) -> None:
        """Finish recording or reusing operator costs, after the `with` block has exited without an error."""


class _RecordOpCostsContext(OpCostCacheContext):
    """Context manager that records operator costs the first time that a repeated piece of code runs."""

    def __init__(self, mode: OpInterceptor, cache: RepeatedOpCostCache, key: Hashable) -> None:
        super().__init__(mode, cache)
        self._key = key
        self._segments = list[OpCostSequence]()
        self._replayable = True

    def resume_cost_reuse(self) -> None:
        super().resume_cost_reuse()
        self._calls = self._mode.num_simulator_calls()
        self._mode.recorded_ops = []

    def suspend_cost_reuse(self) -> None:
        super().suspend_cost_reuse()
        recorded_ops = self._mode.recorded_ops
        self._mode.recorded_ops = None
        assert recorded_ops is not None, "the segment began with an empty list"
        self._replayable &= self._mode.num_simulator_calls() == self._calls
        self._segments.append(OpCostSequence(tuple(recorded_ops)))

    def end(self) -> None:
        self._cache.store(self._key, tuple(self._segments) if self._replayable else None)


class _ReplayOpCostsContext(OpCostCacheContext):
    """Context manager that advances the simulated clock by cached operator costs instead of intercepting operators."""

    def __init__(self, mode: OpInterceptor, cache: RepeatedOpCostCache, record: RegionRecording) -> None:
        super().__init__(mode, cache)
        self._segments = iter(record)

    def resume_cost_reuse(self) -> None:
        super().resume_cost_reuse()
        self._mode.suspend()

    def suspend_cost_reuse(self) -> None:
        super().suspend_cost_reuse()
        self._mode.reactivate()
        self._mode.add_op_times(next(self._segments))

    def end(self) -> None:
        assert next(self._segments, None) is None, "a repeated region was shorter than its recording"
