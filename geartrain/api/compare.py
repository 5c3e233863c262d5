"""`geartrain.compare`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from geartrain.analysis.compare.grid import Grid
from geartrain.analysis.compare.runner import Comparison, num_runs, run_grid
from geartrain.api.engines import Emulated, Real, Simulated
from geartrain.api.given import GivenCluster, GivenStrategy, GivenTask, GivenWorkload
from geartrain.api.grid import Course, grid_of
from geartrain.api.progress import GivenProgress, if_wanted
from geartrain.api.run import LOCAL, Run, runs
from geartrain.common.errors import ConfigurationError
from geartrain.common.flag_names import python_words
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.trace.progress import Progress

STRATEGIES = "parameter_server,peer_to_peer,synchronous"
"""What is compared unless strategies are given."""


def compare(
    *,
    task: GivenTask | None = None,
    workload: GivenWorkload | None = None,
    strategies: GivenStrategy | Iterable[GivenStrategy] = STRATEGIES,
    cluster: GivenCluster | Iterable[GivenCluster] = LOCAL,
    workers: int | Iterable[int] = (2, 4),
    batch: int | None = None,
    engine: str = "simulated",
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    steps: int | None = None,
    seed: int = 0,
    target_loss: float | None = None,
    target_metric: float | None = None,
    evaluate_every: int = 0,
    charge_evaluation: bool = False,
    checkpoint_every: int = 0,
    out: str | Path | None = None,
    resume: bool = False,
    jobs: int | None = None,
    timeout: str | None = None,
    max_restarts: int = 0,
    progress: GivenProgress = None,
) -> Comparison:
    """Run a step or a whole training with every strategy, cluster and number of workers, and put them side by side.

    Args:
        task, workload, strategies, cluster, workers, batch, engine, compute, shares: as of `geartrain.Run`, one or
            several.
        steps: training steps. Default: 50 of a task, at most 500 to a target, 3 of a workload.
        seed: of weights, of the order of the data and of the cluster's jitter.
        target_loss: stop a run when the mean loss of 10 steps is at most this.
        target_metric: stop a run when the task's main metric is this or better.
        evaluate_every: steps between evaluations on worker 0. Default: 10 with `target_metric`, else only at the end.
        charge_evaluation: let evaluations on the way take time, as training does.
        checkpoint_every: steps between two checkpoints of a run, kept in `out`; 0: none.
        out: folder for the files of every run: its configuration, steps and timeline.
        resume: go on with the same comparison in `out`: runs that have ended are read, others start from their last
            checkpoint.
        jobs: simulated runs at a time, each in a process of its own. Default: as many as this machine has cores.
        patience: a time like "5 min", after which a real run without progress is ended. Default: 8 s.
        max_restarts: how often the ranks of a real run begin again, from the last checkpoint, after one has failed.
        progress: show on standard error how it goes on; or a function that is called whenever a run begins or ends,
            with an update that has `done`, `total` and `text`. Default: show it where that is a terminal.

    Under torchrun, srun, mpirun or Ray Train, all processes call it with engine="real": they make one comparison, whose
    workers are on all machines, and each gets the result.

    Returns what came of each run, as far as it went: a run that fails does not end the others.

    Example:
        >>> found = compare(workload="alexnet", cluster="ethernet-10g", strategies=["synchronous", "dear"], workers=2)
        >>> [round(result.mean.step_time, 4) for result in found.results]
        [0.2016, 0.1962]
    """
    with python_words():
        if resume and out is None:
            raise ConfigurationError("resume continues the comparison in `out`: give its folder")
        course = Course(
            steps=steps,
            seed=seed,
            target_loss=target_loss,
            target_metric=target_metric,
            evaluate_every=evaluate_every,
            charge_evaluation=charge_evaluation,
            checkpoint_every=checkpoint_every,
            out=None if out is None else Path(out),
            resume=resume,
            jobs=jobs,
            patience=timeout,
            max_restarts=max_restarts,
        )

        def asked() -> list[Run]:
            return runs(
                task=task,
                workload=workload,
                strategies=strategies,
                cluster=cluster,
                workers=workers,
                batch=batch,
                engine=engine,
                compute=compute,
                shares=batch_split,
            )

        return _run_where_asked(grid_of(asked, course), progress)


def train(asked: Run, *, steps: int | None, seed: int, out: str | Path | None, progress: GivenProgress) -> Comparison:
    """One run alone, without the run on one worker that its efficiency would be measured against."""
    with python_words():
        course = Course(steps=steps, seed=seed, out=None if out is None else Path(out))
        return _run_where_asked(replace(grid_of(lambda: [asked], course), single=None), progress)


def _run_where_asked(grid: Grid, progress: GivenProgress) -> Comparison:
    """Real runs of all processes of a launch are one comparison, which each of them gets."""

    def go() -> Comparison:
        with if_wanted(progress, num_runs(grid)) as bar:
            return run(grid, bar)

    if not isinstance(grid.engine, Real):
        return go()
    from geartrain.engines.launch.multinode.command import everywhere

    return everywhere(go)


def run(grid: Grid, progress: Progress) -> Comparison:
    """Run a grid, and take down the networks that were built for it."""
    engines = grid.engine
    try:
        comparison = run_grid(grid, progress)
    finally:
        if isinstance(engines, Emulated):
            engines.close()
    if isinstance(engines, Simulated | Emulated):
        comparison.notes = engines.report()
    return comparison
