"""`Run`, the immutable description of a run on a cluster, on which predictions and comparisons are built."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, get_args

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.core.framework import FrameworkSpec
from geartrain.core.splits import DEFAULT_BATCH_PER_WORKER
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.prediction.run_spec import RunSpec, SearchesLayout
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.arguments import MEASURED_COMPUTE_MODEL, ClusterLike, WorkloadLike
from geartrain.simulator.workload.spec import Workload, WorkloadSpec
from geartrain.simulator.workload.transforms import with_tf32_convolutions
from geartrain.trainer.run.arguments import (
    StrategyLike,
    TaskLike,
    default_strategies,
    format_task,
    resolve_strategy_or_default,
    resolve_task,
    resolve_worker_count,
    validate_batch_size,
)
from geartrain.trainer.run.run import BaseRun, EngineName

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task
    from geartrain.simulator.prediction.prediction import Prediction


@dataclass(frozen=True, kw_only=True, init=False, repr=False)
class Run(BaseRun):
    """A training run, defined by a model, a cluster, a strategy and a number of workers.

    Arguments accept names, objects and, where applicable, file paths. They are validated on construction, except that
    the cluster's capacity is checked only when the run is used.

    Args:
        workload: A model for timing only, without weights or data: "resnet50", "gpt2:dtype=bf16", "hf:ID",
            "FILE.py:FUNCTION", a `geartrain.Model`, or a module with an `example_input_array`.
        task: A model with data to actually train, instead of a workload: "digits", "FILE.py:NAME", or a `Task`.
        cluster: A preset ("ethernet-10g"), a TOML file, or a `Cluster`. Default: this machine.
        gpu: Instead of `cluster`, typical servers of a GPU, such as "h100". "8xh100" also gives `workers`.
        strategy: For example "dasgd:period=4" or `geartrain.DaSGD(period=4)`. Default: "ddp", or "single" for
            one worker.
        workers: Number of training ranks, not counting servers.
        batch: Global batch size. Default: 32 per worker.
        engine: "simulated" runs in virtual time, "real" runs local processes, and "emulated" runs local processes over
            links throttled to match the cluster.
        compute: Compute model: "fitted", "roofline", "measured", "constant:10 us", "profile:v100", or a
            `ComputeModel`. Default in simulation: "measured" for a task on the cluster "local", otherwise "fitted".
            Other engines default to real time.
        batch_split: "equal" splits each batch evenly, "speed" in proportion to device speed. Default: the cluster
            file's value, otherwise "equal".
        framework: Training framework to predict for, such as "megatron" or "torchtitan:compile=true". Default: the
            strategy's `framework` option, otherwise eager PyTorch.

    Example:
        >>> Run(workload="resnet50", cluster="ethernet-10g", workers=2)
        Run(workload='resnet50', cluster='ethernet-10g', strategy='ddp', workers=2, batch=64)
    """

    workload: Workload | None
    cluster: Cluster
    compute: str | ComputeModel | None
    framework: FrameworkSpec | None

    def __init__(
        self,
        *,
        workers: int | None = None,
        workload: WorkloadLike | None = None,
        task: TaskLike | None = None,
        cluster: ClusterLike | None = None,
        gpu: str | None = None,
        strategy: StrategyLike | None = None,
        batch: int | None = None,
        engine: str = "simulated",
        compute: str | ComputeModel | None = None,
        batch_split: str | None = None,
        framework: str | FrameworkSpec | None = None,
    ) -> None:
        if (task is None) == (workload is None):
            raise ConfigurationError(
                "give either {} or {}, e.g. {} or {}",
                Option("task"),
                Option("workload"),
                Option("task", "digits"),
                Option("workload", "resnet50"),
            )
        if gpu is not None:
            gpu, workers = arguments.split_gpu_count(gpu, workers)
        if workers is None:
            raise ConfigurationError("give {}, or a count like {}", Option("workers"), Option("gpu", "8xh100"))
        workers = resolve_worker_count(workers)
        cluster = arguments.resolve_cluster(arguments.resolve_cluster_or_gpu(cluster, gpu, workers), batch_split)
        batch_per_worker = DEFAULT_BATCH_PER_WORKER
        if task is not None:
            task = resolve_task(task)
            batch_per_worker = task.batch_per_worker
        if workload is not None:
            workload = arguments.resolve_workload(workload, cluster)
        if compute is None and engine == "simulated":
            compute = arguments.default_compute_model(task, cluster)
        values = {
            "workload": workload,
            "task": task,
            "cluster": cluster,
            "strategy": resolve_strategy_or_default(strategy, task, workers),
            "workers": workers,
            "batch": batch_per_worker * workers if batch is None else validate_batch_size(batch),
            "engine": engine,
            "compute": compute,
            "framework": None if framework is None else arguments.resolve_framework(framework),
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)

        self.__post_init__()
        self._check_engine()
        # It is loaded again when it is used. A mistake should not wait until then.
        measures_task = compute == MEASURED_COMPUTE_MODEL and task is not None
        if compute is not None and not measures_task:
            arguments.resolve_compute_model(compute)

    def _check_engine(self) -> None:
        """Raise `ConfigurationError` if the engine is unknown or incompatible with the other arguments."""
        if self.engine not in get_args(EngineName):
            raise UnknownNameError("engine", self.engine, get_args(EngineName))
        if self.engine == "simulated":
            return
        engine = Option("engine", self.engine)
        simulated = Option("engine", "simulated")
        is_local = self.cluster.name == LOCAL_CLUSTER_NAME
        if self.workload:
            raise ConfigurationError(
                "{} has no weights or data, so it can only be simulated; use {}, or {}",
                Option("workload", self.subject),
                simulated,
                Option("task"),
            )
        if self.engine == "emulated":
            if is_local:
                raise ConfigurationError(
                    "{} builds another cluster's links on this machine: give {}, e.g. ethernet-1g",
                    engine,
                    Option("cluster"),
                )
            return
        from geartrain.runtime.launch.launch import current_launch  # a prediction must not import PyTorch

        # A layout search needs a description of the real devices and links, and a pool has measured one.
        if not is_local and not isinstance(self.strategy, SearchesLayout) and not current_launch().is_on_pool:
            raise ConfigurationError(
                "{} runs on this machine, not on {!r}; leave out {}, or use {}",
                engine,
                self.cluster.name,
                Option("cluster"),
                simulated,
            )
        if self.compute is not None:
            raise ConfigurationError(
                "{} estimates compute time in simulations; {} measures it, so leave it out", Option("compute"), engine
            )

    @property
    def subject(self) -> str:
        """The name of the workload or task, with its options."""
        return self.workload.name if self.workload else format_task(self.task)

    @property
    def splits_by_speed(self) -> bool:
        return self.cluster.batch_split == "speed"

    def training_task(self) -> Task:
        """Return the task that the ranks run. For a workload, it replays the shapes on meta tensors."""
        from geartrain.simulator.timing_only.task import TimingOnlyTask  # imports PyTorch

        if self.task is not None:
            return self.task
        assert self.workload is not None, "a run has a workload or a task"
        return TimingOnlyTask(self.workload)

    def check_options(self, *, device: str | None, saves_or_evaluates: bool) -> None:
        if self.workload and saves_or_evaluates:
            raise ConfigurationError(
                "a workload is simulated for timing only: it has no checkpoints, loss or metric, so leave out "
                "{}, {}, {} and {}",
                Option("checkpoint_every"),
                Option("target_loss"),
                Option("target_metric"),
                Option("evaluate_every"),
            )
        if device and self.engine == "emulated":
            raise ConfigurationError(
                "{} does not apply to {}, which computes on the CPU; the devices are those of {}",
                Option("device", device),
                Option("engine", "emulated"),
                Option("cluster"),
            )
        if self.simulates_on_gpu(device):
            from geartrain.simulator.simulated.accelerator import check_device

            if self.task is None:
                raise ConfigurationError(
                    "{} has no effect on a workload, which computes nothing; the devices are those of {}",
                    Option("device", device),
                    Option("cluster"),
                )
            check_device(str(device))

    def __repr__(self) -> str:
        shown = {
            "workload" if self.workload else "task": self.subject,
            "cluster": self.cluster.name,
            "strategy": str(self.strategy),
            "workers": self.workers,
            "batch": self.batch,
        }
        if self.engine != "simulated":
            shown["engine"] = self.engine
        if self.compute is not None and str(self.compute) != arguments.default_compute_model(self.task, self.cluster):
            shown["compute"] = str(self.compute)
        if self.framework:
            shown["framework"] = str(self.framework)
        return f"Run({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    def to_spec(self) -> RunSpec:
        """Convert this run to a `RunSpec`, the input of performance prediction, tracing its model if needed."""
        return to_run_specs([self])[0]

    def predict(self, *, simulate: bool = False) -> Prediction:
        """Predict a step's time, memory and energy, its bottleneck, and which changes would help.

        For `auto`, it predicts what training would choose. `geartrain.predict` searches further layouts.

        Args:
            simulate: Simulate a few steps on meta tensors instead of using the analytical model.

        Raises:
            PlacementError: If the cluster has too few devices.
            StrategyError: If the strategy cannot train this model.

        Example:
            >>> run = Run(workload="resnet50", cluster="ethernet-10g", workers=2)
            >>> round(run.predict().step_time, 4)
            0.1399
        """
        # Slow to import.
        from geartrain.simulator.prediction.estimate import predict_one
        from geartrain.simulator.prediction.prediction_list import with_explanation

        return with_explanation(predict_one(self.to_spec(), simulated=simulate))


def with_cluster(run: BaseRun) -> Run:
    """Return `run` as a `Run`. If it has no cluster, it gets the description of this machine."""
    if isinstance(run, Run):
        return run
    return Run(
        task=run.task,
        strategy=run.strategy,
        workers=run.workers,
        batch=run.batch,
        engine=run.engine,
        batch_split="speed" if run.splits_by_speed else None,
    )


def expand_run_grid(
    *,
    workload: WorkloadLike | None = None,
    task: TaskLike | None = None,
    cluster: ClusterLike | Iterable[ClusterLike] = LOCAL_CLUSTER_NAME,
    strategies: StrategyLike | Iterable[StrategyLike] | None = None,
    workers: int | Iterable[int],
    batch: int | None = None,
    batch_per_worker: int | None = None,
    engine: str = "simulated",
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    framework: str | FrameworkSpec | None = None,
    general_defaults: Sequence[str] = (),
) -> list[Run]:
    """Return a `Run` for each combination of cluster, worker count and strategy, nested in that order.

    Args:
        general_defaults: The strategies to run if `strategies` is None, unless the task has its own.
    """
    if batch is not None and batch_per_worker is not None:
        raise ConfigurationError(
            "{} is the total over all workers, {} that of each: give one of them",
            Option("batch"),
            Option("batch_per_worker"),
        )
    if batch_per_worker is not None:
        batch_per_worker = validate_batch_size(batch_per_worker)
    if task is not None:
        task = resolve_task(task)
    if strategies is None and general_defaults:
        strategies = default_strategies(task, *general_defaults)
    strategy_list: Sequence[Strategy | None] = [None]
    if strategies is not None:
        strategy_list = arguments.resolve_strategies(strategies)
    # A module is traced once. A name is resolved for each cluster, whose devices determine its defaults.
    if workload is not None and not isinstance(workload, str | WorkloadSpec):
        workload = arguments.resolve_workload(workload)
    clusters = arguments.resolve_clusters(cluster)
    worker_counts = arguments.resolve_worker_counts(workers)

    runs = []
    for resolved_cluster, count, strategy in product(clusters, worker_counts, strategy_list):
        if batch_per_worker is not None:
            batch = batch_per_worker * count
        runs.append(
            Run(
                workload=workload,
                task=task,
                cluster=resolved_cluster,
                strategy=strategy,
                workers=count,
                batch=batch,
                engine=engine,
                compute=compute,
                batch_split=batch_split,
                framework=framework,
            )
        )
    return runs


def to_run_specs(runs: Sequence[Run]) -> list[RunSpec]:
    """Convert runs to `RunSpec`s for prediction. Each task is traced and measured only once."""
    # By the task's identity, because user-defined tasks may be unhashable.
    traced: dict[int, Workload] = {}
    measured: dict[int, ComputeModel] = {}
    specs = []
    for run in runs:
        task = run.task
        workload = run.workload
        if task is not None:
            if id(task) not in traced:
                traced[id(task)] = _trace_task(task)
            workload = traced[id(task)]
            if workload.dtype == "fp32" and all("tf32" in group.device.flops for group in run.cluster.nodes):
                workload = with_tf32_convolutions(workload)
        assert workload is not None, "a run has a workload or a task"

        compute = run.compute
        if compute is None:
            compute = arguments.default_compute_model(task, run.cluster)
        if compute == MEASURED_COMPUTE_MODEL and task is not None:
            if id(task) not in measured:
                measured[id(task)] = _measure_task(task, runs)
            compute = measured[id(task)]
        specs.append(
            RunSpec(
                workload=workload,
                cluster=run.cluster,
                strategy=run.strategy,
                ranks=run.workers,
                batch=run.batch,
                compute_model=arguments.resolve_compute_model(compute),
                framework=run.framework,
                num_clients=0 if task is None else _count_clients(task),
            )
        )
    return specs


def local_batch_sizes(run: Run) -> set[int]:
    """Return the local batch sizes of an even split: one value, or two if the batch does not divide."""
    smaller, remainder = divmod(run.batch, run.workers)
    sizes = {smaller, smaller + 1} if remainder else {smaller}
    return sizes - {0}


def _count_clients(task: Task) -> int:
    from geartrain.core.task.definition import num_clients  # imports PyTorch

    return num_clients(task)


def _trace_task(task: Task) -> Workload:
    from geartrain.simulator.models.workload_cache import cached_task_workload  # slow to import

    return cached_task_workload(task, 0)


def _measure_task(task: Task, runs: Sequence[Run]) -> ComputeModel:
    """Time the task's operators on this machine, at the local batch sizes of all `runs` that train it."""
    from geartrain.simulator.runs.op_timing import measure_op_timing_table  # slow to import

    sizes = set()
    for run in runs:
        if run.task is task:
            sizes |= local_batch_sizes(run)
    return arguments.resolve_compute_model(MEASURED_COMPUTE_MODEL, lambda: measure_op_timing_table(task, sorted(sizes)))
