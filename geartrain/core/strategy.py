"""The `Strategy` base class and the metadata that strategies declare."""

from __future__ import annotations

from abc import ABC
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from geartrain.common.errors import StrategyError, TaskError
from geartrain.common.options import Option, Placeholder
from geartrain.core.framework import FrameworkSpec, parse_framework
from geartrain.core.job_shape import JobShape
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.core.options.fields import load_user_parts, validate_options
from geartrain.core.options.formatting import format_strategy
from geartrain.core.services import ServicePlacement
from geartrain.core.task.kind import TaskKind

if TYPE_CHECKING:
    from torch import nn

    from geartrain.core.context import Context
    from geartrain.core.hooks import StepHooks, TrainingLoop
    from geartrain.core.task.definition import Task
    from geartrain.core.worker import Service, Worker


@dataclass(frozen=True, kw_only=True)
class Paper:
    """A citation of the paper that a strategy implements.

    Attributes:
        title, authors, year: As published.
        venue: arXiv id or publication venue.
        section: The section, equation or algorithm that the code follows.
    """

    title: str
    authors: str
    year: int
    venue: str
    section: str = ""

    def __str__(self) -> str:
        details = f"{self.year}, {self.venue}"
        if self.section:
            details += f", {self.section}"
        return f"{self.authors}: {self.title} ({details})"


@dataclass(frozen=True, kw_only=True)
class Requirements:
    """A strategy's requirements on the engine, the task and the user's training loop.

    Attributes:
        data_dependent: Its communication depends on tensor values, so it cannot run on meta tensors.
        real_batches: It traces the model on the batches that it trains on, so it cannot run on meta tensors.
        attachable: It can be used in an existing training loop with `attach`.
        closure: That loop must call `optimizer.step(closure)`, because gradients are computed twice.
        whole_model: It hooks into modules or uses statistics of the whole gradient, so it cannot run on shards.
        position_dependent: When a weight is synchronized depends on its position in the model, and so on the sharding.
        sequential_model: The model must consist of blocks that can be split into pipeline stages.
        modules: It calls those blocks itself, so a workload's shapes are not enough.
        uneven_replicas: Its pipeline stages may have different numbers of data-parallel replicas.
        timing_dependent: The size or grouping of its messages depends on times that it measures.
        dynamic_batch_size: Elapsed time, not the global batch size, determines the samples per step.
        aggregating_switch: It needs a network switch with in-network aggregation.
        one_machine: Its workers share memory, so all must be on one machine.
    """

    data_dependent: bool = False
    real_batches: bool = False
    attachable: bool = False
    closure: bool = False
    whole_model: bool = False
    position_dependent: bool = False
    sequential_model: bool = False
    modules: bool = False
    uneven_replicas: bool = False
    timing_dependent: bool = False
    dynamic_batch_size: bool = False
    aggregating_switch: bool = False
    one_machine: bool = False


TrainingEffect = Literal[
    "exact", "rescaled", "late", "local", "lossy", "subgraph", "gossip", "asynchronous", "partial", "chosen"
]

EFFECT_DESCRIPTIONS: Mapping[TrainingEffect, str] = {
    "exact": "same weights as one process with the whole batch, up to floating-point rounding",
    "rescaled": "exact gradients, with a rescaled learning rate",
    "late": "gradients are applied one step late",
    "local": "workers train alone and average their models every few steps",
    "lossy": "gradients are compressed: part of them is dropped, rounded or sent later",
    "subgraph": "nodes of a graph aggregate over only some of their neighbors",
    "gossip": "each worker averages its model with a few others at a time",
    "asynchronous": "updates are applied as they arrive, from gradients computed on older weights",
    "partial": "an update changes only a part of the model, such as a slice of each layer or one resolution",
    "chosen": "that of the strategy which it chooses: exact, unless communication would take much of the time",
}
"""Describes how each class of strategy changes the result of training."""


OnLostWorker = Literal["survives", "restarts", "ends"]
OnResize = Literal["equal", "own", "parts", "refused"]


@dataclass(frozen=True)
class Roles:
    """The non-training ranks, such as parameter servers, that a strategy needs, with their preferred placement."""

    services: tuple[ServicePlacement, ...] = ()


class Strategy(ABC):
    """Base class for distributed training strategies.

    Subclasses are frozen, keyword-only dataclasses whose fields are the options. Every option needs a default.

    A subclass sets `name` and `paper`, and defines `attach` or `bind`. Everything else is optional. A plain class
    attribute, such as `effect = "lossy"`, overrides a property whose value does not depend on the options. The last
    six attributes are settings that every training step has. A field of the same name makes one an option.

    A strategy describes only training. Its cost model, search space and test claims are separate, optional classes,
    which the tools look up by its type.

    Attributes:
        summary: One line for listings. Without its own, a class is listed with the first line of its docstring.
        task_kind: The specialized tasks, such as graphs, that the strategy is limited to. None for general strategies.
        attach_unsupported_reason: Explains why a strategy that is not attachable cannot run in a user's loop. May be
            empty if it uses servers.
        splits_model: Whether it divides the model or its state among ranks, as sharding and pipelines do. For such
            a strategy, and for one with an `optimizer_split_granularity`, `train` runs a preflight check.
        on_lost_worker: Behavior when a worker's process or node fails. "restarts": the run ends, and a launcher can
            restart it from a checkpoint. "survives": the same, except that simulated workers continue. "ends": the run
            cannot be resumed, because its state cannot be saved.
        local_epochs: Passes over its data after which a client skips the rest of a period, or None. Likewise.
        num_microbatches: Forward passes per step on each worker. None if `resolve_options` has yet to choose.
        microbatch_size: Samples per forward pass, or None if they follow from `num_microbatches`.
        activation_checkpoint: Which activations are recomputed in backward.
        framework: The training framework to predict for. None if the strategy has no such option. A string is parsed
            on construction.
    """

    name: ClassVar[str]
    summary: ClassVar[str]
    paper: ClassVar[Paper]
    task_kind: ClassVar[TaskKind | None] = None
    attach_unsupported_reason: ClassVar[str] = ""
    splits_model: ClassVar[bool] = False
    on_lost_worker: ClassVar[OnLostWorker] = "restarts"

    local_epochs: int | None = None
    num_microbatches: int | None = 1
    microbatch_size: int | None = None
    activation_checkpoint: ActivationCheckpoint = "none"
    framework: FrameworkSpec | None = None

    def __post_init__(self) -> None:
        """Validate the options against their annotations, raising `StrategyError` if one is invalid.

        Extend this to check constraints between options. See `geartrain.core.options.fields`.
        """
        framework: object = self.framework
        if isinstance(framework, str):
            object.__setattr__(self, "framework", parse_framework(framework))
        load_user_parts(self)
        validate_options(self)

    def __str__(self) -> str:
        return format_strategy(self)

    # --- training: define one of these two ----------------------------------------------------------------------------

    def prepare_user_model(self, model: nn.Module) -> AbstractContextManager[Strategy]:
        """Return a context that changes how the model of a user's loop computes, for as long as it is attached.

        It yields the strategy whose `attach` does the rest. The default changes nothing.
        """
        return nullcontext(self)

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        """Create this worker's `StepHooks` for `loop`.

        All workers call this at the same point, with bitwise equal models. It is called for a user's loop only if
        `requirements.attachable` is set.
        """
        raise StrategyError(f"{self.name} defines neither `attach` nor `bind`; implement one of them")

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        """Create this rank's `Worker`, or its `Service` on a server. All ranks must call this at the same point.

        The default is a `TaskWorker` that uses the hooks from `attach`. Override it if the strategy needs its own
        training step, as with servers, pipelines and sharded models.
        """
        from geartrain.core.task_worker import TaskWorker

        return TaskWorker(ctx, task, self.attach, num_microbatches=self.num_microbatches or 1)

    # --- what the strategy declares -----------------------------------------------------------------------------------

    @property
    def effect(self) -> TrainingEffect:
        """How the strategy changes training; see `EFFECT_DESCRIPTIONS`.

        Searches rank "exact" strategies by time alone, and the conformance suite verifies that they are exact.
        """
        return "exact"

    @property
    def requirements(self) -> Requirements:
        """What the strategy needs from the engine, the task and the user's training loop."""
        return Requirements()

    @property
    def needs_dense_gradients(self) -> bool:
        """Whether models with `sparse=True` embeddings are rejected before any rank starts."""
        return False

    @property
    def freezes_weights(self) -> bool:
        """Whether its options leave a part of the model untrained on purpose, which then needs no warning."""
        return False

    @property
    def can_skip_steps(self) -> bool:
        """Whether the hooks use `Context.membership` and define `skip_step`, so that workers need not train."""
        return False

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        """Return the groups of workers that step at their own pace, given each worker's node. By default all are one.

        Several groups share the job's steps, so a faster one calls `Worker.step` more often; see `StepBudget`.
        """
        return [range(len(nodes))]

    def check_separate_rounds(self, feature: str) -> None:
        """Raise `StrategyError` if work spans two periods, which `feature`, such as client sampling, forbids."""
        return

    @property
    def supports_elastic(self) -> bool:
        """Whether all exchanges between replicas go through `Context.membership`, so that nodes may join and leave."""
        return False

    # --- before the ranks start ---------------------------------------------------------------------------------------

    def roles(self, num_workers: int) -> Roles:
        """Return the non-training ranks, such as servers, needed besides `num_workers` workers. The default is none."""
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        """Return `(shard_index, num_shards)`, the part of each global batch that a worker receives.

        `(0, 1)` is the entire batch, for model-parallel workers that all process the same samples. Workers with the
        same index also draw the same random numbers, such as dropout masks.
        """
        return rank, num_workers

    def may_use_microbatches(self, num_workers: int) -> bool:
        """Return whether a worker may run the forward pass several times in a step, each on a part of its batch."""
        return self.num_microbatches != 1

    def resolve_options(self, job: JobShape) -> Strategy:
        """Return the strategy with the options resolved that depend on the job, or `self` if it has none.

        Called before the ranks start, so that all of them bind the same strategy. Resolving the result again must not
        change it. Choices that need a cost model, such as pipeline stages of equal time, are left to the simulator.

        Raises:
            StrategyError: If the options do not fit the job.
        """
        return self

    @property
    def optimizer_split_granularity(self) -> OptimizerScope | None:
        """The granularity at which the strategy shards the optimizer, such as by tensor, or None if it does not."""
        return None

    def check_task(self, task: Task, num_workers: int) -> None:
        """Raise `StrategyError` if this strategy cannot train `task` correctly. Called before any rank starts."""
        from geartrain.core.optim.shardability import check_optimizer_shardable

        if self.optimizer_split_granularity:
            optimizer = task.build_optimizer(task.build_model(0))
            check_optimizer_shardable(optimizer, self.optimizer_split_granularity, self.name)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        """Return what a user should know about training `task` with this strategy, such as lost overlap."""
        return ()

    # --- the pattern of steps -----------------------------------------------------------------------------------------

    @property
    def steps_per_period(self) -> int:
        """The number of steps after which the communication pattern repeats, e.g. the period of local SGD."""
        return 1

    @property
    def profiling_steps(self) -> int:
        """The number of initial steps in which the strategy takes measurements or has not reached steady state.

        These steps are not representative, so predicted and compared step times exclude them.
        """
        return 0

    def samples_per_step(self, task: Task, batch: int) -> int:
        """Return the number of samples per step, for reports. Strategies that use the whole dataset ignore `batch`."""
        return batch

    # --- resuming with another number of workers ----------------------------------------------------------------------

    @property
    def on_resize(self) -> OnResize:
        """The state that a worker loads when resuming with a different number of workers.

        "equal": any worker's, since all are identical. "own": its own, or a peer's if it is new. "parts": its shard of
        the resharded model. "refused": resizing is not supported.
        """
        return "refused"

    @property
    def has_layout_independent_state(self) -> bool:
        """Whether the workers' state is only a model and an optimizer, on which all replicas agree.

        Such strategies resume each other's checkpoints, with any layout and number of workers.
        """
        return self.on_resize == "parts"

    def can_resume_from(self, saved: str) -> bool:
        """Return whether `reshard_state` also accepts the states of `saved`, a strategy with other options."""
        return False

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Return the state for worker `rank` from a checkpoint saved by a different number of workers.

        The default follows `on_resize`. Services are not resharded; each loads the state saved at its index.

        Args:
            states: The saved worker state dicts in rank order, each read from disk on access.
        """
        if self.on_resize == "refused":
            raise StrategyError(f"{self.name} cannot resume with {num_workers} workers from the state of {len(states)}")
        if self.on_resize == "equal":
            return states[0]
        return states[rank % len(states)]


def shares_steps(strategy: Strategy, nodes: Sequence[int]) -> bool:
    """Return whether workers on these `nodes` step asynchronously, and so divide the job's steps among them."""
    return len(strategy.asynchronous_groups(nodes)) > 1


def check_task_kind(strategy: Strategy, task: Task | None) -> None:
    """Raise `StrategyError` if the strategy is for another kind of task. `task` is None for a timing-only workload."""
    needed = strategy.task_kind
    if needed and (task is None or task.kind != needed):
        given = "a workload, which has no data" if task is None else f"task {task.name!r}"
        raise StrategyError(
            f"{strategy.name} needs {needed.description}, but got {given}.\n"
            f"  train or compare it on {needed.example}, or choose another strategy"
        )
    if task and task.kind and task.kind.exclusive and not needed and strategy.name != "single":
        raise StrategyError(
            f"{strategy.name} cannot train {task.name!r}, which is {task.kind.description}; "
            f"use {', '.join(task.kind.strategies)} or single"
        )


def check_supports_meta(strategy: Strategy) -> None:
    """Raise `StrategyError` if the strategy needs the values of tensors, which meta tensors lack."""
    if strategy.requirements.real_batches:
        problem = f"{strategy.name} traces the model on real batches"
    elif strategy.requirements.data_dependent:
        problem = f"the messages of {strategy.name} depend on gradient values"
    else:
        return
    raise StrategyError(
        "{}, which a timing-only run lacks.\n  train with it: compare it with {}",
        problem,
        Option("task", Placeholder("NAME")),
    )


def check_batch_size(strategy: Strategy, num_workers: int, batch: int) -> None:
    """Raise `TaskError` if the global batch has fewer samples than there are data-parallel replicas."""
    _, num_shards = strategy.data_shard(0, num_workers)
    if num_shards <= batch:
        return
    workers_text = f"{num_workers} workers"
    if num_shards != num_workers:
        workers_text += f" in {num_shards} data-parallel replicas"
    raise TaskError(
        f"a global batch of {batch} cannot be split among {workers_text}: each needs at least one sample.\n"
        f"  give a batch of {num_shards} or more, or fewer workers"
    )


def unsupported_strategy_error(strategy: Strategy) -> StrategyError:
    """Return the error for a strategy whose exchanges do not go through `Context.membership`."""
    return StrategyError(
        "{} needs a fixed set of workers, so it cannot train with {}\n"
        "  use ddp, local_sgd or a preset such as diloco, without servers or sampling; to shard the model within "
        "each node, give one as in parallel:dp_shard=8,replicate=diloco",
        str(strategy),
        Option("join"),
    )


def check_supports_sharded_replicas(strategy: Strategy) -> None:
    """Raise `StrategyError` unless `strategy` can synchronize the replicas of a sharded model."""
    requirements = strategy.requirements
    if requirements.dynamic_batch_size and strategy.can_skip_steps:
        raise StrategyError(
            f"{strategy} lets each worker skip steps by its own clock, but the shards of a replica must take the same "
            "ones.\n  leave out period_seconds, and give a slow replica a smaller batch"
        )
    needs_own_step = requirements.closure or strategy.num_microbatches != 1
    if not requirements.attachable or requirements.whole_model or needs_own_step:
        raise StrategyError(
            f"{strategy} needs the whole model or its own training step, so it cannot run on shards.\n"
            "  synchronize sharded replicas with diloco, local_sgd, dpsgd, powersgd, top_k or a similar strategy;\n"
            '  an outer optimizer of your own needs update_scope = "element"'
        )


def is_sharding_invariant(strategy: Strategy) -> bool:
    """Return whether the result of `strategy` is independent of how the model is sharded."""
    requirements = strategy.requirements
    if requirements.timing_dependent or requirements.position_dependent:
        return False
    return strategy.effect in ("exact", "late", "local")
