"""`geartrain.sweep`."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from geartrain.analysis.predict.closed import predict
from geartrain.analysis.predict.question import Question
from geartrain.analysis.predict.simulated import simulate
from geartrain.analysis.sweep.axis import OPTION_PREFIX, AxisValue, SweepAxis, check_axis, parse_vary
from geartrain.analysis.sweep.result import Sweep
from geartrain.analysis.sweep.runner import run_sweep
from geartrain.api import given
from geartrain.api.given import GivenCluster, GivenStrategy, GivenTask, GivenWorkload
from geartrain.api.progress import GivenProgress, if_wanted
from geartrain.api.run import questions, runs
from geartrain.common.errors import ConfigurationError
from geartrain.common.flag_names import python_words
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.trace.progress import Progress
from geartrain.training.core.strategy_format import written

STRATEGIES = "synchronous,parameter_server,dear"
"""What is swept unless strategies are given."""

MOST_POINTS = 20_000
"""Of a sweep: a picture shows no more, and half an hour computes no more (chosen)."""

_KEYS = {"workers": "ranks"}


def sweep(
    vary: str | Mapping[str, str | Iterable[AxisValue]],
    *,
    workload: GivenWorkload | None = None,
    task: GivenTask | None = None,
    cluster: GivenCluster = "ethernet-10g",
    strategies: GivenStrategy | Iterable[GivenStrategy] = STRATEGIES,
    workers: int = 8,
    batch: int | None = None,
    batch_per_worker: int | None = None,
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    simulate: bool = False,
    progress: GivenProgress = None,
) -> Sweep:
    """Predict every strategy along one or two things that vary: who wins where, and where more machines begin to pay.

    Args:
        vary: what varies -> its values, once or twice: {"links.rate": "1Gbit/s..100Gbit/s", "workers": [2, 8, 32]}. A
            range has 25 values, with ":7" behind it 7; whole numbers are doubled. Keys are "workers", "batch",
            "batch_per_worker", "strategy.SETTING", "links.rate", "device.flops" and any other place of a cluster file.
        workload, task, cluster, strategies, workers, batch, compute, shares: as of `geartrain.Run`, where they do not
            vary.
        batch_per_worker: samples of each worker, instead of `batch`; 32 where neither is given.
        simulated: simulate every point on shapes, where the default asks the strategies' closed forms.
        progress: as of `geartrain.compare`. Default: show it where standard error is a terminal.

    Example:
        >>> vary = {"links.bandwidth": ["1Gbit/s", "100Gbit/s"]}
        >>> found = sweep(vary, workload="alexnet", strategies="synchronous,dear")
        >>> len(found.grid.points)
        2
    """
    with python_words():
        ready = prepared(
            _texts(vary),
            workload=workload,
            task=task,
            cluster=given.the_cluster(cluster),
            strategies=strategies,
            workers=given.the_workers(workers),
            batch=batch,
            batch_per_worker=batch_per_worker,
            compute=compute,
            shares=batch_split,
            simulated=simulate,
        )
        with if_wanted(progress, ready.num_points) as bar:
            return ready.run(bar)


@dataclass(frozen=True, kw_only=True)
class Prepared:
    """A sweep that has been checked.

    Attributes:
        base: the same run with each strategy.
        axes: what varies.
        batch: the global batch, if it stays the same for all numbers of workers.
        simulated: every point is simulated.
    """

    base: Sequence[Question]
    axes: Sequence[SweepAxis]
    batch: int | None
    simulated: bool

    @property
    def num_points(self) -> int:
        return _num_points(self.axes)

    def run(self, progress: Progress) -> Sweep:
        """Ask the questions at every point."""
        swept = run_sweep(
            self.base,
            self.axes,
            predict_fn=simulate if self.simulated else predict,
            weak_scaling=self.batch is None,
            on_point_done=lambda: progress.done(""),
        )
        first = self.base[0]
        return Sweep(
            swept,
            title=f"{first.workload.name} on {first.cluster.name}",
            setup=self._machine(),
            estimator="simulated" if self.simulated else "analytical model",
        )

    def _machine(self) -> str:
        one = self.base[0]
        how = "simulated on meta tensors" if self.simulated else "by the analytical model"
        each = f"{one.batch // one.ranks} samples each"
        samples = each if self.batch is None else f"a global batch of {self.batch}"
        return (
            f"{one.workload.name} on {one.cluster.name} ({one.cluster.summary or one.cluster.source}), "
            f"{one.ranks} workers with {samples} unless that is varied; {how}, compute model: {one.model}."
        )


def prepared(
    vary: Sequence[str],
    *,
    workload: GivenWorkload | None,
    task: GivenTask | None,
    cluster: GivenCluster | Iterable[GivenCluster],
    strategies: GivenStrategy | Iterable[GivenStrategy],
    workers: int,
    batch: int | None,
    batch_per_worker: int | None,
    compute: str | ComputeModel | None,
    simulated: bool,
    shares: str | None,
) -> Prepared:
    """A sweep from its arguments; `vary` as on the command line. ConfigurationError when it cannot be."""
    axes = [parse_vary(text) for text in vary]
    _check_axes(axes, batch, batch_per_worker)
    base = questions(
        runs(
            workload=workload,
            task=task,
            cluster=cluster,
            strategies=strategies,
            workers=workers,
            batch=batch,
            batch_per_worker=batch_per_worker,
            compute=compute,
            shares=shares,
        )
    )
    if len({question.cluster.name for question in base}) > 1:
        raise ConfigurationError("a sweep takes one --cluster; vary its values with --vary")
    for axis in axes:
        check_axis(axis, base[0].cluster)
        _check_setting(axis, base)
    return Prepared(base=base, axes=axes, batch=batch, simulated=simulated)


def _texts(vary: str | Mapping[str, str | Iterable[AxisValue]]) -> list[str]:
    """Each thing that varies in the words of `parse_vary`."""
    if isinstance(vary, str):
        return [vary]
    if not isinstance(vary, Mapping):
        raise given.refused("vary", vary, 'what varies and its values, like {"links.bandwidth": "1Gbit/s..100Gbit/s"}')
    return [
        f"{_KEYS.get(key, key)}={values if isinstance(values, str) else ','.join(map(str, values))}"
        for key, values in vary.items()
    ]


def _num_points(axes: Sequence[SweepAxis]) -> int:
    return math.prod(len(axis.values) for axis in axes)


def _check_axes(axes: Sequence[SweepAxis], batch: int | None, batch_per_worker: int | None) -> None:
    """ConfigurationError where things cannot vary together, or the batch both varies and is given."""
    keys = [axis.key for axis in axes]
    if not 1 <= len(axes) <= 2 or len(set(keys)) < len(keys):
        raise ConfigurationError(f"give --vary once or twice, each with another key, not {', '.join(keys)}")
    if _num_points(axes) > MOST_POINTS:
        values = " and ".join(f"{len(axis.values):,} values of {axis.key}" for axis in axes)
        raise ConfigurationError(
            f"{values} are {_num_points(axes):,} points, and a sweep has at most {MOST_POINTS:,}\n"
            f"  give fewer values, like {keys[0]}=...:20 for 20 of them"
        )
    if (batch is not None or batch_per_worker is not None) and any(key.startswith("batch") for key in keys):
        raise ConfigurationError("the batch is varied: leave out --batch and --batch-per-worker")
    if {"batch", "batch_per_worker"} <= set(keys):
        raise ConfigurationError("batch and batch_per_worker depend on each other: vary one of them")


def _check_setting(axis: SweepAxis, base: Sequence[Question]) -> None:
    """ConfigurationError where no strategy has a setting that is varied."""
    name = axis.key.removeprefix(OPTION_PREFIX)
    if axis.key.startswith(OPTION_PREFIX) and not any(name in written(question.strategy) for question in base):
        known = sorted({key for question in base for key in written(question.strategy)})
        raise ConfigurationError(
            f"--vary {axis.key}: none of {', '.join(str(q.strategy) for q in base)} has an option {name!r}\n"
            f"  they have {', '.join(known) or 'none'}"
        )
