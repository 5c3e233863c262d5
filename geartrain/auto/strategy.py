"""Auto: chooses another strategy for the job and the machines, and the hooks that do so in a user's loop."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from geartrain.auto.adaptive import AdaptiveHooks
from geartrain.auto.choice import Choice, choose, parse_choice
from geartrain.auto.hardware import (
    measure_hardware,
    memory_for_exchange,
    untraced_workload,
    with_step_times,
)
from geartrain.auto.job import AutoJob
from geartrain.auto.review import AdaptationLimits
from geartrain.checkpoint.resharding import LazyWorkerStates
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.common.units import format_time
from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients
from geartrain.core.membership import Members
from geartrain.core.strategy import Paper, Requirements, Strategy, TrainingEffect
from geartrain.core.strategy_api import Context, StepHooks, Task, TaskWorker, TrainingLoop
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.prediction.run_spec import ChosenRun, RunSpec
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.trainer.run.choice import format_choice

logger = logging.getLogger(__name__)

RESUMED = "the run has trained with it so far"

_TIMED_STEPS = 3
_CHOICE_KEY = "chosen strategy"
_ADAPTER_KEY = "adaptation"
_UNEQUAL_STEP_TIMES = 1.25
"""The ratio of the slowest step to the mean, from which a user's loop is told that uneven batches would be faster."""


@dataclass(frozen=True, kw_only=True)
class Auto(CostBasedChoice, Strategy):
    """Chooses the nodes, the layout, the exchange and the batch shares, from the speed of the links and of each node.

        time to the target = predicted step time * steps needed         for each combination that the task can run
        stay exact, unless another combination is 1.25 times as fast    then take the mildest within 10 % of the best

    A simulated run knows its cluster. Real nodes measure their links and their steps in a few seconds. In your own
    loop, the first three steps are those of `ddp`, and are timed. A fixed cluster keeps that choice, and an elastic
    job chooses again when nodes or links change. If replicas drift apart, as on non-IID data, both fall back to
    compressed gradients. On a fixed cluster, the exact strategies of the papers are candidates too.

    Differs from the paper: it has none. The steps that each combination needs were measured on two small models.

    Args:
        exact: choose only among strategies that give the weights of `ddp`.

    Costs: those of the chosen strategy.

    Use it if you do not know what your network can carry. A comparison on your task may find a faster way, since
    it can also tune the batch and the learning rate.

    Example:
        >>> str(Auto(exact=True))
        'auto:exact=true'
    """

    name = "auto"
    summary = "measures the machines, and chooses the mildest strategy that hides the communication"
    paper = Paper(
        title="Benchmarking Neural Network Training Algorithms",
        authors="George E. Dahl and others",
        year=2023,
        venue="arXiv 2306.07179",
        section="only its measure, the time to a target; the rule is ours",
    )

    exact: bool = False

    @property
    def effect(self) -> TrainingEffect:
        return "exact" if self.exact else "chosen"

    @property
    def requirements(self) -> Requirements:
        # On shards, the ranks of one replica could each choose something else.
        return Requirements(attachable=True, whole_model=True, timing_dependent=True)

    @property
    def supports_elastic(self) -> bool:
        return True

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Strategy:
        if workload is None:
            raise StrategyError("auto needs the model's costs; use geartrain.train, which can also measure them")
        # The caller keeps its placement. An explicit batch split rules out other shares.
        cluster = placement.cluster.model_copy(update={"batch_split": placement.cluster.batch_split})
        job = AutoJob(
            workload=workload,
            placement=Placement(cluster, placement.num_workers),
            batch=batch,
            compute_model=compute_model,
            task=task,
            exact=self.exact,
            keeps_all_nodes=True,
        )
        return choose(job).strategy

    def choose_run(self, spec: RunSpec) -> ChosenRun:
        """Return the run that `train` would choose for `spec`. Raises `ConfigurationError` if there is none."""
        if not spec.framework_profile.is_eager:
            raise StrategyError(
                "auto runs only in geartrain's own trainer.\n  leave out {}, or use `geartrain predict`",
                Option("framework"),
            )
        job = AutoJob(
            workload=spec.workload,
            placement=spec.placement(),
            batch=spec.batch,
            compute_model=spec.compute_model,
            framework=spec.framework,
            steps=spec.steps,
            exact=self.exact,
            is_elastic=spec.cluster.server_link is not None,
        )
        choice = choose(job)
        assert choice.spec is not None and choice.forecast is not None
        return ChosenRun(spec=choice.spec, strategy=choice.strategy, lines=choice.lines(), forecast=choice.forecast)

    def bind(self, ctx: Context, task: Task) -> TaskWorker:
        raise StrategyError(
            "auto has not chosen a strategy yet.\n"
            "  bind the result of choose_options(workload, placement, batch), or use geartrain.train"
        )

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        return AutoHooks(self, ctx, loop)

    def keep(self, text: object) -> Strategy:
        """Return an earlier choice. Raises `StrategyError` if these options do not allow it."""
        strategy = parse_choice(text)
        if self.exact and strategy.effect != "exact":
            raise StrategyError(f"{self} cannot continue a training with {strategy}; leave out exact, or start anew")
        return strategy

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Reshard the state of a user's loop. That of a task is saved by the chosen strategy itself."""
        text = states[0]["hooks"].get(_CHOICE_KEY)
        if text is None:
            return states[0]

        adapter_state = states[0]["hooks"][_ADAPTER_KEY]

        def read_without_choice(index: int) -> dict[str, Any]:
            state = states[index]
            return {**state, "hooks": _without_choice(state["hooks"])}

        state = parse_choice(text).reshard_state(LazyWorkerStates(len(states), read_without_choice), rank, num_workers)
        return {**state, "hooks": {**state["hooks"], _CHOICE_KEY: text, _ADAPTER_KEY: adapter_state}}


@describes(Auto)
class AutoCostModel(CostModel):
    """The cost of a step of `auto`."""

    strategy: Auto

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        return CostModel.of(resolved).step_cost(workload, placement, batch, compute_model)


def _without_choice(state: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in state.items() if key not in (_CHOICE_KEY, _ADAPTER_KEY)}


class AutoHooks(AdaptiveHooks):
    """Times the first steps of a user's loop under `ddp`, chooses an exchange, and then adapts it as in a task.

    A node of an elastic job takes no step outside the job. A new job starts with `ddp`, and its first review chooses.
    A node that joins later receives the exchange with the job's state.

    Attributes:
        chosen, syncs_repeatedly: See `ChoosesStrategy`.
    """

    def __init__(self, auto: Auto, ctx: Context, loop: TrainingLoop) -> None:
        limits = AdaptationLimits(
            exact=auto.exact,
            allows_local_steps=not modules_with_sparse_gradients(loop.model),
            has_own_data=True,
        )
        super().__init__(ctx, chooser=str(auto), first=DDP(), limits=limits)
        self._auto = auto
        self._ctx = ctx
        self._loop = loop
        self._step_times: list[float] = []
        self._has_chosen = False
        self.syncs_repeatedly = False
        if ctx.elastic is not None or ctx.uses_meta_tensors or ctx.num_workers == 1:
            self.start(ctx, loop, DDP())
            self._has_chosen = True
        else:
            # Without overlap, the time until the end of backward is all compute.
            self._use(DDP(overlap=False).attach(ctx, loop))
            self._step_begin = ctx.clock.now()

    @property
    def chosen(self) -> Strategy | None:
        return self.exchange if self._has_chosen else None

    def use_shared_order(self) -> None:
        self._limits = replace(self._limits, has_own_data=False)

    def set_remaining_steps(self, count: int) -> None:
        self._limits = replace(self._limits, steps=self._state.step + count)

    def prepare_to_join(self) -> None:
        """Adopt the job's local steps now, since only then can this node download the state without a pause."""
        node = self._ctx.elastic
        if node is None or node.is_main:
            return
        job = node.wait_for_job()
        if job.chooser != self.chooser:  # another job refuses this node, and says why
            return
        exchange = parse_choice(job.strategy)
        if isinstance(exchange, LocalSGD):
            self._replace(exchange)

    def _begin_with(self, exchange: Strategy) -> None:
        if self._has_chosen:
            self._replace(exchange)
            return
        self._hooks.close()
        self.start(self._ctx, self._loop, exchange)
        self._has_chosen = True

    # --- timing and choosing ------------------------------------------------------------------------------------------

    def after_backward(self) -> None:
        if not self._has_chosen:
            self._step_time = self._ctx.clock.now() - self._step_begin
        if self.syncs_repeatedly and not self._limits.exact:  # error feedback needs one exchange per step
            self._limits = replace(self._limits, exact=True)
        super().after_backward()

    def after_step(self) -> None:
        if self._has_chosen:
            super().after_step()
            return
        self._hooks.after_step()
        self._state.step += 1
        self._step_times.append(self._step_time)
        self._step_begin = self._ctx.clock.now()
        if len(self._step_times) == _TIMED_STEPS:
            self._adopt(self._choose())

    def _adopt(self, choice: Choice) -> None:
        self._begin_with(choice.strategy)
        self._state.forecast = choice.forecast
        if self._ctx.rank == 0:
            logger.warning("%s", format_choice(choice.lines()))

    def _choose(self) -> Choice:
        ctx = self._ctx
        # The first step warms up, and the loop may evaluate or save before another.
        step_time = max(min(self._step_times), 1e-9)
        memory = memory_for_exchange(ctx, self._loop.model)
        members = Members(group=ctx.workers, nodes=ctx.nodes[: ctx.num_workers])
        hardware = measure_hardware(ctx, members, step_time, samples=1, memory=memory)
        assert hardware.step_times is not None, "all have timed their steps"
        slowest = max(hardware.step_times)
        workload = untraced_workload(self._loop.model, hardware.device, slowest)
        compute_model = Roofline()
        job = AutoJob(
            workload=workload,
            placement=with_step_times(hardware.cluster(), hardware, workload, compute_model),
            batch=len(hardware.nodes),
            compute_model=compute_model,
            steps=self._limits.steps,
            exact=self._limits.exact,
            fixed_layout=DDP(),
            keeps_all_nodes=True,
            drift_deadline=self._drift_deadline(has_same_nodes=False),
        )
        with untimed():
            choice = choose(job)

        balanced = len(hardware.step_times) / sum(1 / seconds for seconds in hardware.step_times)
        if slowest > _UNEQUAL_STEP_TIMES * balanced:
            text = (
                f"shares in proportion to speed save about {format_time(slowest - balanced)} a step; your loop gets "
                "them from `job.shard` or `job.share`"
            )
            choice = choice.with_reason("Batch", text)
        return choice.with_reason("Measured", hardware.describe())

    # --- state --------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        if self.chosen is None:
            return {}
        return {**self._hooks.state_dict(), _CHOICE_KEY: str(self.chosen), _ADAPTER_KEY: self.adapter_state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if _CHOICE_KEY not in state:  # it was saved before the choice
            self._hooks.on_weights_loaded()
            return
        exchange = self._auto.keep(state[_CHOICE_KEY])
        if exchange != self.chosen:
            self._begin_with(exchange)
        self._hooks.load_state_dict(_without_choice(state))
        self.load_adapter_state_dict(state[_ADAPTER_KEY], self._state.step)
        replicas = max(len(self._state.members), self._ctx.num_workers)
        if replicas > 1 or self.forecast is not None:
            self._announce(f"Chose {exchange}: {RESUMED}.", replicas)
