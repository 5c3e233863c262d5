"""DeAR: each all-reduce in two halves, the first behind backward, the second behind the next forward.

Modules in forward order lie in groups 1..G: neighbours, up to a threshold. P workers:

    backward     when the gradients of group g are there, and those of g+1..G are under way
                     RS(g):  shard_j <- sum_i weight_i * g_i         on worker j, its P-th part of the group
    step         wait for all RS;  start AG(1)
    forward      before the first module of group g runs
                     wait for AG(g):  all workers get all shards;  start AG(g+1)
                     w_g <- step of the optimizer with the sum       for the parameters of the group

so gradients are gathered, not parameters, and the optimizer's work and state are the same on every worker. When each
of these starts and ends: `geartrain.strategies.data_parallel.dear.cost`.

    t_DeAR = max(t_ff, t_ag) + max(t_bp, t_rs)      divisible transfers, t_rs = t_ag = t_ar / 2 (derived)
    t_WFBP = t_ff + max(t_bp, t_ar)                 at t_bp = 2 t_ff the gain is at most 1.25, at t_ar = 4 t_ff

Differs from the paper: modules may run in any order, in another one than that of registration with less overlap; a
group is updated as a whole, before its first module; the update that is pending is applied before an evaluation, a
checkpoint and the end (there the last one is lost); sums carry the workers' weights instead of being divided by P;
native halves are padded by less than P elements a group, a ring's not at all; the authors' bounds for the threshold
are 1 to 100 MB in one place and 1 to 256 MB in another: the former are used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Work, Workload, summed
from geartrain.perf.compute.compute import update_work
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.dear.cost import Groups, layers_of, module_groups, timeline
from geartrain.strategies.data_parallel.dear.halves import Exchange, Pipeline, Way, faster
from geartrain.strategies.data_parallel.dear.tuner import Tuner
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Context,
    Count,
    Equivalence,
    Loop,
    Needs,
    Size,
    Strategy,
    StrategyError,
)

_THRESHOLD = 25 * 2**20
_BOUNDS = (10**6, 10**8)
"""Bytes between which the threshold is tuned."""


@dataclass(frozen=True, kw_only=True)
class DeAR(Strategy):
    """Reduce-scatter behind backward, all-gather of gradients behind the next forward, update just before use.

        start RS(g) = max(r_g, end RS(g+1));   begin of g = max(end of g-1, end AG(g));   start AG(g+1) = begin of g

    Args:
        threshold: largest size of a group of neighbouring modules; none: one group. 25 MB in the paper's code, 25 MiB
            here, as in `synchronous`.
        neighbours: number of modules per group, instead of the threshold; 1: no fusion. 4 in the paper's code.
        exchange: "native": the backend's collectives; "ring": geartrain's own, in sends and receives; "measured": the
            faster of the two for each size, measured before the first step (the reduce-scatter of gloo is slow).
        tune: optimise the threshold during training, between 1 and 100 MB, starting at `threshold`: 10 trials of 5
            steps, by Bayesian optimisation. All workers use the choice of worker 0.

    Costs, per worker and step, for M bytes of gradients on P workers: 2 M (P - 1)/P bytes in 2 (P - 1) messages a
    group, as an all-reduce; native halves less than 4 P bytes more for each half of a group. One extra copy of the
    gradients and, native, 1/P of one. Tuning: 8 bytes to each worker every 5 steps, 10 times.

    Use it if communication takes about as long as compute: what backward cannot hide is hidden by the next forward. Do
    not use it with an optimizer that looks at all gradients at once, or with clipping by a global norm: the whole sum
    never exists at one time, and geartrain cannot detect either. In your own loop, gradients are None after backward,
    so a gradient scaler, which looks for infinities there, does not work. If you run forward between steps for another
    purpose, it waits for the update. Small first groups expose less communication; large groups save latency.

    Example:
        >>> str(DeAR(modules_per_bucket=4, exchange="ring"))
        'dear:modules_per_bucket=4,exchange=ring'
    """

    name = "dear"
    paper = papers.DEAR
    needs = Needs(lanes=True, attachable=True)
    on_resize = "equal"
    searched = {
        "bucket_size": ("5MiB", "25MiB", "50MiB", "100MiB"),
        "exchange": ("native", "ring"),
    }

    bucket_size: Size | None = _THRESHOLD
    modules_per_bucket: Count | None = None
    exchange: Exchange = "native"
    tune: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.modules_per_bucket is not None and (self.bucket_size != _THRESHOLD or self.tune):
            raise StrategyError(
                f"dear: modules_per_bucket={self.modules_per_bucket} says what a group is, and so does bucket_size.\n"
                "  give modules_per_bucket alone, or bucket_size and tune without it"
            )
        if self.tune and not (self.bucket_size and _BOUNDS[0] <= self.bucket_size <= _BOUNDS[1]):
            raise StrategyError("dear: tune=true needs a bucket_size to start from, between 1 MB and 100 MB")

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return Alone() if ctx.num_workers == 1 else _DeAR(self, ctx, loop)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(DeAR(), "equals", Synchronous()),
            Equivalence(DeAR(bucket_size=None), "equals", Synchronous()),
            Equivalence(DeAR(modules_per_bucket=1), "equals", Synchronous()),
            Equivalence(DeAR(modules_per_bucket=1, exchange="ring"), "equals", Synchronous(exchange="ring")),
            Equivalence(DeAR(bucket_size=None, exchange="ring"), "equals", Synchronous(exchange="ring")),
        )

    # --- closed form ------------------------------------------------------------------------------------------------

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        if place.num_workers == 1:
            return Single().cost(workload, place, batch, model)
        compute = cost_terms.slowest(workload, place, batch, model)
        groups = module_groups(
            workload, self.bucket_size if self.modules_per_bucket is None else None, self.modules_per_bucket
        )
        numels = [sum(workload.parameters[i].numel for i in group) for group in groups]
        halves = {numel: self._halves(numel, workload, place, model) for numel in set(numels)}
        parts = [halves[numel] for numel in numels]
        update = [_update_time(group, workload, place, model) for group in groups]
        scatter, gather = [part.scatter for part in parts], [part.gather for part in parts]
        rows = Groups(layers=layers_of(workload, groups), scatter=scatter, gather=gather, update=update)
        times = timeline(compute.forwards, compute.backward, rows)
        return Cost(
            compute=times.seconds - times.exposed,
            exposed_communication=times.exposed,
            hidden_communication=sum(scatter) + sum(gather) - times.exposed,
            sent=summed((part.sent for part in parts), place.num_ranks),
            memory=cost_terms.worker_memory(workload, compute.samples, shards=sum(part.shard for part in parts)),
            notes=(f"{len(groups)} group(s), their halves one after another", *self._assumed(parts)),
        )

    def _halves(self, numel: int, workload: Workload, place: Placement, model: ComputeModel) -> _Pair:
        """The halves of one group, in the way that is asked for; for "measured" the one that wins by closed forms."""
        workers = place.num_workers
        ways: dict[Way, _Pair] = {}
        if self.exchange != "ring":
            padded = numel + -numel % workers
            scatter, first = cost_terms.native_collective(place, "reduce_scatter", padded, workload)
            gather, second = cost_terms.native_collective(place, "all_gather", padded, workload)
            sent = tuple(a + b for a, b in zip(first, second, strict=True))
            ways["native"] = _Pair("native", scatter, gather, sent, padded // workers * workload.element_size)
        if self.exchange != "native":
            scatter, _ = cost_terms.own_collective(place, "reduce_scatter", "ring", numel, workload, model)
            gather, _ = cost_terms.own_collective(place, "all_gather", "ring", numel, workload, model)
            # As in an all-reduce, worker r ends the first half with chunk r + 1.
            _, sent = cost_terms.own_collective(place, "all_reduce", "ring", numel, workload, model)
            ways["ring"] = _Pair("ring", scatter, gather, sent, 0)
        return ways[faster({way: halves.scatter + halves.gather for way, halves in ways.items()})]

    def _assumed(self, parts: Sequence[_Pair]) -> list[str]:
        notes = []
        if self.exchange == "measured":
            rings = sum(part.way == "ring" for part in parts)
            notes.append(
                f"exchange=measured: ring for {rings} group(s), by the analytical model; a run takes what it times"
            )
        if self.tune:
            notes.append("tune=true: the bucket_size that tuning starts from; not the messages of tuning")
        return notes


@dataclass(frozen=True)
class _Pair:
    """Both halves of one group's all-reduce: seconds of each, what each worker sends, bytes of its shard."""

    way: Way
    scatter: float
    gather: float
    sent: tuple[Traffic, ...]
    shard: int


def _update_time(group: Sequence[int], workload: Workload, place: Placement, model: ComputeModel) -> float:
    """Seconds of a group's update on the slowest worker."""
    part = update_work(workload, sum(workload.parameters[i].numel for i in group))
    # A fused update launches the same kernels whatever it is given, one that is not so many for each tensor.
    per_tensor = workload.update_kernels // len(workload.parameters)
    kernels = per_tensor * len(group) or workload.update_kernels
    work = Work(part.name, part.flop, part.nbytes, part.dtype, kernels)
    return cost_terms.slowest_time(work, place, model)


def _pipeline(strategy: DeAR, ctx: Context, model: nn.Module, optimizer: Optimizer) -> Pipeline:
    return Pipeline(
        ctx,
        model,
        optimizer,
        threshold=strategy.bucket_size,
        neighbours=strategy.modules_per_bucket,
        exchange=strategy.exchange,
        tuner=Tuner(*_BOUNDS, start=float(strategy.bucket_size or 0)) if strategy.tune else None,
    )


class _DeAR(Attachment):
    """Gradients are None after backward, for what is in them then is nobody's sum."""

    owns_step = True
    sums_gradients = True
    applies_late = True

    def __init__(self, strategy: DeAR, ctx: Context, loop: Loop) -> None:
        self._ctx, self._loop = ctx, loop
        self._pipeline = _pipeline(strategy, ctx, loop.model, loop.optimizer)
        self._open = self._exchanged = False

    def forward_ended(self, parameter: nn.Parameter) -> None:
        if self._pipeline.waits(parameter):
            self._pipeline.apply_unused()

    def flag_nonfinite(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._pipeline.buckets.flag_nonfinite(parameter, value)

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        if last:
            self._begin()
        self._pipeline.arrived(parameter, last=last)

    def gradients_ready(self) -> None:
        self._begin()
        parameters = self._pipeline.parameters
        used = [parameter.grad is not None for parameter in parameters]
        self._pipeline.flush()
        if self._loop.skip_unused:
            anywhere = torch.tensor(used, dtype=torch.uint8, device=parameters[0].device)
            dist.all_reduce(anywhere, dist.ReduceOp.MAX, group=self._ctx.workers)
            flags = zip(parameters, anywhere.tolist(), strict=True)
            self._pipeline.unused = frozenset(parameter for parameter, flag in flags if not flag)
        self._pipeline.wait()
        for parameter in parameters:
            parameter.grad = None
        self._open, self._exchanged = False, True

    def _begin(self) -> None:
        if not self._open:
            self._open, self._pipeline.weight = True, self._loop.share()
            self._pipeline.buckets.open()

    def step(self, take: Callable[[], Any]) -> None:
        if self._exchanged:  # a loop may step before its first backward
            self._pipeline.end_step()
            self._exchanged = False

    def apply_pending_updates(self) -> None:
        self._pipeline.apply_pending_updates()

    def state_dict(self) -> dict[str, Any]:
        self._pipeline.apply_pending_updates()
        tuner = self._pipeline.tuner
        return {"tuner": tuner.state_dict()} if tuner else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pipeline, tuning = self._pipeline, state.get("tuner")  # none of a worker that trained alone
        pipeline.forget()
        if pipeline.tuner and tuning:
            pipeline.tuner.load_state_dict(tuning)
            pipeline.use_threshold(pipeline.tuner.value)

    def finish(self) -> None:
        self._pipeline.apply_pending_updates()

    def close(self) -> None:
        self._pipeline.close()
