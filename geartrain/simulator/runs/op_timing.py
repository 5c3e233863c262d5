"""Time each operation of a task's training step by running real steps on this node."""

from __future__ import annotations

import datetime
import platform
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from geartrain.common.errors import TaskError
from geartrain.common.op_cost import OpCost
from geartrain.common.os_features import IS_POSIX
from geartrain.core.optim.shardability import reject_lbfgs
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.simulator.capture.op_cost import ZERO_COST, ExecutedOp, OpRecorder
from geartrain.simulator.compute.op_table import OpSignature, OpTimingEntry, TimingTable
from geartrain.simulator.models.tracing.meta_device import check_models_fit_in_ram

_WARMUP_STEPS = 2  # not timed: they fault in memory, select kernels and create optimizer state


@contextmanager
def use_num_threads(count: int) -> Iterator[None]:
    """Temporarily set the number of intra-op threads."""
    previous = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(previous)


def measure_op_timing_table(
    task: Task,
    batch_sizes: Sequence[int],
    repeats: int = 20,
) -> TimingTable:
    """Measure the operations of a task's training step on this node's CPU, with one thread.

        seconds of a key = median over all its calls + correction
        correction       = (median uninstrumented step time - sum of a step's medians) / operations per step

    The median is used rather than the minimum, because in training each operation sees the caches as its predecessors
    left them. The correction spreads the time between operations evenly: it removes the timer's overhead and adds that
    of Python and autograd, so the estimates sum to a real step time. A corrected time is at least a tenth of the
    measured one.

    Args:
        task: Task whose forward, backward and optimizer step are run.
        batch_sizes: Local batch sizes to measure, e.g. [16, 32].
        repeats: Steps measured per batch size, after two warm-up steps.

    Raises:
        TaskError: If `batch_sizes` is empty or `repeats` is below 1.
    """
    if repeats < 1 or not batch_sizes:
        raise TaskError(f"expected at least one batch size and one repeat, got {list(batch_sizes)} and {repeats}")
    check_models_fit_in_ram(task, 1, "use a smaller model, or a compute model other than 'measured'")
    entries: dict[OpSignature, OpTimingEntry] = {}
    with use_num_threads(1):
        for batch in batch_sizes:
            # Earlier entries win, so an operation that does not depend on the batch size keeps its time.
            entries = {**_time_ops_at_batch_size(task, batch, repeats), **entries}
    sizes = ", ".join(str(batch) for batch in batch_sizes)
    return TimingTable(
        host=f"{platform.node()} ({platform.machine()}), torch {torch.__version__}",
        date=datetime.date.today().isoformat(),
        num_threads=1,
        description=f"steps of {task.name} at {sizes} samples, median of {repeats}",
        entries=entries,
    )


def _time_ops_at_batch_size(task: Task, batch: int, repeats: int) -> dict[OpSignature, OpTimingEntry]:
    model = task.build_model(seed=0)
    optimizer = task.build_optimizer(model)
    reject_lbfgs(optimizer)
    data = [task.example_batch(batch)]

    def step() -> None:
        _train_step(task, model, optimizer, data[0])

    for _ in range(_WARMUP_STEPS):
        step()
    step_time = statistics.median(time_call(step) for _ in range(repeats))
    times: list[tuple[OpCost, float]] = []
    previous_end = _busy_seconds()

    def keep_time(op: ExecutedOp) -> None:
        nonlocal previous_end
        if op.cost is not ZERO_COST:
            # The wall time is the more precise one, unless another program interrupted the operation.
            times.append((op.cost, min(op.seconds, _busy_seconds() - previous_end)))
        previous_end = _busy_seconds()

    with OpRecorder(keep_time):
        step()
        times.clear()
        for _ in range(repeats):
            step()
    return _build_timing_entries(times, step_time, repeats)


def _train_step(task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> None:
    optimizer.zero_grad()
    task.compute_loss(model, batch).mean.backward()
    optimizer.step()


def _busy_seconds() -> float:
    """Read a clock that stands still while other programs have this thread's core. That of Windows is too coarse."""
    return time.thread_time() if IS_POSIX else time.perf_counter()


def time_call(function: Callable[[], object]) -> float:
    """Return the seconds for which a call of `function` keeps this thread busy."""
    begin = _busy_seconds()
    function()
    return _busy_seconds() - begin


def _build_timing_entries(
    times: Sequence[tuple[OpCost, float]], step_time: float, repeats: int
) -> dict[OpSignature, OpTimingEntry]:
    op_costs: dict[OpSignature, OpCost] = {}
    samples: dict[OpSignature, list[float]] = {}
    for cost, seconds in times:
        op_costs[cost.key] = cost
        samples.setdefault(cost.key, []).append(seconds)
    medians = {key: statistics.median(values) for key, values in samples.items()}
    per_step = sum(medians[key] * len(values) for key, values in samples.items()) / repeats
    correction = (step_time - per_step) * repeats / len(times)
    return {
        key: OpTimingEntry(max(medians[key] + correction, 0.1 * medians[key]), cost.flop, cost.nbytes)
        for key, cost in op_costs.items()
    }
