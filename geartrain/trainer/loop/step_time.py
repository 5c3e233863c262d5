"""Measures how long each worker computes in a step, so that unequal workers can get unequal shares of the batch."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import has_batch_norm, is_builtin
from geartrain.core.task.initial_model import free_initial_model, initial_model
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.rng import fork_rng

_MEASURED_SECONDS = 1.0
_MIN_SECONDS = 1e-9

_CPU_MATRIX_SIZE = 512
_GPU_MATRIX_SIZE = 4096
_MATMUL_FRACTION = 0.6  # of a large model's step; assumed


def measure_step_times(ctx: Context, task: Task, num_samples: int) -> list[float]:
    """Return each worker's seconds for a forward and a backward pass over `num_samples` samples, in rank order.

    All workers call this at the same point, and get the same list. It takes about a second, or two passes. The
    training's weights, buffers, random numbers and data order stay as they are. Call it before the strategy builds its
    model, or the device must have room for both.

    Raises:
        ConfigurationError: If the whole model does not fit on a worker's device.
    """
    try:
        with fork_rng(ctx.seed), loss_group(None):
            own_seconds = _time_task(ctx, task, num_samples)
    except torch.OutOfMemoryError as error:
        raise ConfigurationError(
            "to measure its speed, worker {} runs the whole model on {} sample(s), and has too little memory for that\n"
            "  give {}, or more micro-batches",
            ctx.rank,
            num_samples,
            Option("batch_split", "equal"),
        ) from error
    if ctx.has_own_gpu:
        torch.cuda.empty_cache()

    seconds = torch.zeros(ctx.num_workers, device=ctx.device)
    seconds[ctx.rank] = max(own_seconds, _MIN_SECONDS)
    if not seconds.is_mps:  # which has one worker, and no backend
        dist.all_reduce(seconds, group=ctx.workers)
    return seconds.tolist()


def estimate_step_time(ctx: Context, flop: float, dtype: torch.dtype) -> float:
    """Return this worker's seconds for a step of `flop` operations, from its speed at multiplying matrices.

    This is for a step that does not fit on the device as a whole.
    """
    return flop / (_MATMUL_FRACTION * measure_matmul_rate(ctx, dtype))


def measure_matmul_rate(ctx: Context, dtype: torch.dtype) -> float:
    """Return the FLOP per second at which this worker multiplies large matrices. It takes about a second."""
    size = _CPU_MATRIX_SIZE if ctx.device.type == "cpu" else _GPU_MATRIX_SIZE
    matrix = torch.full((size, size), 1 / size, dtype=dtype, device=ctx.device)

    def multiply() -> None:
        torch.mm(matrix, matrix)

    return 2 * size**3 / max(time_repeatedly(ctx, multiply), _MIN_SECONDS)


def _time_task(ctx: Context, task: Task, num_samples: int) -> float:
    with untimed():
        model = initial_model(task, ctx.seed).to(ctx.device)
        # Passes leave no traces in a built-in model, other than gradients and the statistics of batch norm.
        if not is_builtin(task) or task.kind is not None or has_batch_norm(model):
            free_initial_model()
        batch = task.example_batch(num_samples).to(ctx.device)

    def forward_backward() -> None:
        model.zero_grad()
        task.compute_loss(model, batch).mean.backward()

    # Workers that share a processor or its memory slow each other down, so they must be timed together.
    dist.barrier(group=ctx.workers)
    seconds = time_repeatedly(ctx, forward_backward)
    model.zero_grad()
    return seconds


def time_repeatedly(ctx: Context, function: Callable[[], None]) -> float:
    """Return the mean seconds of `function` on this rank, after a warm-up.

    The median would miss the pauses of a node that is throttled, or busy with other work.
    """
    seconds = _time_once(ctx, function)
    if ctx.control_plane.has_virtual_clock:
        return seconds
    # That call loaded kernels and read mapped weights. However long it took, the next ones may be much shorter.
    total = 0.0
    repeats = 0
    while total < _MEASURED_SECONDS:
        total += _time_once(ctx, function)
        repeats += 1
    return total / repeats


def _time_once(ctx: Context, function: Callable[[], None]) -> float:
    stopwatch = ctx.stopwatch()
    stopwatch.start()
    function()
    stopwatch.stop()
    return float(stopwatch)
