"""Converts user arguments (names, paths or objects) to geartrain objects, with errors that name the argument."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import fields, is_dataclass
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, get_args

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_RANKS, check_int_range
from geartrain.simulator.cluster import Cluster, load_cluster, resolve_gpu_name, typical_cluster
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.shipped_traces import preset_metadata
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.workload.spec import Workload, WorkloadSpec
from geartrain.strategies import STRATEGY_REGISTRY, parse, parse_list
from geartrain.training.core.framework import FrameworkSpec, parse_framework
from geartrain.training.core.strategy import Strategy

if TYPE_CHECKING:
    from torch import nn

    from geartrain.simulator.models.tracing.traceable_model import Model
    from geartrain.training.task.definition import Task

WorkloadLike: TypeAlias = "str | WorkloadSpec | Workload | Model | nn.Module"
TaskLike: TypeAlias = "str | Task"
ClusterLike = str | Path | Cluster
StrategyLike = str | Strategy


MEASURED_COMPUTE_MODEL = "measured"
DEFAULT_COMPUTE_MODEL = "fitted"

BATCH_SPLITS = get_args(Cluster.model_fields["batch_split"].annotation)
"""The valid ways to split a global batch among workers; see `Cluster`."""


def argument_type_error(argument: str, value: object, expected: str) -> ConfigurationError:
    """Return the error for an argument of the wrong type."""
    text = repr(value)
    if len(text) > 60:
        text = f"{text[:57]}..."
    return ConfigurationError(f"{argument} is {text}, of type {type(value).__name__}; give {expected}")


def resolve_workload(value: WorkloadLike, cluster: Cluster | None = None) -> Workload:
    """Return the `Workload` for a name or model. A model is traced without reading its weights.

    The devices of `cluster` determine the default precision and attention kernel of a named transformer.
    """
    if isinstance(value, Workload):
        return value
    if isinstance(value, str | WorkloadSpec):
        devices = [group.device for group in cluster.nodes] if cluster else []
        return get_workload(value, *devices)

    from torch import nn

    from geartrain.simulator.models.tracing.traceable_model import Model, trace_model
    from geartrain.simulator.models.user_model import as_model

    if isinstance(value, Model | nn.Module):
        module = value.module if isinstance(value, Model) else value
        name = type(module).__name__
        return trace_model(as_model(value, name), WorkloadOptions(), name=name, source="a module given in Python")
    raise argument_type_error("workload", value, "a name like 'resnet50', a geartrain.Model or a geartrain.Workload")


def resolve_task(value: TaskLike) -> Task:
    """Return the `Task` for a name, a "FILE.py:NAME" string or a task object."""
    from geartrain.tasks.registry import get_task
    from geartrain.training.task.definition import Task

    if isinstance(value, Task):
        return value
    if not isinstance(value, str):
        raise argument_type_error("task", value, "a name like 'digits', 'FILE.py:NAME', or a geartrain.Task")
    if value in preset_metadata():
        raise ConfigurationError(
            "{!r} is a workload: give {} instead of {}", value, Option("workload", value), Option("task", value)
        )
    return get_task(value)


def format_task(task: Task | None, *, hyperparameters: bool = True) -> str:
    """Return a task's name followed by its non-default options, if wanted without those of its optimizer."""
    if task is None:
        return ""
    changed: list[str] = []
    if is_dataclass(task):
        for option in fields(task):
            if not hyperparameters and option.metadata.get("hyperparameter"):
                continue
            value = getattr(task, option.name)
            if value != option.default:
                changed.append(f"{option.name}={value}")
    return f"{task.name}:{','.join(changed)}" if changed else task.name


def resolve_cluster(value: ClusterLike, batch_split: str | None = None) -> Cluster:
    """Return the `Cluster` for a preset name, path or cluster object, overriding its `batch_split` if given."""
    if batch_split is not None:
        if batch_split not in BATCH_SPLITS:
            raise UnknownNameError("batch split", batch_split, BATCH_SPLITS)
        return resolve_cluster(value).model_copy(update={"batch_split": batch_split})
    if isinstance(value, Cluster):
        return value
    if isinstance(value, str | Path):
        return load_cluster(value)
    raise argument_type_error(
        "cluster", value, "a name like 'ethernet-10g', the path of a TOML file, or a geartrain.Cluster"
    )


def resolve_strategy(value: StrategyLike) -> Strategy:
    """Return the `Strategy` for a strategy string or object."""
    if isinstance(value, Strategy):
        return value
    if isinstance(value, str):
        return parse(value)
    raise argument_type_error(
        "strategy", value, "a string like 'dasgd:period=4', or a strategy like geartrain.DaSGD(period=4)"
    )


def resolve_framework(value: str | FrameworkSpec) -> FrameworkSpec:
    """Return the `FrameworkSpec` for a string. Raises `ConfigurationError` if its profile cannot be loaded."""
    if isinstance(value, str):
        value = parse_framework(value)
    if not isinstance(value, FrameworkSpec):
        raise argument_type_error("framework", value, "a string like 'torchtitan'")
    load_framework(value)
    return value


def resolve_strategies(value: StrategyLike | Iterable[StrategyLike]) -> list[Strategy]:
    """Return a list of strategies from a comma-separated string, a strategy or an iterable."""
    if isinstance(value, str):
        return parse_list(value)
    if isinstance(value, Strategy):
        return [value]
    return [resolve_strategy(item) for item in _as_nonempty_list("strategies", value, "strategies")]


def resolve_clusters(value: ClusterLike | Iterable[ClusterLike]) -> list[Cluster]:
    """Return a list of clusters from a comma-separated string, a path, a cluster or an iterable."""
    if isinstance(value, str):
        return [resolve_cluster(item.strip()) for item in value.split(",")]
    if isinstance(value, Path | Cluster):
        return [resolve_cluster(value)]
    return [resolve_cluster(item) for item in _as_nonempty_list("cluster", value, "clusters")]


def resolve_gpus(
    value: str | Iterable[str], cluster: object = None, workers: int | Iterable[int] | None = None
) -> list[tuple[str, int | None]]:
    """Return the device presets and counts of "8xh100,a100". A plain name gets each of `workers`, or None."""
    if cluster is not None:
        raise ConfigurationError(
            "{} assumes typical rented servers, and {} describes yours; give one of them",
            Option("gpu"),
            Option("cluster"),
        )
    names = value.split(",") if isinstance(value, str) else _as_nonempty_list("gpu", value, "GPU names")
    counts: Sequence[int | None] = [None] if workers is None else resolve_worker_counts(workers)
    pairs = [split_gpu_count(str(name).strip(), count) for name in names for count in counts]
    return list(dict.fromkeys((resolve_gpu_name(name), count) for name, count in pairs))


def split_gpu_count(gpu: str, workers: int | None = None) -> tuple[str, int | None]:
    """Return the name and the count in "8xh100", or a plain name and `workers`. The counts must not differ."""
    match = re.fullmatch(r"\s*(\d{1,9}) ?[xX] ?(\w.+)", str(gpu))
    if match is None:
        return gpu, workers
    count = resolve_worker_count(int(match[1]))
    if workers not in (None, count):
        raise ConfigurationError(
            "{} and {} give different numbers of GPUs; leave out one", Option("gpu", gpu), Option("workers", workers)
        )
    return match[2], count


def resolve_cluster_or_gpu(cluster: ClusterLike | None, gpu: str | None, ranks: int) -> Cluster:
    """Return the given cluster, typical servers for `ranks` GPUs of one type, or else this machine."""
    if gpu is None:
        return resolve_cluster(LOCAL_CLUSTER_NAME if cluster is None else cluster)
    return typical_cluster(resolve_gpus([gpu], cluster)[0][0], ranks)


def resolve_worker_counts(value: int | Iterable[int]) -> list[int]:
    """Return validated worker counts, without duplicates, from an integer or an iterable."""
    if isinstance(value, str) or not isinstance(value, Iterable):
        return [resolve_worker_count(value)]
    return list(dict.fromkeys(resolve_worker_count(item) for item in _as_nonempty_list("workers", value, "integers")))


def resolve_worker_count(value: int) -> int:
    """Return `value` as a worker count. Raises `ConfigurationError` if it is not an integer in range."""
    count = require_int("workers", value)
    if count < 1:
        raise ConfigurationError("{}: a run needs at least 1 worker", Option("workers", count))
    check_int_range(Option("workers"), count, maximum=MAX_RANKS)
    return count


def check_positive_number(name: str, value: object) -> None:
    """Raise `ConfigurationError` unless the value of the option `name` is a positive, finite number."""
    if isinstance(value, bool) or not isinstance(value, Real):
        raise argument_type_error(name, value, "a number")
    if not 0 < float(value) < math.inf:
        raise ConfigurationError("{}: give a positive number", Option(name, value))


def check_target(name: str, target: float | None) -> None:
    """Raise `ConfigurationError` if the target loss or metric `name` is given and not finite."""
    if target is not None and not math.isfinite(target):
        raise ConfigurationError("{}: give a finite number", Option(name, target))


def validate_batch_size(batch: int) -> int:
    """Return `batch`, or raise `ConfigurationError` unless it is a positive integer in range."""
    count = require_int("batch", batch)
    if count < 1:
        raise ConfigurationError("{}: a step needs at least 1 sample", Option("batch", count))
    check_int_range(Option("batch"), count)
    return count


def default_strategies(task: Task | None, *general_defaults: str) -> tuple[str, ...]:
    """Return the default strategies for a specialized task, such as a GNN, or else `general_defaults`."""
    if task and task.kind:
        # A kind names the strategies of several papers, each of which may have been removed.
        return tuple(name for name in task.kind.strategies if name in STRATEGY_REGISTRY) or ("single",)
    return general_defaults


def default_compute_model(task: Task | None, cluster: Cluster) -> str:
    """Return how to estimate operator times by default: "measured" for a task on this machine, else "fitted"."""
    if task is None or cluster.name != LOCAL_CLUSTER_NAME:
        return DEFAULT_COMPUTE_MODEL
    if task.kind and task.kind.exclusive:  # its strategies run other operators than the measured plain loop
        return DEFAULT_COMPUTE_MODEL
    return MEASURED_COMPUTE_MODEL


def resolve_compute_model(
    compute: str | ComputeModel, measure: Callable[[], TimingTable] | None = None
) -> ComputeModel:
    """Return the `ComputeModel` for a string or compute model object.

    Args:
        measure: Measures op timings on this machine. If None, "measured" is rejected.
    """
    if isinstance(compute, ComputeModel):
        return compute
    if isinstance(compute, str):
        return parse_compute(compute, measure)
    raise argument_type_error("compute", compute, "a string like 'roofline' or a ComputeModel")


def require_int(argument: str, value: int) -> int:
    """Return a Python or NumPy integer as an `int`. Raises `ConfigurationError` for other types."""
    try:
        if isinstance(value, bool | str):
            raise TypeError
        return value.__index__()
    except (AttributeError, TypeError):
        raise argument_type_error(argument, value, "an integer") from None


def _as_nonempty_list(argument: str, value: Iterable[Any], description: str) -> Sequence[Any]:
    try:
        items = list(value)
    except TypeError:
        raise argument_type_error(argument, value, f"one or a list of {description}") from None
    if not items:
        raise ConfigurationError(f"{argument} is empty; give at least one")
    return items
