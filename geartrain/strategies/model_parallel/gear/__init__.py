"""Gear: the model is split into gears, each of which is trained at a speed of its own.

    meshed, two gears, R micro-batches x_1 .. x_R to a revolution, speeds 1-R:
      bottom A:  for j = 1..R:  h_j = f_A(x_j; w_A),  send h_j
      top B:     for j = 1..R:  L_j = loss(f_B(h_j; w_B), y_j);  send g_j = dL_j/dh_j;  w_B <- opt_B(w_B, dL_j/dw_B)
      bottom A:  G_A = (1/R) sum_j (dh_j/dw_A)^T g_j;  w_A <- opt_A(w_A, G_A)
    speeds R-1, the reverse:  A updates after each g_j; B once, with the mean of its R gradients
    K gears:     gear k updates after micro-batches floor(u * R / s_k), u = 1 .. s_k, R = max_k s_k; s_k = 0: never
    replay:      the top gear goes `replay` times more over the R activations that it has; nothing is sent for it
    free:        no gear waits for the end of a revolution; see `geartrain.strategies.model_parallel.gear.free`

Each g_j is taken at w_B before its own update. A sees no staleness with speed 1, and B at R successive versions. A step
is a revolution, whose R micro-batches are the global batch, cut into R: so a step has as many samples as any other
method's. Means over micro-batches count samples where these differ in size.

All that the paper's abstract says is that the model is split and its parts are trained separately, at different speeds.
Everything else here is chosen by us: what a speed is, both ways of meshing, replay, stash, the bound on staleness, the
mailbox, the choice of speed and cut. In `ratios.py` and `Plan` another reading of speeds finds its place.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

import torch

from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.models.tracing.sequential import parts_of
from geartrain.models.tracing.tracer import on_meta
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.workload.spec import Part
from geartrain.perf.workload.stages import apart, chain
from geartrain.strategies import papers
from geartrain.strategies.model_parallel.gear import ratios
from geartrain.strategies.model_parallel.gear.cost import GearCost
from geartrain.strategies.model_parallel.gear.free import FreeBottom, Freedom, FreeTop
from geartrain.strategies.model_parallel.gear.turns import Machine, MeshedWorker
from geartrain.training.authoring import (
    Context,
    Count,
    Equivalence,
    Needs,
    Range,
    Roles,
    Strategy,
    StrategyError,
    Task,
    Worker,
)


@dataclass(frozen=True, kw_only=True)
class Gear(Strategy):
    """The model in gears that turn at speeds of their own.

        w_k <- opt_k(w_k, mean of gradients since its last update),   s_k times in a revolution

    Args:
        gears: number of gears K, 2 to 1024.
        cuts: "even": each gear has as many parts of the task's `cuts()`, lower gears one more; "measured": the cuts
            with which the busiest gear has the least work; or the first part of each gear except the bottom one:
            `hidden`, `body+head`.
        speeds: updates of each gear per revolution, bottom first, like `1-4`, `4-1` (the reverse), `1-2-4`; none: 1 for
            all. `0-1` trains a head on fixed features. "measured": 1, but the top gear has the speed and replay that
            balance the gears.
        workers: number of workers of each gear, like `3-1`; "even"; "measured": the numbers that balance the gears. The
            workers of a gear split each micro-batch and sum their gradients. If there are fewer workers than gears
            ("even"), neighbouring gears share one.
        mode: "meshed": gears run in step; "free": they do not, for two gears with one worker each (a single worker
            always runs meshed).
        replay: passes of the top gear over buffered activations. Meshed: over all activations of a revolution; free:
            over random ones, at most this many between two messages.
        stash: a gear below the top one keeps its old parameters for micro-batches in flight while it updates. Off:
            meshed, it lets nothing pass until an update is done; free, it repeats forward with the current parameters
            when a gradient arrives.
        staleness: free: the top gear discards activations that are more than this many updates old (tau).
        capacity: free: number Q of micro-batches in flight, and of buffered ones for replay; none: two revolutions.
        max_scale: the learning rate of a gear is that of the task, times the number of micro-batches in its update, but
            at most times this; 1: off.

    Costs, per revolution, for h bytes of a micro-batch's activations at a cut: R h up and R h down in R messages each
    way, if gears have one worker each; targets and parameters do not travel. Where nothing below a cut is trained,
    nothing comes down. A gear of n workers makes s_k all-reduces of its own parameters. At the end each is broadcast.

        T = period of: A forward R times, then backward as gradients come; B forward and backward as activations come
          <= a_f + max(R (a_f + a_b), R b) + a_b,   a_f, a_b of A and b of B for a micro-batch;  A holds R graphs

    Use it if parameters are large and activations small (R 2 h < 2 M), or if parts of a model need different learning
    speeds. Do not combine a large R with a high learning rate of the top gear: early gradients do not fit the top
    gear's later weights, and the bottom gear becomes unstable. Clip gradients, if at all, in each gear separately. Adam
    counts the steps of its own gear.

    Example:
        >>> str(Gear(split_points="hidden", speeds="1-4", replay=1))
        'gear:split_points=hidden,speeds=1-4,replay=1'
    """

    name = "gear"
    paper = papers.GEAR_TRAINING
    effect = "asynchronous"
    needs = Needs(lanes=True, ordered_model=True, modules=True)
    no_loop = "it cuts the model into parts that step at speeds of their own; a loop steps with all of it"

    gears: Annotated[int, Range(2, 1024)] = 2
    split_points: str = "even"
    speeds: str | None = None
    workers: str = "even"
    mode: Literal["meshed", "free"] = "meshed"
    replay: int = 0
    stash: bool = True
    max_staleness: int = 4
    max_in_flight: Count | None = None
    max_scale: Count = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        ratios.check(self._settings)
        if self.mode == "free" and self.gears != 2:
            raise StrategyError(
                f"gear: mode=free is defined for two gears, not {self.gears}; use gears=2 or mode=meshed"
            )

    @property
    def _settings(self) -> ratios.Settings:
        speeds = self.speeds or "-".join(["1"] * self.gears)
        return ratios.Settings(
            gears=self.gears, cuts=self.split_points, speeds=speeds, workers=self.workers, replay=self.replay
        )

    def roles(self, num_workers: int) -> Roles:
        ratios.check_workers(self._settings, num_workers)
        if self.mode == "free" and num_workers > 2:
            raise StrategyError(
                f"gear: mode=free has one worker for each of its two gears, and there are {num_workers}.\n"
                "  use 2 workers, or mode=meshed"
            )
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1

    def bind(self, ctx: Context, task: Task) -> Worker:
        with uncharged():
            model = task.model(ctx.seed)
            example = task.batches(rank=0, num_workers=1, batch=2, seed=0).take().inputs
            inputs = torch.empty((2, *example.shape[1:]), dtype=example.dtype, device="meta")
            parts = apart(parts_of(task, on_meta(model), inputs))
        self._check_parts(parts, task.name)
        dtype = next(p.dtype for p in model.parameters() if p.requires_grad)
        self.roles(ctx.num_workers)
        plan = ratios.plan_of(self._settings, parts, ctx.num_workers, lambda: ratios.measure(ctx, task, parts, dtype))
        machine = Machine(plan=plan, parts=parts, dtype=dtype, stash=self.stash, max_scale=self.max_scale)
        if self.mode == "meshed" or ctx.num_workers == 1:
            return MeshedWorker(ctx, task, machine)
        if ctx.meta:
            raise StrategyError("mode=free depends on when messages arrive, so it cannot be simulated for timing only")
        freedom = Freedom(
            staleness=self.max_staleness, capacity=self.max_in_flight or 2 * plan.beats, replay=plan.replay
        )
        return (FreeBottom if ctx.rank == 0 else FreeTop)(ctx, task, machine, freedom)

    def _check_parts(self, parts: Sequence[Part], name: str) -> None:
        if not parts:
            raise StrategyError(
                f"gear splits a model that is an ordered list of parts, and {name!r} does not say that it is.\n"
                "  give the task's `cuts()`: the names of its submodules in order"
            )

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(Gear(speeds="1-1", stash=False), "equals", Gear(), num_workers=2),
            Equivalence(Gear(mode="free", max_staleness=0, max_in_flight=1), "equals", Gear(), num_workers=2),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        workload = chain(workload)
        self._check_parts(workload.parts if len(workload.parts) > 1 else (), workload.name)
        self.roles(place.num_workers)
        parts = GearCost(workload, place, batch, model)
        plan = ratios.plan_of(self._settings, workload.parts, place.num_workers, parts.times)
        notes = []
        if self._settings.measured:
            notes.append(f"chosen by these times: {describe(plan, workload.parts)}; a run measures its own")
        free = self.mode == "free" and place.num_workers == 2
        return parts.cost(plan, stash=self.stash, free=self.max_in_flight or 2 * plan.beats if free else 0, notes=notes)


def describe(plan: ratios.Plan, parts: Sequence[Part]) -> str:
    """A plan in words."""
    names = ["+".join(name for index in own for name in parts[index].modules) for own in plan.parts]
    gears = [
        f"{name} at speed {speed} on {len(workers)} worker(s)"
        for name, speed, workers in zip(names, plan.speeds, plan.workers, strict=True)
    ]
    return f"{', '.join(gears)}, replay {plan.replay}"
