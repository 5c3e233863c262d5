"""From what a user gives, names, paths or objects, to values; each error says which argument it is about."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import Field, fields, is_dataclass
from pathlib import Path
from typing import Any, get_args

from torch import nn

from geartrain.common.errors import ConfigurationError, UnknownName
from geartrain.common.resource_limits import MOST_RANKS, check_whole
from geartrain.models import WORKLOADS, get_workload
from geartrain.models.settings import Settings
from geartrain.models.tasks import get_task
from geartrain.models.tracing.model import Model, traced
from geartrain.models.user_model import as_model
from geartrain.perf.cluster import Cluster, load_cluster
from geartrain.perf.workload.spec import Workload
from geartrain.strategies import parse, parse_list
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.worker import Task

GivenWorkload = str | Workload | Model | nn.Module
GivenTask = str | Task
GivenCluster = str | Path | Cluster
GivenStrategy = str | Strategy

SHARES = get_args(Cluster.model_fields["batch_split"].annotation)
"""How batches can be dealt; see `Cluster`."""


def refused(argument: str, given: object, expected: str) -> ConfigurationError:
    """The error about an argument of a wrong kind."""
    text = repr(given)
    shown = text if len(text) <= 60 else f"{text[:57]}..."
    return ConfigurationError(f"{argument} is {shown}, of type {type(given).__name__}; give {expected}")


def the_workload(given: GivenWorkload) -> Workload:
    """The shape of a model's step; of a model given as an object it is traced, and its values are not looked at."""
    if isinstance(given, Workload):
        return given
    if isinstance(given, str):
        return get_workload(given)
    if isinstance(given, Model | nn.Module):
        name = type(given.module if isinstance(given, Model) else given).__name__
        return traced(as_model(given, name), Settings(), name=name, source="a module given in Python")
    raise refused("workload", given, "a name like 'resnet50', a geartrain.Model or a geartrain.Workload")


def the_task(given: GivenTask) -> Task:
    """A task by its name or file, or as it is."""
    if isinstance(given, Task):
        return given
    if not isinstance(given, str):
        raise refused("task", given, "a name like 'digits', 'FILE.py:CLASS', or a geartrain.Task")
    if given in WORKLOADS:
        raise ConfigurationError(f"{given!r} is a workload: give --workload {given} instead of --task {given}")
    return get_task(given)


def task_text(task: Task | None) -> str:
    """The name of a task, and its settings that differ from their defaults."""
    if task is None:
        return ""
    settings: tuple[Field[Any], ...] = fields(task) if is_dataclass(task) else ()
    changed = [f"{one.name}={getattr(task, one.name)}" for one in settings if getattr(task, one.name) != one.default]
    return f"{task.name}:{','.join(changed)}" if changed else task.name


def the_cluster(given: GivenCluster, shares: str | None = None) -> Cluster:
    """A cluster by the name of a preset or the path of a file, or as it is; with other `shares`, if they are given."""
    if shares is not None:
        if shares not in SHARES:
            raise UnknownName("way to deal a batch (--batch-split)", shares, SHARES)
        return the_cluster(given).model_copy(update={"batch_split": shares})
    if isinstance(given, Cluster):
        return given
    if isinstance(given, str | Path):
        return load_cluster(given)
    raise refused("cluster", given, "a name like 'ethernet-10g', the path of a TOML file, or a geartrain.Cluster")


def the_strategy(given: GivenStrategy) -> Strategy:
    """A strategy from its text, or as it is."""
    if isinstance(given, Strategy):
        return given
    if isinstance(given, str):
        return parse(given)
    raise refused("strategy", given, "a string like 'dasgd:period=4', or a strategy like geartrain.DaSGD(period=4)")


def several_strategies(given: GivenStrategy | Iterable[GivenStrategy]) -> list[Strategy]:
    """Strategies from one text, where they stand between commas, or from a list."""
    if isinstance(given, str):
        return parse_list(given)
    if isinstance(given, Strategy):
        return [given]
    return [the_strategy(one) for one in _items("strategies", given, "strategies")]


def several_clusters(given: GivenCluster | Iterable[GivenCluster]) -> list[Cluster]:
    """Clusters from one text, where they stand between commas, or from a list."""
    if isinstance(given, str):
        return [the_cluster(one.strip()) for one in given.split(",")]
    if isinstance(given, Path | Cluster):
        return [the_cluster(given)]
    return [the_cluster(one) for one in _items("cluster", given, "clusters")]


def several_workers(given: int | Iterable[int]) -> list[int]:
    """Numbers of workers, each once."""
    if isinstance(given, str) or not isinstance(given, Iterable):
        return [the_workers(given)]
    return list(dict.fromkeys(the_workers(one) for one in _items("workers", given, "integers")))


def the_workers(given: int) -> int:
    """A number of workers."""
    count = whole("workers", given)
    if count < 1:
        raise ConfigurationError(f"--ranks {count}: a run needs at least 1 worker")
    check_whole("--ranks", count, most=MOST_RANKS)
    return count


def whole(argument: str, given: int) -> int:
    """A whole number; also NumPy's."""
    try:
        if isinstance(given, bool | str):
            raise TypeError
        return given.__index__()
    except (AttributeError, TypeError):
        raise refused(argument, given, "an integer") from None


def _items(argument: str, given: Iterable[Any], what: str) -> Sequence[Any]:
    try:
        found = list(given)
    except TypeError:
        raise refused(argument, given, f"one or a list of {what}") from None
    if not found:
        raise ConfigurationError(f"{argument} is empty; give at least one")
    return found
