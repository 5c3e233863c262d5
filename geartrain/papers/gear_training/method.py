"""Gear training: a pipeline whose model chunks, called gears, are updated at different rates.

    Gear                         the settings, from which it builds a schedule of passes and optimizer steps
    MultiratePipelineWorker      runs a rank's part of that schedule on `geartrain.papers.shared.uneven_pipeline`
    MultiratePipelineOptimizer   averages and applies the gradients of one gear

The schedule is in `schedule.py`. `cost.py` times it, and `planning.py` chooses the split, the workers and the speeds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Annotated, Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Equivalence
from geartrain.core.gradients.loss_scaler import LossScaler
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Range
from geartrain.core.stateful import Stateful
from geartrain.core.strategy import Paper, Roles
from geartrain.core.strategy_api import Batches, Context, StepResult, Task, Worker
from geartrain.papers.gear_training import planning
from geartrain.papers.gear_training.cost import MultiratePipelineCost
from geartrain.papers.gear_training.schedule import MultiratePipelineSchedule
from geartrain.papers.shared.uneven_pipeline.cost import Ranks, WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.executor import PipelineStepExecutor
from geartrain.papers.shared.uneven_pipeline.gradient_sync import LossSums, ReplicatedParameters
from geartrain.papers.shared.uneven_pipeline.pass_order import Pass
from geartrain.papers.shared.uneven_pipeline.stage_model import StageModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement, split_sample_ranges
from geartrain.papers.shared.uneven_pipeline.strategy import UnevenPipelineClaims, UnevenPipelineStrategy
from geartrain.papers.shared.uneven_pipeline.worker import StageWorker
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.workload.pipeline_chunks import block_indices_by_chunk, format_split_points
from geartrain.strategies.data_parallel.ddp import DDP


@dataclass(frozen=True, kw_only=True)
class Gear(CostBasedChoice, UnevenPipelineStrategy):
    """Splits the model into consecutive chunks (gears), each with its own workers, optimizer and update rate.

        speeds=1-R, for the R micro-batches of a global batch:
        first gear   forward on each micro-batch;  send its activations without waiting
        last gear    for each micro-batch:  loss, backward, send the activations' gradient;  optimizer step
        first gear   backward as the gradients arrive;  one optimizer step with their mean

    Differs from the paper: only its abstract could be read, which says that the parts of a model are trained separately
    at different speeds. Everything else is our design. `cached_gear` is a second reading.

    Args:
        gears: number of gears, 2 to 1024. With fewer workers than gears, adjacent gears share a worker.
        split_points: first module of each gear but the first, joined by +; none: chosen by the cost model. Each
            gear must have trainable weights, unless its speed is 0.
        speeds: optimizer steps of each gear per global batch, in forward order, like `1-4` or `4-1`; 0 freezes a gear;
            none: the cost model chooses 2, 4 or 8 for the last gear, and the others have 1.
        workers: number of data-parallel workers of each gear, like `7-1`; none: chosen by the cost model.

    Costs, per step and split point: the activations of the global batch forward, and their gradients back unless all
    earlier gears are frozen. A gear with several workers all-reduces its own gradients at each of its updates. Weights
    that are tied between gears are all-reduced and updated once per step.

    Use it for a compute-heavy encoder below a head that is cheap to run but has many parameters, or that gains from
    more updates. It accepts the same models as `pipeline`. Each gear clips its own gradient. The last gear steps on
    smaller batches, so tune the learning rate again.

    Example:
        >>> str(Gear(split_points="hidden", speeds="1-4"))
        'gear:split_points=hidden,speeds=1-4'
    """

    name = "gear"
    summary = "a model split into parts that are updated at different rates"
    paper = Paper(
        title="Gear Training: A new way to implement high-performance model-parallel training",
        authors="Hao Dong, Shuai Li, Dongchang Xu, Yi Ren, Di Zhang",
        year=2018,
        venue="arXiv 1806.03925",
        section="abstract: the model split, its parts trained separately at different speeds; all else is our choice",
    )
    effect = "asynchronous"

    gears: Annotated[int, Range(2, 1024)] = 2
    split_points: str | None = None
    speeds: str | None = None
    workers: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.split_points is not None and len(self.split_point_names) != self.gears - 1:
            raise StrategyError(
                f"gear: split_points={self.split_points} does not give {self.gears} gears; name the first module of "
                "each gear but the first, joined by +"
            )
        speeds = self.parse_per_stage_option("speeds")
        if not any(speeds):
            raise StrategyError(
                f"gear: with speeds={self.speeds} nothing is ever updated; give at least one gear a nonzero speed"
            )
        if not all(self.parse_per_stage_option("workers")):
            raise StrategyError(
                f"gear: workers={self.workers} leaves a gear without workers; give each gear at least one"
            )

    @property
    def split_point_names(self) -> tuple[str, ...]:
        """The names of the modules at which the model is split."""
        if not self.split_points:
            return ()
        return tuple(self.split_points.split("+"))

    def parse_per_stage_option(self, option: Literal["speeds", "workers"]) -> tuple[int, ...]:
        """Parse an option like `1-4` into one integer per pipeline stage. If it is unset, return its lowest choice."""
        text = getattr(self, option)
        if text is None and option == "speeds":
            return planning.speeds_with_ratio(self.gears, planning.SPEED_RATIOS[0])
        if text is None:
            return (1,) * self.gears
        values = text.split("-")
        if len(values) != self.gears or not all(value.isdecimal() for value in values):
            raise StrategyError(
                f"gear: {option}={text!r} is invalid; give an integer for each of the {self.gears} gears in forward "
                f"order, like {'1-' * (self.gears - 1)}4, or change gears="
            )
        return tuple(int(value) for value in values)

    @property
    def freezes_weights(self) -> bool:
        return 0 in self.parse_per_stage_option("speeds")

    def roles(self, num_workers: int) -> Roles:
        total = sum(self.parse_per_stage_option("workers"))
        if self.workers and total != num_workers:
            raise StrategyError(f"gear: workers={self.workers} adds up to {total}, but there are {num_workers} workers")
        return Roles()

    def build_schedule(self, num_workers: int) -> MultiratePipelineSchedule:
        """Return the pipeline schedule for these options. Unset worker counts are equal for all stages."""
        self.roles(num_workers)  # raises if the options do not fit the number of workers
        ranks: list[Ranks]
        if self.workers:
            bounds = accumulate(self.parse_per_stage_option("workers"), initial=0)
            ranks = [tuple(range(start, stop)) for start, stop in pairwise(bounds)]
        elif num_workers < self.gears:  # adjacent gears share a worker
            ranks = [(gear * num_workers // self.gears,) for gear in range(self.gears)]
        else:
            ranks = [tuple(replicas) for replicas in split_sample_ranges(num_workers, self.gears)]
        return MultiratePipelineSchedule(ranks=tuple(ranks), speeds=self.parse_per_stage_option("speeds"))

    def chunk_layout(self, num_workers: int) -> PipelineChunkPlacement:
        return self.build_schedule(num_workers).chunk_layout(self.split_point_names)

    def _list_model_splits(self, workload: Workload, speeds: tuple[int, ...]) -> list[tuple[range, ...]]:
        """Return the splits that the options allow. Raises `StrategyError` if a gear would have nothing to train."""
        users = planning.blocks_of_trainable_parameters(workload)
        if self.split_points:
            chunks = block_indices_by_chunk(workload, self.split_point_names)
            idle_gear = planning.find_idle_gear(chunks, speeds, users)
            if idle_gear is not None:
                raise _idle_gear_error(idle_gear)
            return [chunks]
        self._check_splittable(workload, self.gears)
        splits = planning.list_model_splits(workload, speeds)
        if not splits:
            names = [workload.blocks[index].modules[0] for index in sorted(set().union(*users))]
            raise StrategyError(
                f"gear cannot split {workload.name} so that each of {self.gears} gears has weights to train: they are "
                f"all in {', '.join(names)}.\n  train more layers, use fewer gears, or use ddp or pipeline"
            )
        return splits

    def _list_candidate_plans(
        self, workload: Workload, num_workers: int, batch: int
    ) -> list[planning.MultiratePipelinePlan]:
        """Return the candidate model splits, worker counts and per-stage update rates that the options allow."""
        schedule = self.build_schedule(num_workers)
        model_splits = self._list_model_splits(workload, schedule.speeds)
        if self.workers or num_workers < self.gears:
            rank_assignments = [schedule.ranks]
        else:
            rank_assignments = planning.list_rank_assignments(num_workers, self.gears)

        schedules = [replace(schedule, ranks=ranks) for ranks in rank_assignments]
        if not self.speeds:
            schedules = planning.list_schedules_with_unequal_speeds(schedules, batch)
        plans = []
        for candidate in schedules:
            for chunks in model_splits:
                plans.append(planning.MultiratePipelinePlan(chunks, candidate))
        return plans

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Gear:
        if workload is None:
            return self
        plans = self._list_candidate_plans(workload, placement.num_workers, batch)
        plan = planning.choose_pipeline_plan(plans, workload, placement, batch, compute_model)
        workers = None  # gears that share workers cannot be written as a count per gear
        if placement.num_workers >= self.gears:
            workers = "-".join(str(len(ranks)) for ranks in plan.schedule.ranks)
        return replace(
            self,
            split_points=format_split_points(workload, plan.chunks),
            speeds="-".join(str(speed) for speed in plan.schedule.speeds),
            workers=workers,
        )

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        if task.max_grad_norm is None:
            return ()
        return ("each gear clips its own gradient to max_grad_norm; pipeline clips that of the whole model",)

    def bind(self, ctx: Context, task: Task) -> Worker:
        schedule = self.build_schedule(ctx.num_workers)
        return MultiratePipelineWorker(ctx, task, self.chunk_layout(ctx.num_workers), schedule)


@describes(Gear)
class GearCostModel(CostModel):
    """The cost of a step of `gear`."""

    strategy: Gear

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        schedule = resolved.build_schedule(placement.num_workers)
        num_microbatches = min(schedule.num_microbatches, batch)
        costs = WorkloadStageCostModel(workload, placement, batch, num_microbatches, compute_model)
        chunks = block_indices_by_chunk(workload, resolved.split_point_names)
        model = MultiratePipelineCost(costs, chunks, schedule)
        note = f"runs as {resolved}"
        if num_microbatches < schedule.num_microbatches:
            note += f"; but with a batch of {batch}, no gear can have a speed above {batch}"
        return replace(model.step_cost(), notes=(note,))


@describes(Gear)
class GearClaims(UnevenPipelineClaims):
    """The results that `gear` must reproduce."""

    strategy: Gear

    def equivalences(self) -> tuple[Equivalence, ...]:
        strategy = self.strategy
        lockstep = Gear(speeds="1-1")
        # A run has its split and workers filled in. It counts as exact only if a claim names those very options.
        if set(strategy.parse_per_stage_option("speeds")) == {1} and strategy != lockstep:
            return (Equivalence(strategy, "close", DDP(), tolerance=1e-5),)
        return (Equivalence(lockstep, "close", DDP(), num_workers=2, needs_linear_optimizer=True, tolerance=1e-5),)


def _idle_gear_error(gear: int) -> StrategyError:
    return StrategyError(
        f"gear: this split leaves gear {gear + 1} without a trainable weight.\n"
        "  give split_points that lie between trainable layers, or give that gear the speed 0"
    )


class MultiratePipelineWorker(StageWorker):
    """Trains pipeline stages that all process the same global batch, but step their optimizers at different rates.

    Weights that are tied between stages have an optimizer of their own, which steps once per global batch.
    """

    def __init__(self, ctx: Context, task: Task, layout: PipelineChunkPlacement, schedule: MultiratePipelineSchedule):
        super().__init__(ctx, task, layout)
        self._schedule = schedule
        if layout.split_points:
            parts = [f"the layers before `{layout.split_points[0]}`"]
            parts += [f"those from `{name}`" for name in layout.split_points]
            gears_text = "; ".join(
                f"{part} ran on {len(ranks)} worker(s), with {speed} update(s) per step"
                for part, ranks, speed in zip(parts, layout.ranks, schedule.speeds, strict=True)
            )
            self.notes += (gears_text,)
        self._scaler = LossScaler.for_task(self._stage.task)
        self._optimizers: dict[int, MultiratePipelineOptimizer] = {}
        self._tied_optimizers: dict[tuple[int, ...], MultiratePipelineOptimizer] = {}
        # `gears` are those that use the parameters. There are several only for tied weights.
        parameters_by_gears = self._stage.parameters_by_chunks()
        for gear, speed in enumerate(schedule.speeds):  # a model that cannot be traced has not been checked yet
            if speed > 0 and not any(gear in gears and found for gears, found in parameters_by_gears.items()):
                raise _idle_gear_error(gear)
        for gears, parameters in parameters_by_gears.items():
            replicas = ReplicatedParameters(ctx, parameters, layout.ranks_running_chunks(gears))
            if ctx.rank not in replicas.ranks:
                continue
            optimizer = MultiratePipelineOptimizer(self._stage, replicas)
            if len(gears) > 1:
                self._tied_optimizers[gears] = optimizer
            else:
                self._optimizers[gears[0]] = optimizer
        self._all_optimizers = [*self._optimizers.values(), *self._tied_optimizers.values()]

    @property
    def _loss_scale(self) -> float:
        return self._scaler.scale if self._scaler else 1.0

    def step(self, batches: Batches) -> StepResult:
        step = self._begin_step(batches, self._schedule.num_microbatches)
        sums = self._train_on_microbatches(step)
        for optimizer in self._tied_optimizers.values():
            optimizer.update(self._loss_scale)
        self._update_loss_scale()
        for optimizer in self._all_optimizers:
            optimizer.end_step()
        step.wait_for_sends()
        return self._step_result(step, sums, self._loss_scale)

    def _passes_by_stage(self, num_microbatches: int) -> list[list[Pass]]:
        passes_by_stage = []
        for ranks in dict.fromkeys(self._schedule.ranks):  # gears on the same rank are one stage
            ops = [op for op in self._schedule.training_ops(ranks[0], num_microbatches) if op.kind != "update"]
            passes_by_stage.append([Pass(op.kind == "forward", op.gear, op.microbatch) for op in ops])
        return passes_by_stage

    def _train_on_microbatches(self, step: PipelineStepExecutor) -> LossSums:
        """Run this rank's passes and updates, and return the loss of the global batch."""
        sums_by_gear = dict.fromkeys(self._optimizers, LossSums())
        for kind, gear, microbatch in self._schedule.training_ops(self._ctx.rank, len(step.microbatches)):
            with self._ctx.trace.span(kind):
                if kind == "forward":
                    step.forward(gear, microbatch)
                elif kind == "backward":
                    self._backward(step, gear, microbatch)
                else:
                    sums_by_gear[gear] += self._optimizers[gear].update(self._loss_scale)
        # The updates of any one gear cover the whole batch.
        return sums_by_gear[self._pipeline.chunks[0]]

    def _backward(self, step: PipelineStepExecutor, gear: int, microbatch: int) -> None:
        sums = step.backward(gear, microbatch, self._loss_scale)
        self._optimizers[gear].count_accumulated_microbatch(step, microbatch, sums)
        for gears, optimizer in self._tied_optimizers.items():
            # Each rank counts a micro-batch once, and only one of the tied gears contributes its loss.
            local_gears = self._optimizers.keys() & gears
            if gear == min(local_gears):
                counted_sums = sums if gear == gears[0] else LossSums()
                optimizer.count_accumulated_microbatch(step, microbatch, counted_sums)

    def _update_loss_scale(self) -> None:
        """Lower the float16 loss scale on all workers if any pipeline stage's gradients overflowed in this step."""
        if self._scaler:
            overflowed = any(optimizer.overflowed for optimizer in self._all_optimizers)
            overflows = torch.tensor([float(overflowed)], device=self._ctx.device)
            dist.all_reduce(overflows, group=self._ctx.workers)
            self._scaler.update(overflowed=bool(overflows))

    def state_dict(self) -> dict[str, Any]:
        scaler_state = self._scaler.state_dict() if self._scaler else None
        return {
            **super().state_dict(),
            "gears": [optimizer.state_dict() for optimizer in self._all_optimizers],
            "loss_scaler": scaler_state,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        for optimizer, saved in zip(self._all_optimizers, state["gears"], strict=True):
            optimizer.load_state_dict(saved)
        if self._scaler:
            self._scaler.load_state_dict(state["loss_scaler"])


class MultiratePipelineOptimizer(Stateful):
    """Updates one pipeline stage with the mean gradient of the micro-batches since its last update.

    Args:
        replicas: The stage's trainable parameters and the ranks that hold them.

    Attributes:
        overflowed: Whether an update was skipped for a float16 overflow since the last `end_step`.
    """

    saved = ("_optimizer",)

    def __init__(self, stage: StageModel, replicas: ReplicatedParameters) -> None:
        self._replicas = replicas
        self.parameters = replicas.parameters
        self._optimizer = OptimizerStep(stage.task, stage.model)
        self._optimizer.replace_parameters({parameter: [parameter] for parameter in self.parameters})
        self._sums = LossSums()
        self._batch_size = 1
        self._num_samples = 0
        self.overflowed = False

    def count_accumulated_microbatch(self, step: PipelineStepExecutor, microbatch: int, sums: LossSums) -> None:
        """Count a micro-batch whose gradients have been accumulated. `sums` is the loss of this rank's samples."""
        self._sums += sums
        self._num_samples += len(step.microbatches[microbatch])
        self._batch_size = step.batch_size

    def update(self, loss_scale: float = 1.0) -> LossSums:
        """All-reduce, average, clip and apply the accumulated gradients. Return their loss over all replicas."""
        sums = self._replicas.all_reduce_gradients(self._sums)
        if self.parameters:
            batch_fraction = self._num_samples / self._batch_size
            self._apply_gradients(sums.gradient_divisor(batch_fraction), loss_scale)
        self._sums = LossSums()
        self._num_samples = 0
        return sums

    def _apply_gradients(self, divisor: float | Tensor, loss_scale: float) -> None:
        optimizer = self._optimizer
        if optimizer.scaler:
            optimizer.scaler.scale = loss_scale  # all gears share one scale, which changes only between steps
        optimizer.normalize_gradients(divisor)
        if optimizer.scaler and optimizer.scaler.overflowed:
            self.overflowed = True
        optimizer.clip()
        optimizer.update()
        optimizer.zero_grad()

    def end_step(self) -> None:
        """Advance the learning rate schedule. Call once per global batch, however many updates it has."""
        self._optimizer.advance_lr_schedule()
        self.overflowed = False
