"""`Run`, the immutable description of a training run on which the rest of the API is built."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster.files import LOCAL_CLUSTER_NAME as LOCAL_CLUSTER_NAME
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.compute.op_table import TimingTable
from geartrain.perf.workload.spec import Workload
from geartrain.run import arguments
from geartrain.run.arguments import ClusterLike, StrategyLike, TaskLike, WorkloadLike
from geartrain.run.config import (
    MEASURED_COMPUTE_MODEL,
    RunConfig,
    default_compute_model,
    default_strategies,
    distinct_local_batch_sizes,
    resolve_compute_model,
    trace_task,
    validate_batch_size,
)
from geartrain.run.predict.prediction import Prediction
from geartrain.run.predict.prediction_list import predict_one, with_explanation
from geartrain.run.predict.run_spec import RunSpec
from geartrain.training.core.strategy import Strategy
from geartrain.training.task.definition import Task

if TYPE_CHECKING:
    from geartrain.report.progress import ProgressOption
    from geartrain.run.compare.runner import Comparison


@dataclass(frozen=True, kw_only=True, init=False, repr=False)
class Run(RunConfig):
    """A training run, defined by a model, a cluster, a strategy and a number of workers.

    Arguments accept names, objects and, where applicable, file paths. They are validated on construction, except that
    the cluster's capacity is checked only when the run is used.

    Args:
        workload: A model for timing only, without weights or data: "resnet50", "gpt2:dtype=bf16", "hf:ID",
            "FILE.py:FUNCTION", a `geartrain.Model`, or a module with an `example_input_array`.
        task: A model with data to actually train, instead of a workload: "digits", "FILE.py:NAME", or a `Task`.
        cluster: A preset ("ethernet-10g"), a TOML file, or a `Cluster`.
        strategy: For example "dasgd:period=4" or `geartrain.DaSGD(period=4)`. Default: "ddp", or "single" for
            one worker.
        workers: Number of training ranks, not counting servers.
        batch: Global batch size. Default: 32 per worker.
        engine: "simulated" runs in virtual time, "real" runs local processes, and "emulated" runs local processes over
            links throttled to match the cluster.
        compute: Compute model: "fitted", "roofline", "measured", "constant:10 us", "table:FILE", "profile:FILE", or a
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

    def to_spec(self) -> RunSpec:
        """Convert this run to a `RunSpec`, the input of performance prediction, tracing its model if needed."""
        return to_run_specs([self])[0]

    def train(
        self,
        *,
        steps: int | None = None,
        seed: int = 0,
        out: str | Path | None = None,
        overwrite: bool = False,
        progress: ProgressOption = None,
    ) -> Comparison:
        """Train with this run's strategy and cluster. A timing-only workload is simulated on meta tensors.

        Args:
            steps, seed, out, overwrite, progress: See `geartrain.compare`.

        Example:
            >>> Run(task="digits", cluster="ethernet-1g", workers=2).train(steps=20).results[0].steps
            20
        """
        if self.framework is not None:
            raise ConfigurationError(f"framework={self.framework!r} applies only to predictions; leave it out to train")
        from geartrain.run.compare.execution import train_single_run  # slow to import

        return train_single_run(self, steps=steps, seed=seed, out=out, overwrite=overwrite, progress=progress)

    def predict(self, *, simulate: bool = False) -> Prediction:
        """Predict a step's time, memory, energy and cost, its bottleneck, and which changes would help.

        Args:
            simulate: Simulate a few steps on meta tensors instead of using the analytical model.

        Raises:
            PlacementError: If the cluster has too few devices.
            StrategyError: If the strategy cannot train this model.

        Example:
            >>> run = Run(workload="resnet50", cluster="ethernet-10g", workers=2)
            >>> round(run.predict().step_time, 4)
            0.1433
        """
        with use_argument_names_in_errors():
            return with_explanation(predict_one(self.to_spec(), simulated=simulate))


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
    framework: str | None = None,
    general_defaults: Sequence[str] = (),
) -> list[Run]:
    """Return a `Run` for each combination of cluster, worker count and strategy, nested in that order.

    Args:
        general_defaults: The strategies to run if `strategies` is None, unless the task has its own.
    """
    if batch is not None and batch_per_worker is not None:
        raise ConfigurationError(
            "--batch is the total over all workers, --batch-per-worker that of each: give one of them"
        )
    local_batch = None if batch_per_worker is None else validate_batch_size(batch_per_worker)
    resolved_task = None if task is None else arguments.resolve_task(task)
    if strategies is None and general_defaults:
        strategies = default_strategies(resolved_task, *general_defaults)
    strategy_list: Sequence[Strategy | None] = (
        [None] if strategies is None else arguments.resolve_strategies(strategies)
    )
    # A name is resolved for each cluster, whose devices determine its defaults.
    resolved_workload = (
        workload if workload is None or isinstance(workload, str) else arguments.resolve_workload(workload)
    )
    return [
        Run(
            workload=resolved_workload,
            task=resolved_task,
            cluster=resolved_cluster,
            strategy=strategy,
            workers=count,
            batch=batch if local_batch is None else local_batch * count,
            engine=engine,
            compute=compute,
            batch_split=batch_split,
            framework=framework,
        )
        for resolved_cluster in arguments.resolve_clusters(cluster)
        for count in arguments.resolve_worker_counts(workers)
        for strategy in strategy_list
    ]


def to_run_specs(runs: Sequence[Run]) -> list[RunSpec]:
    """Convert runs to `RunSpec`s for prediction. Each task is traced and measured only once."""
    workload_cache: dict[int, Workload] = {}
    compute_model_cache: dict[int, ComputeModel] = {}
    return [_to_run_spec(run, runs, workload_cache, compute_model_cache) for run in runs]


def _to_run_spec(
    run: Run, runs: Sequence[Run], workload_cache: dict[int, Workload], compute_model_cache: dict[int, ComputeModel]
) -> RunSpec:
    task = run.task
    workload = run.workload
    if task is not None:
        workload = workload_cache.get(id(task)) or workload_cache.setdefault(id(task), trace_task(task))
    assert workload is not None, "a run has a workload or a task"
    compute = default_compute_model(task, run.cluster) if run.compute is None else run.compute
    if compute == MEASURED_COMPUTE_MODEL and task is not None:
        if id(task) not in compute_model_cache:
            sizes = {
                size
                for other in runs
                if other.task is task
                for size in distinct_local_batch_sizes(other.batch, other.workers)
            }
            compute_model_cache[id(task)] = resolve_compute_model(
                MEASURED_COMPUTE_MODEL, lambda: _measure_op_times(task, sizes)
            )
        compute_model = compute_model_cache[id(task)]
    else:
        compute_model = resolve_compute_model(compute)
    return RunSpec(
        workload=workload,
        cluster=run.cluster,
        strategy=run.strategy,
        ranks=run.workers,
        batch=run.batch,
        compute_model=compute_model,
        framework=run.framework,
    )


def _measure_op_times(task: Task, sizes: set[int]) -> TimingTable:
    from geartrain.calibration.op_timing import measure_op_timing_table  # slow to import

    return measure_op_timing_table(task, sorted(sizes))
