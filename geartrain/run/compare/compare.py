"""Implements `geartrain.compare`, which runs several strategies and reports them side by side."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from geartrain.common.aliases import accepts_ranks
from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.errors import ConfigurationError
from geartrain.perf.compute.models import ComputeModel
from geartrain.report.progress import ProgressOption
from geartrain.run.arguments import ClusterLike, StrategyLike, TaskLike, WorkloadLike
from geartrain.run.compare.builder import ComparisonGridOptions, build_comparison_grid, parse_seeds
from geartrain.run.compare.execution import run_comparison_on_all_processes
from geartrain.run.compare.runner import Comparison
from geartrain.run.run import LOCAL_CLUSTER_NAME, Run, expand_run_grid

DEFAULT_STRATEGIES = ("parameter_server", "peer_to_peer", "ddp")
"""The strategies that `compare` runs by default, unless the task is specialized and has its own."""


@accepts_ranks
def compare(
    *,
    task: TaskLike | None = None,
    workload: WorkloadLike | None = None,
    strategies: StrategyLike | Iterable[StrategyLike] | None = None,
    cluster: ClusterLike | Iterable[ClusterLike] = LOCAL_CLUSTER_NAME,
    workers: int | Iterable[int] = (2, 4),
    batch: int | None = None,
    engine: str = "simulated",
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    steps: int | None = None,
    seeds: int | Iterable[int] = 1,
    lr_scales: Iterable[float] | None = None,
    target_loss: float | None = None,
    target_metric: float | None = None,
    evaluate_every: int = 0,
    charge_evaluation: bool = False,
    checkpoint_every: int = 0,
    keep_models: bool = False,
    out: str | Path | None = None,
    resume: bool = False,
    overwrite: bool = False,
    jobs: int | None = None,
    timeout: str | None = None,
    max_restarts: int = 0,
    progress: ProgressOption = None,
) -> Comparison:
    """Train or simulate every combination of strategy, cluster and worker count, and compare the results.

    Under torchrun, srun, mpirun or Ray Train, call this in every process with `engine="real"`. The processes run one
    comparison across all nodes, and each receives the result.

    Args:
        task, workload, strategies, cluster, workers, batch, engine, compute, batch_split: See `geartrain.Run`.
            `strategies`, `cluster` and `workers` also accept several values. Default strategies: parameter_server,
            peer_to_peer and ddp, or those written for a specialized task such as a graph.
        steps: Number of training steps. Default: 50 for a task, up to 500 with a target, 3 for a workload; more if
            needed to time a whole period of each strategy.
        seeds: A number of seeds, which start at 0, or a list of particular ones. A seed determines the weights, the
            data order and the cluster's jitter. With several, the mean and the standard deviation are reported.
        lr_scales: Search the learning rate. Every strategy trains with each of these multiples of the task's learning
            rate, for the same steps and seeds, and is reported at its best.
        target_loss: Stop a run when its mean loss over 10 steps is at most this.
        target_metric: Stop a run when the task's main metric is this or better.
        evaluate_every: Steps between evaluations on worker 0. Default: 10 with `target_metric`, otherwise only at the
            end.
        charge_evaluation: Count periodic evaluations as training time.
        checkpoint_every: Steps between checkpoints, which are saved in `out`. 0 disables them.
        keep_models: Save each run's model as safetensors, in the subfolder `model` of its folder in `out`. It is the
            model that met the target metric, or else the final one.
        out: Folder for each run's configuration, step log and timeline.
        resume: Resume the comparison in `out`. Finished runs are loaded; the others continue from their last
            checkpoint. `steps` may be raised, which extends the runs that have not reached their target.
        overwrite: Delete an earlier comparison in `out`. Without this or `resume`, finding one is an error.
        jobs: Number of simulated runs to execute in parallel processes. Default: the number of cores.
        timeout: Abort a real run that makes no progress for this long, e.g. "5 min". Default: 8 s.
        max_restarts: Number of times a real run may restart from its last checkpoint after a rank fails.
        progress: True shows progress on stderr; by default it is shown if stderr is a terminal. A function is called
            whenever a run starts or ends, with an object that has `done`, `total` and `text`.

    Returns:
        The results of all runs, including partial ones. A failed run does not stop the others.

    Example:
        >>> found = compare(workload="alexnet", cluster="ethernet-10g", strategies=["ddp", "dear"], workers=2)
        >>> [round(result.mean.step_time, 4) for result in found.results]
        [0.2067, 0.1998]
    """
    with use_argument_names_in_errors():
        if resume and out is None:
            raise ConfigurationError("resume continues the comparison in `out`: give its folder")
        options = ComparisonGridOptions(
            steps=steps,
            seeds=parse_seeds(seeds),
            lr_scales=lr_scales,
            target_loss=target_loss,
            target_metric=target_metric,
            evaluate_every=evaluate_every,
            charge_evaluation=charge_evaluation,
            checkpoint_every=checkpoint_every,
            keep_models=keep_models,
            out=None if out is None else Path(out),
            resume=resume,
            overwrite=overwrite,
            jobs=jobs,
            timeout=timeout,
            max_restarts=max_restarts,
        )

        def make_runs() -> list[Run]:
            return expand_run_grid(
                task=task,
                workload=workload,
                strategies=strategies,
                general_defaults=DEFAULT_STRATEGIES,
                cluster=cluster,
                workers=workers,
                batch=batch,
                engine=engine,
                compute=compute,
                batch_split=batch_split,
            )

        return run_comparison_on_all_processes(build_comparison_grid(make_runs, options), progress)
