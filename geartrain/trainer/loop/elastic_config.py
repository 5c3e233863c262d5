"""The options of the built-in loop as a node of an elastic job, and the trainings that cannot be one."""

from __future__ import annotations

from dataclasses import dataclass, field

from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.common.input_files import validate_data
from geartrain.common.job_record import JobSpec
from geartrain.common.options import Option
from geartrain.common.recipe import Recipe
from geartrain.common.sharing import Sharing
from geartrain.core.strategy import Strategy, unsupported_strategy_error
from geartrain.core.task.definition import Task, data_sources


@dataclass(frozen=True, kw_only=True)
class ElasticConfig:
    """How a task joins an elastic job.

    Attributes:
        invite, timeout, is_main: The arguments of `join_job`.
        micro_batch: The most samples in a forward pass of one of this node's workers.
        recipe: The result of `describe_task`.
        finding: That of `first_finding`.
    """

    invite: str = field(repr=False)
    timeout: float
    is_main: bool = False
    micro_batch: int | None = None
    recipe: Recipe = field(default_factory=dict, repr=False)
    finding: Sharing | None = None


@dataclass(frozen=True, kw_only=True)
class JobSettings:
    """The options of the main node that the other nodes take over, besides its batch size, length and strategy."""

    seed: int
    evaluate_every: int
    evaluate_last_step: bool
    checkpoint_every: int

    @classmethod
    def of(cls, spec: JobSpec) -> JobSettings:
        """Read them from a job. Raises `ConfigurationError` if its main node does not train a task."""
        if "evaluate_last_step" not in spec.settings:
            raise ConfigurationError(
                "the main node of this job trains in a script's own loop, and not a task\n"
                "  start the same script on this node"
            )
        return validate_data(cls, spec.settings, "the main node's job", "set of options", ConfigurationError)


def check_can_join(strategy: Strategy, task: Task, num_workers: int) -> None:
    """Raise `ConfigurationError` if the training needs something of all nodes that only one node can give."""
    if strategy.splits_model and not strategy.supports_elastic and not strategy.roles(num_workers).services:
        raise StrategyError(
            "{} needs a fixed set of workers, so it cannot train with {}: every elastic node holds the whole model\n"
            "  to split the model across nodes, use `geartrain train --pool` instead; to split it within each node, "
            "give a layout like parallel:dp_shard=8,replicate=diloco",
            str(strategy),
            Option("join"),
        )
    if not strategy.supports_elastic or strategy.roles(num_workers).services:
        raise unsupported_strategy_error(strategy)
    join = Option("join")
    if task.sync_batch_norm:
        raise ConfigurationError("sync_batch_norm needs all nodes in every layer; leave out it or {}", join)
    source = data_sources(task).get("train_data")
    if source is not None and source.has_clients:
        raise ConfigurationError(
            "clients are divided among a fixed number of workers, which a job with {} does not have\n"
            "  give each node its own train_data, and Task(local_data=True) instead of clients or a partition",
            join,
        )
    if source is not None and source.is_shard and not task.local_data:
        raise ConfigurationError(
            "each process has built another stream as train_data, but a job with {} divides one stream\n"
            "  give all of them the whole stream, or declare Task(local_data=True)",
            join,
        )
