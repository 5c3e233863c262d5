"""The fields of a `Run`, their defaults and their validation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, get_args

from geartrain.common.aliases import accepts_ranks
from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.resource_limits import check_int_range
from geartrain.perf.cluster import Cluster
from geartrain.perf.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.compute.op_table import TimingTable
from geartrain.perf.compute.parser import parse_compute
from geartrain.perf.graph.framework_profiles import load_framework
from geartrain.perf.workload.spec import Workload
from geartrain.run import arguments as user_args
from geartrain.run.arguments import ClusterLike, StrategyLike, TaskLike, WorkloadLike
from geartrain.strategies.model_parallel.layout_search.base import LayoutSearch
from geartrain.training.core.strategy import Strategy, check_task_kind
from geartrain.training.task.definition import Task

DEFAULT_BATCH_PER_WORKER = Task.batch_per_worker
"""Default local batch size. The default global batch is this times the run's own worker count."""

MEASURED_COMPUTE_MODEL = "measured"
DEFAULT_COMPUTE_MODEL = "fitted"

EngineName = Literal["emulated", "real", "simulated"]


@dataclass(frozen=True, kw_only=True, init=False, repr=False)
class RunConfig:
    """The validated fields of a run, with defaults applied. See `geartrain.Run` for the arguments."""

    workload: Workload | None
    task: Task | None = field(hash=False)  # user-defined tasks may be unhashable
    cluster: Cluster
    strategy: Strategy
    workers: int
    batch: int
    engine: EngineName
    compute: str | ComputeModel | None
    framework: str | None

    @use_argument_names_in_errors()
    @accepts_ranks
    def __init__(
        self,
        *,
        workers: int,
        workload: WorkloadLike | None = None,
        task: TaskLike | None = None,
        cluster: ClusterLike = LOCAL_CLUSTER_NAME,
        strategy: StrategyLike | None = None,
        batch: int | None = None,
        engine: str = "simulated",
        compute: str | ComputeModel | None = None,
        batch_split: str | None = None,
        framework: str | None = None,
    ) -> None:
        if (task is None) == (workload is None):
            raise ConfigurationError("give either --task or --workload, e.g. --task digits or --workload resnet50")
        workers = user_args.resolve_worker_count(workers)
        task = None if task is None else user_args.resolve_task(task)
        if strategy is None:
            strategy = default_strategies(task, "single" if workers == 1 else "ddp")[0]
        batch_per_worker = task.batch_per_worker if task else DEFAULT_BATCH_PER_WORKER
        cluster = user_args.resolve_cluster(cluster, batch_split)
        values = {
            "workload": None if workload is None else user_args.resolve_workload(workload, cluster),
            "task": task,
            "cluster": cluster,
            "strategy": user_args.resolve_strategy(strategy),
            "workers": workers,
            "batch": batch_per_worker * workers if batch is None else validate_batch_size(batch),
            "engine": engine,
            "compute": compute,
            "framework": framework,
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)
        check_task_kind(self.strategy, self.task)
        _check_engine_options(self)
        if framework is not None:
            if not isinstance(framework, str):
                raise user_args.argument_type_error("framework", framework, "a string like 'torchtitan'")
            load_framework(framework)  # validate early
        if compute is None and engine == "simulated":
            object.__setattr__(self, "compute", default_compute_model(self.task, self.cluster))
        elif compute is not None and not (compute == MEASURED_COMPUTE_MODEL and self.task):
            resolve_compute_model(compute)  # validate early

    @property
    def subject(self) -> str:
        """The name of the workload or task, with its options."""
        return self.workload.name if self.workload else user_args.format_task(self.task)

    def __repr__(self) -> str:
        arguments = {
            "workload" if self.workload else "task": self.subject,
            "cluster": self.cluster.name,
            "strategy": str(self.strategy),
            "workers": self.workers,
            "batch": self.batch,
        }
        if self.engine != "simulated":
            arguments["engine"] = self.engine
        if self.compute is not None and str(self.compute) != default_compute_model(self.task, self.cluster):
            arguments["compute"] = str(self.compute)
        if self.framework:
            arguments["framework"] = self.framework
        return f"Run({', '.join(f'{name}={value!r}' for name, value in arguments.items())})"


def default_strategies(task: Task | None, *general_defaults: str) -> tuple[str, ...]:
    """Return the default strategies for a specialized task, such as a GNN, or else `general_defaults`."""
    return task.kind.strategies if task and task.kind else general_defaults


def trace_task(task: Task, seed: int = 0) -> Workload:
    """Trace one training step of `task` and return it as a `Workload`."""
    from geartrain.models.tasks.workload_cache import cached_task_workload  # slow to import

    return cached_task_workload(task, seed)


def distinct_local_batch_sizes(batch: int, workers: int) -> set[int]:
    """Return the local batch sizes of an even split: one value, or two if the batch does not divide."""
    return {size for size in (batch // workers, -(-batch // workers)) if size}


def default_compute_model(task: Task | None, cluster: Cluster) -> str:
    """Return how to estimate operator times by default: "measured" for a task on this machine, else "fitted"."""
    if task and task.kind and task.kind.exclusive:  # its strategies run other operators than the measured plain loop
        return DEFAULT_COMPUTE_MODEL
    return MEASURED_COMPUTE_MODEL if task is not None and cluster.name == LOCAL_CLUSTER_NAME else DEFAULT_COMPUTE_MODEL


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
    raise user_args.argument_type_error("compute", compute, "a string like 'roofline' or a ComputeModel")


def validate_batch_size(batch: int) -> int:
    """Return `batch`, or raise `ConfigurationError` unless it is a positive integer in range."""
    count = user_args.require_int("batch", batch)
    if count < 1:
        raise ConfigurationError(f"--batch {count}: a step needs at least 1 sample")
    check_int_range("--batch", count)
    return count


def _check_engine_options(run: RunConfig) -> None:
    """Raise `ConfigurationError` if the run's engine is unknown or incompatible with its other arguments."""
    if run.engine not in get_args(EngineName):
        raise UnknownNameError("engine", run.engine, get_args(EngineName))
    if run.engine == "simulated":
        return
    if run.workload:
        raise ConfigurationError(
            f"--workload {run.subject} has shapes and no numbers, so it cannot run for real; "
            "use --engine simulated, or --task"
        )
    if run.engine == "emulated" and run.cluster.name == LOCAL_CLUSTER_NAME:
        raise ConfigurationError(
            "--engine emulated builds another cluster's links on this machine: give --cluster, e.g. ethernet-1g"
        )
    plans_for_cluster = isinstance(run.strategy, LayoutSearch)  # it needs a description of the real devices and links
    if run.engine == "real" and run.cluster.name != LOCAL_CLUSTER_NAME and not plans_for_cluster:
        raise ConfigurationError(
            f"--engine real runs on this machine, not on {run.cluster.name!r}; leave out --cluster, "
            "or use --engine simulated"
        )
    if run.engine == "real" and run.compute is not None:
        raise ConfigurationError(
            "--compute estimates compute time in simulations; --engine real measures it, so leave it out"
        )
