"""Converts the arguments of simulations, predictions and comparisons, such as clusters and workloads, to objects."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.framework import FrameworkSpec, parse_framework
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster import Cluster, load_cluster, resolve_gpu_name, typical_cluster
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.workload.spec import Workload, WorkloadSpec
from geartrain.strategies import parse_list
from geartrain.trainer.run.arguments import (
    StrategyLike,
    argument_type_error,
    check_batch_split,
    resolve_strategy,
    resolve_worker_count,
)

if TYPE_CHECKING:
    from torch import nn

    from geartrain.core.task.definition import Task
    from geartrain.simulator.models.tracing.traceable_model import Model

WorkloadLike: TypeAlias = "str | WorkloadSpec | Workload | Model | nn.Module"
ClusterLike = str | Path | Cluster
MEASURED_COMPUTE_MODEL = "measured"
DEFAULT_COMPUTE_MODEL = "fitted"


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


def resolve_cluster(value: ClusterLike, batch_split: str | None = None) -> Cluster:
    """Return the `Cluster` for a preset name, path or cluster object, overriding its `batch_split` if given."""
    if batch_split is not None:
        check_batch_split(batch_split)
        return resolve_cluster(value).model_copy(update={"batch_split": batch_split})
    if isinstance(value, Cluster):
        return value
    if isinstance(value, str | Path):
        return load_cluster(value)
    raise argument_type_error(
        "cluster", value, "a name like 'ethernet-10g', the path of a TOML file, or a geartrain.Cluster"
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


def fit_worker_counts(counts: Iterable[int], cluster: ClusterLike | Iterable[ClusterLike]) -> list[int]:
    """Return the default worker `counts`, each lowered to the number of devices of the smallest cluster."""
    fitted = list(counts)
    for resolved in resolve_clusters(cluster):
        if resolved.num_nodes is not None:
            num_devices = sum(len(nodes) * group.devices_per_node for group, nodes in resolved.node_group_ranges())
            fitted = [min(count, num_devices) for count in fitted]
    return list(dict.fromkeys(fitted))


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


def _as_nonempty_list(argument: str, value: Iterable[Any], description: str) -> Sequence[Any]:
    try:
        items = list(value)
    except TypeError:
        raise argument_type_error(argument, value, f"one or a list of {description}") from None
    if not items:
        raise ConfigurationError(f"{argument} is empty; give at least one")
    return items
