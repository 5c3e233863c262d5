"""`geartrain.predict`."""

from __future__ import annotations

from collections.abc import Iterable

from geartrain.analysis.predict.answers import Predictions, answer_all
from geartrain.api.given import GivenCluster, GivenStrategy, GivenTask, GivenWorkload
from geartrain.api.run import LOCAL, questions, runs
from geartrain.common.flag_names import python_words
from geartrain.perf.compute.compute import ComputeModel


def predict(
    *,
    workload: GivenWorkload | None = None,
    task: GivenTask | None = None,
    cluster: GivenCluster | Iterable[GivenCluster] = LOCAL,
    strategies: GivenStrategy | Iterable[GivenStrategy] | None = None,
    workers: int | Iterable[int] = (1, 2, 4, 8),
    batch: int | None = None,
    batch_per_worker: int | None = None,
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    simulate: bool = False,
) -> Predictions:
    """Predict what a step takes and why, for every cluster, number of workers and strategy; nothing is trained.

    Args:
        workload, task, cluster, strategies, workers, batch, compute, shares: as of `geartrain.Run`, one or several.
        batch_per_worker: samples of each worker, instead of `batch`.
        simulated: simulate a few steps on shapes, where the default asks the strategies' closed forms.

    Returns a sequence of predictions; runs that cannot be are in its `failed`, with the reason.

    Example:
        >>> found = predict(workload="resnet50", cluster="ethernet-10g", workers=[2, 4])
        >>> [round(one.efficiency, 2) for one in found]
        [0.62, 0.45]
    """
    with python_words():
        asked = runs(
            workload=workload,
            task=task,
            cluster=cluster,
            strategies=strategies,
            workers=workers,
            batch=batch,
            batch_per_worker=batch_per_worker,
            compute=compute,
            shares=batch_split,
        )
        return answer_all(questions(asked), simulated=simulate)
