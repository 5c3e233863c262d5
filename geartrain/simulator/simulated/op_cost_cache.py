"""Speeds up simulation by recording the operator costs of code that repeats, and reusing them.

For small models, intercepting an operator in Python takes longer than running it. Code is recorded under a key that
determines its operators, and later runs without interception. A forward pass has no such key, since it is the user's
code. It is always intercepted, and its trace is the key of its backward pass.

Comparing only the first steps, or trusting a promise of a static graph, would miss a branch that changes later.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from geartrain.common.compute_accounting import HOST_SYNC, OpCostSequence, is_inspecting, redirect_callbacks_to
from geartrain.common.op_cost import OpCost
from geartrain.simulator.capture.forward_trace import BackwardPass, ForwardOpTrace
from geartrain.simulator.capture.op_cost import iter_tensors
from geartrain.simulator.simulated.state import SimulationState

MAX_CACHED_REGIONS = 256
"""Maximum number of code regions per rank whose operator costs are cached (heuristic). Each batch shape adds some."""

MIN_CONCURRENT_SECONDS = 500e-6
"""Estimated real seconds from which a computation is worth handing to another core (heuristic)."""
MIN_CONCURRENT_OP_SECONDS = 10e-6
"""The same per operator. Shorter ones mostly wait for the interpreter lock (heuristic)."""
_CORE_FLOPS = 30e9
_CORE_BYTES_PER_SECOND = 5e9
"""Rates for those estimates. They are not measured, so that ranks take turns in the same order on every machine."""

_VALUE_DEPENDENT_TAGS = frozenset(
    {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape, torch.Tag.nondeterministic_seeded}
)


class OpLog:
    """The operators that a dispatch mode has seen during a recording.

    Attributes:
        depends_on_values: Whether an operator read a value, drew random numbers or returned a sparse tensor.
        has_subclasses: Whether a tensor subclass, such as DTensor, ran Python code.
    """

    def __init__(self) -> None:
        self.costs: list[OpCost] = []
        self.depends_on_values = False
        self.has_subclasses = False

    def inspect(self, func: Any, result: Any) -> None:
        """Note whether an operator makes the recording depend on tensor values."""
        is_sparse = any(tensor.layout is not torch.strided for tensor in iter_tensors(result))
        if is_sparse or not _VALUE_DEPENDENT_TAGS.isdisjoint(func.tags):
            self.depends_on_values = True


class OpInterceptor(Protocol):
    """Interface of the dispatch mode through which operator costs are recorded and replayed."""

    suspended: bool
    op_log: OpLog | None
    forward_trace: ForwardOpTrace | None

    @property
    def queues_kernels(self) -> bool: ...

    def num_simulator_calls(self) -> int: ...
    def add_op_times(self, op_costs: OpCostSequence) -> None: ...
    def is_innermost(self) -> bool: ...
    def suspend(self) -> None: ...
    def reactivate(self) -> None: ...


@dataclass(frozen=True)
class _Recording:
    """The operator costs of a region.

    Attributes:
        segments: One sequence for each stretch between the region's callbacks.
        is_concurrent: Whether other ranks run while this one computes the region.
        backward: Keeps the ids in the region's key valid.
    """

    segments: tuple[OpCostSequence, ...]
    is_concurrent: bool = False
    backward: BackwardPass | None = None


class _Recorder:
    """Records a region, which is meanwhile timed operator by operator."""

    def __init__(self, cache: RepeatedOpCostCache, mode: OpInterceptor) -> None:
        self._cache = cache
        self._mode = mode
        self._calls = 0
        self.log = OpLog()
        self.segments: list[OpCostSequence] = []
        self.called_simulator = False

    @contextmanager
    def recording(self) -> Iterator[None]:
        self._begin_segment()
        try:
            with redirect_callbacks_to(self._run_callback):
                yield
        finally:
            self._end_segment()

    def _begin_segment(self) -> None:
        self._calls = self._mode.num_simulator_calls()
        self._mode.op_log = self.log
        self._cache.in_region = True

    def _end_segment(self) -> None:
        self._cache.in_region = False
        self._mode.op_log = None
        self.called_simulator |= self._mode.num_simulator_calls() != self._calls
        self.segments.append(OpCostSequence(tuple(self.log.costs)))
        self.log.costs.clear()

    def _run_callback(self, callback: Callable[[], None]) -> None:
        self._end_segment()
        try:
            with redirect_callbacks_to(None):
                callback()
        finally:
            self._begin_segment()


class RepeatedOpCostCache:
    """One thread's cache of operator costs. See the functions of `compute_accounting` for what its methods do.

    Args:
        mode: The dispatch mode that intercepts the thread's operators.
        simulation: The simulation that the thread belongs to.
    """

    def __init__(self, mode: OpInterceptor, simulation: SimulationState) -> None:
        self._mode = mode
        self._recordings: dict[Hashable, _Recording | None] = {}
        self.in_region = False
        self._is_paused = False
        self._simulation = simulation

    def _can_cache(self) -> bool:
        mode = self._mode
        # Another mode, such as a memory tracker, has to see every operator.
        return not (self.in_region or mode.suspended) and mode.forward_trace is None and mode.is_innermost()

    def pause_interception(self) -> bool:
        # Even untimed code makes the host wait for the queued kernels when it reads a value.
        if (self._mode.queues_kernels and not is_inspecting()) or not self._can_cache():
            return False
        self._mode.suspend()
        self._is_paused = True
        return True

    def resume_interception(self) -> bool:
        if not self._is_paused:
            return False
        self._mode.reactivate()
        self._is_paused = False
        return True

    def _store(self, key: Hashable, recording: _Recording | None) -> None:
        self._recordings[key] = recording
        if len(self._recordings) > MAX_CACHED_REGIONS:
            oldest = next(iter(self._recordings))
            del self._recordings[oldest]

    @contextmanager
    def _without_interception(self) -> Iterator[None]:
        self._mode.suspend()
        self.in_region = True
        try:
            yield
        finally:
            self.in_region = False
            self._mode.reactivate()

    @contextmanager
    def cached_region(self, key: Hashable) -> Iterator[None]:
        if not self._can_cache():
            yield
        elif key not in self._recordings:
            recorder = _Recorder(self, self._mode)
            with recorder.recording():
                yield
            is_repeatable = not recorder.called_simulator and len(recorder.segments) == 1
            is_repeatable = is_repeatable and HOST_SYNC not in recorder.segments[0].items  # it may branch on a value
            self._store(key, _Recording(tuple(recorder.segments)) if is_repeatable else None)
        elif (recording := self._recordings[key]) is None:
            yield
        else:
            with self._without_interception():
                yield
            self._mode.add_op_times(recording.segments[0])

    @contextmanager
    def tracing_forward(self, model: torch.nn.Module, key: Hashable) -> Iterator[None]:
        if not self._can_cache():
            yield
            return
        self._mode.forward_trace = ForwardOpTrace(model, key)
        try:
            yield
        finally:
            self._mode.forward_trace = None

    def run_backward(self, compute: Callable[[], None], loss: Tensor, gradient: Tensor) -> None:
        trace = self._mode.forward_trace
        if trace is None:
            compute()
            return
        pool = self._simulation.compute_pool
        rank = self._simulation.scheduler.current_thread().rank
        reads_shared = pool.is_parallel and pool.note_reads(rank, trace.input_storages())
        backward = trace.backward_pass(loss, gradient)
        self._mode.forward_trace = None
        try:
            if backward is None:
                compute()
            else:
                self.run_repeated(compute, backward.key, backward, reads_shared)
        finally:
            self._mode.forward_trace = trace.following()

    def run_repeated(
        self,
        compute: Callable[[], None],
        key: Hashable,
        backward: BackwardPass | None = None,
        reads_shared: bool = False,
    ) -> None:
        if not self._can_cache():
            compute()
            return
        recording = self._recordings.get(key)
        if recording is not None:
            self._replay(compute, recording, reads_shared)
        elif key in self._recordings:
            compute()
        else:
            self._record(compute, key, backward)

    def _record(self, compute: Callable[[], None], key: Hashable, backward: BackwardPass | None) -> None:
        recorder = _Recorder(self, self._mode)
        with recorder.recording():
            compute()
        is_repeatable = not recorder.called_simulator
        if backward is not None:
            is_repeatable = is_repeatable and not recorder.log.depends_on_values and backward.is_repeatable()
        if not is_repeatable:
            self._store(key, None)
            return
        is_concurrent = (
            _is_worth_another_core(recorder.segments)
            and not recorder.log.has_subclasses
            and not self._simulation.shared_tensors
            and (backward is None or backward.is_private())
        )
        self._store(key, _Recording(tuple(recorder.segments), is_concurrent, backward))
        # A rank whose threads race, as under asynchronous gossip, must see the same events as after a replay.
        if is_concurrent and len(recorder.segments) == 1:
            self._simulation.scheduler.run_earlier_events()

    def _replay(self, compute: Callable[[], None], recording: _Recording, reads_shared: bool) -> None:
        """Compute a whole region, and then run its callbacks, each at the virtual time at which it was reached."""
        callbacks: list[Callable[[], None]] = []
        compute_all = partial(_collect_callbacks, compute, callbacks)
        first, *later = recording.segments
        if recording.is_concurrent:
            rank = self._simulation.scheduler.current_thread().rank
            with self._without_interception():
                future = self._simulation.compute_pool.start(rank, compute_all)
            try:
                if reads_shared:  # only real time passes, so the order of events is the same
                    self._simulation.compute_pool.wait_for([rank])
                self._mode.add_op_times(first)
                # This happens on one core too, so that the order of events does not depend on the machine.
                self._simulation.scheduler.run_earlier_events()
            finally:
                self._simulation.compute_pool.wait_for([rank])
            future.result()
        else:
            with self._without_interception():
                compute_all()
            self._mode.add_op_times(first)
        for callback, segment in zip(callbacks, later, strict=True):
            with torch.no_grad():  # as inside backward
                callback()
            self._mode.add_op_times(segment)


def _collect_callbacks(compute: Callable[[], None], callbacks: list[Callable[[], None]]) -> None:
    with redirect_callbacks_to(callbacks.append):
        compute()


def _is_worth_another_core(segments: list[OpCostSequence]) -> bool:
    costs = [cost for segment in segments for cost in segment.items if cost is not HOST_SYNC]
    seconds = sum(cost.flop / _CORE_FLOPS + cost.nbytes / _CORE_BYTES_PER_SECOND for cost in costs)
    return seconds >= max(MIN_CONCURRENT_SECONDS, len(costs) * MIN_CONCURRENT_OP_SECONDS)
