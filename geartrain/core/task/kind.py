"""`TaskKind`, which pairs specialized tasks, such as graphs, with the strategies written for them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class TaskKind:
    """A family of tasks with more structure than a model and a dataset.

    A task declares it as `Task.kind`, and a strategy that needs this structure as `Strategy.task_kind`.

    Attributes:
        description: Names such a task in messages, like "a graph task".
        example: How to get one, like "packages-graph or a geartrain.GraphTask".
        strategies: The strategies that `compare` runs by default. The first is the default of `train` and `check`.
        exclusive: Whether general strategies other than `single` are rejected, because a step is not a dense
            computation on independent samples. Such a task is not traced, so `predict` rejects it too.
    """

    description: str
    example: str
    strategies: tuple[str, ...]
    exclusive: bool = True
