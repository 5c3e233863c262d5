"""Splits a model into sections (gears), and chooses each one's workers and updates per step (speed).

The choice follows the options or measured times. The top gear, number K, is the last section of the model.

    t_k     seconds of gear k's blocks for one micro-batch, forward and backward;  n_k its workers
    R*      = max(1, round(max_{k < K} t_k/n_k / (t_K/n_K)))             speed of the top gear, the others' being 1
    split   the split points and worker assignment that minimize  max_k t_k/n_k + round_trip / R

`round_trip` is the time for one micro-batch to cross all stage boundaries in both directions. Of the R micro-batches of
a step, only the first going up and the last coming down are not hidden. With speed R* and R* - 1 replay passes for the
top gear, both gears are always busy. These rules are our own, as none were published. To define speeds differently,
change `_parse_updates_per_step` and `GearPlan.update_points`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.models.tracing.sequential_blocks import as_sequential
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.perf.workload.spec import Block
from geartrain.training.authoring import Batch, Context, StrategyError, Task

MEASURED_OPTION, EVEN_SPLIT_OPTION = "measured", "even"

_TIMING_BATCH_SIZE = 8  # size of the timed micro-batch; only ratios matter, and every task has this many
_NUM_TIMING_REPEATS = 3


@dataclass(frozen=True, kw_only=True)
class GearOptions:
    """The `Gear` options that set how the model is split, and each section's workers and updates per step."""

    gears: int
    split_points: str
    speeds: str
    workers: str
    replay: int

    @property
    def needs_measurement(self) -> bool:
        """Whether any option is to be chosen from measured compute and transfer times."""
        return MEASURED_OPTION in (self.split_points, self.speeds, self.workers)


@dataclass(frozen=True, kw_only=True)
class GearPlan:
    """A split of the model into sections (gears) with their workers and update rates, in forward order.

    Attributes:
        blocks: Each gear's indices into the model's blocks.
        workers: Each gear's ranks. Gears that share a worker have equal ranges.
        speeds: Each gear's updates per step; 0 freezes it.
        replay: Extra passes of the top gear over the micro-batches of a step.
    """

    blocks: tuple[range, ...]
    workers: tuple[range, ...]
    speeds: tuple[int, ...]
    replay: int

    @property
    def num_microbatches(self) -> int:
        """The number of micro-batches per step."""
        return max(self.speeds)

    def update_points(self, gear: int, count: int) -> tuple[int, ...]:
        """Return the micro-batch counts after which a model section updates, spread evenly over `count`.

        Update u >= 1 follows micro-batch `floor(u * count / speed)`, where `speed` is the updates per step.
        """
        speed = self.speeds[gear]
        if speed >= count:
            return tuple(range(1, count + 1))
        return tuple(sorted({update * count // speed for update in range(1, speed + 1)} - {0}))

    @property
    def stages(self) -> tuple[range, ...]:
        """Ranges of consecutive model sections (gears) that run on the same workers, in forward order."""
        groups = itertools.groupby(range(len(self.blocks)), key=lambda gear: self.workers[gear])
        return tuple(range(members[0], members[-1] + 1) for _, group in groups for members in [list(group)])


@dataclass(frozen=True, kw_only=True)
class GearTimes:
    """Compute and transfer times of each model block, used to choose where to split the model across workers.

    Attributes:
        block_compute_seconds: Forward plus backward seconds of each block for one micro-batch.
        round_trip_seconds: Seconds to send each block's output to another worker and its gradient back.
    """

    block_compute_seconds: Sequence[float]
    round_trip_seconds: Sequence[float]


def check_options(options: GearOptions) -> None:
    """Raise `StrategyError` for options that are invalid for every model and number of workers."""
    gears = options.gears
    names = _split_point_names(options)
    if names is not None and len(names) != gears - 1:
        raise StrategyError(
            f"gear: split_points={options.split_points!r} gives {len(names) + 1} gears and gears={gears}; "
            f"name the first part of each "
            "gear but the bottom one, like split_points=hidden or split_points=body+head, or give even or measured"
        )
    if options.speeds == MEASURED_OPTION and options.replay:
        raise StrategyError("gear: speeds=measured chooses the replay, too; leave replay out, or give the speeds")
    if options.speeds != MEASURED_OPTION and not any(_parse_updates_per_step(options)):
        raise StrategyError(f"gear: with speeds={options.speeds} nothing is ever updated; give one gear a speed")
    if options.speeds != MEASURED_OPTION and options.replay and not _parse_updates_per_step(options)[-1]:
        raise StrategyError(
            "gear: a top gear of speed 0 learns nothing from replay; leave replay out, or give it a speed"
        )
    if options.workers not in (EVEN_SPLIT_OPTION, MEASURED_OPTION) and not all(
        _parse_dash_separated_ints("workers", options.workers, gears)
    ):
        raise StrategyError(f"gear: workers={options.workers} leaves a gear without any; give each one or more")


def check_workers(options: GearOptions, num_workers: int) -> None:
    """Raise `StrategyError` if the worker counts of the model sections do not add up to `num_workers`."""
    if options.workers in (EVEN_SPLIT_OPTION, MEASURED_OPTION):
        return
    requested = sum(_parse_dash_separated_ints("workers", options.workers, options.gears))
    if requested != num_workers:
        raise StrategyError(
            f"gear: workers={options.workers} divides {requested} workers, and there are {num_workers}.\n"
            "  give numbers that add up to them, or even or measured"
        )


def make_plan(
    options: GearOptions, blocks: Sequence[Block], num_workers: int, times: Callable[[], GearTimes]
) -> GearPlan:
    """Split a model's `blocks` into sections, and choose each section's workers and updates per step.

    Args:
        times: Returns the timings. Called only if an option is "measured".

    Raises:
        StrategyError: If the options do not fit the model or the number of workers.
    """
    if len(blocks) < options.gears:
        raise StrategyError(
            f"gear: {options.gears} gears need as many parts, and the model has {len(blocks)} that can be cut apart.\n"
            f"  use gears={len(blocks)}, or a task whose split_points() lists more parts"
        )
    splits, workers = (
        list(_candidate_model_splits(options, blocks)),
        list(_candidate_worker_assignments(options, num_workers)),
    )
    if not options.needs_measurement:
        return GearPlan(
            blocks=splits[0], workers=workers[0], speeds=tuple(_parse_updates_per_step(options)), replay=options.replay
        )
    measured_times = times()
    candidates = [
        _make_plan_with_update_rates(options, split, assignment, measured_times)
        for split in splits
        for assignment in workers
    ]
    return min(candidates, key=lambda plan: _estimate_seconds_per_microbatch(plan, measured_times))


def stage_times(plan: GearPlan, times: GearTimes) -> list[float]:
    """Return each pipeline stage's forward plus backward seconds for a single pass over one micro-batch."""
    timings = []
    for stage in plan.stages:
        own = sum(times.block_compute_seconds[block] for gear in stage for block in plan.blocks[gear])
        timings.append(own / len(plan.workers[stage[0]]))
    return timings


def _estimate_seconds_per_microbatch(plan: GearPlan, times: GearTimes) -> float:
    crossings = sum(times.round_trip_seconds[plan.blocks[stage[-1]][-1]] for stage in plan.stages[:-1])
    return max(stage_times(plan, times)) + crossings / plan.num_microbatches


def _make_plan_with_update_rates(
    options: GearOptions, blocks: tuple[range, ...], workers: tuple[range, ...], times: GearTimes
) -> GearPlan:
    """Complete a model split and worker assignment with each section's optimizer updates per step.

    With `speeds="measured"`, these are chosen from `times` so that the stages are equally busy.
    """
    base_plan = GearPlan(blocks=blocks, workers=workers, speeds=(1,) * len(blocks), replay=0)
    if options.speeds != MEASURED_OPTION:
        return GearPlan(
            blocks=blocks, workers=workers, speeds=tuple(_parse_updates_per_step(options)), replay=options.replay
        )
    seconds = stage_times(base_plan, times)
    top_speed = max(1, round(max(seconds[:-1]) / seconds[-1])) if len(seconds) > 1 and seconds[-1] else 1
    return GearPlan(blocks=blocks, workers=workers, speeds=(*base_plan.speeds[:-1], top_speed), replay=top_speed - 1)


# Parsing the options


def _split_point_names(options: GearOptions) -> list[str] | None:
    return None if options.split_points in (EVEN_SPLIT_OPTION, MEASURED_OPTION) else options.split_points.split("+")


def _parse_updates_per_step(options: GearOptions) -> list[int]:
    return _parse_dash_separated_ints("speeds", options.speeds, options.gears)


def _parse_dash_separated_ints(key: str, text: str, count: int) -> list[int]:
    """Parse a string like `1-4` into one integer per model section, in forward order."""
    pieces = text.split("-")
    if len(pieces) != count or not all(piece.isdecimal() for piece in pieces):
        also = MEASURED_OPTION if key == "speeds" else f"{EVEN_SPLIT_OPTION} or {MEASURED_OPTION}"
        raise StrategyError(
            f"gear: {key}={text!r} does not fit; give an integer for each of the {count} gears, bottom first, "
            f"like {'-'.join(['1'] * (count - 1) + ['4'])}, or {also}"
        )
    return [int(piece) for piece in pieces]


def _candidate_model_splits(options: GearOptions, blocks: Sequence[Block]) -> Iterator[tuple[range, ...]]:
    """Yield every split of the model's blocks into consecutive sections that `options.split_points` allows."""
    count, names = len(blocks), _split_point_names(options)
    if options.split_points == MEASURED_OPTION:
        for boundaries in itertools.combinations(range(1, count), options.gears - 1):
            yield _ranges_from_boundaries((0, *boundaries, count))
    elif names is None:
        yield _ranges_from_boundaries(_even_split_boundaries(count, options.gears))
    else:
        first = {block.modules[0]: index for index, block in enumerate(blocks)}
        boundaries = tuple(first.get(name, 0) for name in names)
        if list(boundaries) != sorted({*boundaries} - {0}):
            raise StrategyError(
                f"gear: split_points={options.split_points!r} must name, "
                "in order, parts at which the model can be cut: "
                f"{', '.join(list(first)[1:])}"
            )
        yield _ranges_from_boundaries((0, *boundaries, count))


def _candidate_worker_assignments(options: GearOptions, num_workers: int) -> Iterator[tuple[range, ...]]:
    """Yield every allowed assignment of workers to model sections. With too few workers, adjacent ones share."""
    gears, requested = options.gears, options.workers
    if requested not in (EVEN_SPLIT_OPTION, MEASURED_OPTION):
        check_workers(options, num_workers)
        yield _ranges_from_boundaries(
            (0, *itertools.accumulate(_parse_dash_separated_ints("workers", requested, gears)))
        )
    elif num_workers < gears:
        shared = _ranges_from_boundaries(_even_split_boundaries(gears, num_workers))
        yield tuple(range(worker, worker + 1) for worker, members in enumerate(shared) for _ in members)
    elif requested == MEASURED_OPTION:
        for boundaries in itertools.combinations(range(1, num_workers), gears - 1):
            yield _ranges_from_boundaries((0, *boundaries, num_workers))
    else:
        yield _ranges_from_boundaries(_even_split_boundaries(num_workers, gears))


def _even_split_boundaries(total: int, count: int) -> tuple[int, ...]:
    """Return the `count + 1` bounds of an even split of `total`. The first ranges take the remainder."""
    size, extra = divmod(total, count)
    return tuple(index * size + min(index, extra) for index in range(count + 1))


def _ranges_from_boundaries(ends: Sequence[int]) -> tuple[range, ...]:
    return tuple(range(begin, end) for begin, end in itertools.pairwise(ends))


# Measuring


def measure_times(ctx: Context, task: Task, blocks: Sequence[Block], dtype: torch.dtype) -> GearTimes:
    """Measure each model block's compute time on worker 0, and its output's round trip to worker 1.

    The results are broadcast to all workers.

    This runs before the first step and also advances a virtual clock. Devices and links are assumed to be homogeneous.
    """
    timings = torch.zeros(2 * len(blocks), dtype=torch.float64, device="cpu" if ctx.uses_meta_tensors else ctx.device)
    if ctx.rank == 0:
        timings[: len(blocks)] = torch.tensor(_measure_block_compute_times(ctx, task, blocks), dtype=torch.float64)
    if ctx.num_workers > 1 and ctx.rank < 2:
        for index, block in enumerate(blocks):
            probe = torch.zeros((_TIMING_BATCH_SIZE, *block.shape), dtype=dtype, device=ctx.device)
            seconds = median(_time_round_trip(ctx, probe) for _ in range(_NUM_TIMING_REPEATS))
            if ctx.rank == 0:
                timings[len(blocks) + index] = seconds
    dist.broadcast(timings, group=ctx.workers, group_src=0)
    values = timings.tolist()
    return GearTimes(block_compute_seconds=values[: len(blocks)], round_trip_seconds=values[len(blocks) :])


def _time_round_trip(ctx: Context, tensor: Tensor) -> float:
    begin, back = ctx.clock.now(), torch.empty_like(tensor)
    if ctx.rank == 0:
        wait_all(post_send(tensor, 1, ctx.workers))
        wait_all(post_recv(back, 1, ctx.workers))
    else:
        wait_all(post_recv(back, 0, ctx.workers))
        wait_all(post_send(tensor, 0, ctx.workers))
    return ctx.clock.now() - begin


def _measure_block_compute_times(ctx: Context, task: Task, blocks: Sequence[Block]) -> list[float]:
    """Return each block's median forward plus backward seconds, after one warm-up run."""
    with uncharged():
        model = task.build_model(ctx.seed).to(ctx.device)
        batch = task.example_batch(_TIMING_BATCH_SIZE).to(ctx.device)
    activations, seconds = batch.inputs, []
    for index, block in enumerate(blocks):
        module = as_sequential(model, block.modules)
        inputs = activations.detach().requires_grad_(index > 0)
        leaves = [p for p in module.parameters() if p.requires_grad] + ([inputs] if index else [])
        timings = []
        for _ in range(_NUM_TIMING_REPEATS + 1):
            begin = ctx.clock.now()
            if index == len(blocks) - 1:
                activations = task.compute_loss(module, Batch.pair(inputs, batch.targets, 1.0)).mean
            else:
                activations = module(inputs)
            if leaves:
                torch.autograd.grad(activations, leaves, torch.ones_like(activations), allow_unused=True)
            timings.append(ctx.clock.now() - begin)
        seconds.append(median(timings[1:]))
    return seconds
