"""Auto: chooses another strategy for the job and the machines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.auto.choice import choose, parse_choice
from geartrain.auto.job import AutoJob
from geartrain.auto.loop_hooks import CHOICE_KEY, ElasticLoopHooks, FixedLoopHooks, without_choice
from geartrain.checkpoint.resharding import LazyWorkerStates
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.core.strategy import Paper, Requirements, Strategy, TrainingEffect
from geartrain.core.strategy_api import Context, StepHooks, Task, TaskWorker, TrainingLoop
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.prediction.run_spec import ChosenRun, RunSpec


@dataclass(frozen=True, kw_only=True)
class Auto(CostBasedChoice, Strategy):
    """Chooses the nodes, the layout, the exchange and the batch shares, from the speed of the links and of each node.

        the link costs under 10 % of a step            exact gradients
        the nodes share one dataset                    four bits with look-ahead
        each has its own data, or memory is short      four bits, blocking
        even that is slower than fewer nodes           fewer nodes

    A tensor that four bits would spoil gets 8 or 16, and look-ahead begins after 60 steps.

    It never takes local steps, which train a worse model. If they would be much faster, it prints the setting and its
    cost. A fixed cluster chooses once, and also among the exact strategies of the papers. Its nodes measure their links
    and their steps in a few seconds. An elastic job chooses whenever a node joins, and prefers 16 or 8 bits to four.

    Differs from the paper: it has none. The steps that four bits need were measured on small models.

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
        if ctx.elastic is not None:
            return ElasticLoopHooks(ctx, loop, chooser=str(self), exact=self.exact)
        return FixedLoopHooks(ctx, loop, exact=self.exact)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Reshard the state of a user's loop. That of a task is saved by the chosen strategy itself."""
        text = states[0]["hooks"].get(CHOICE_KEY)
        if text is None:
            return states[0]

        def read_without_choice(index: int) -> dict[str, Any]:
            state = states[index]
            return {**state, "hooks": without_choice(state["hooks"])}

        state = parse_choice(text).reshard_state(LazyWorkerStates(len(states), read_without_choice), rank, num_workers)
        return {**state, "hooks": {**state["hooks"], CHOICE_KEY: text}}


@describes(Auto)
class AutoCostModel(CostModel):
    """The cost of a step of `auto`."""

    strategy: Auto

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        return CostModel.of(resolved).step_cost(workload, placement, batch, compute_model)
