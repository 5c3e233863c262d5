"""Model the speedup of APAM (asynchronous AMSGrad) as workers queuing at a master, fitted to published data.

    t_g    seconds a worker takes per gradient, including its messages
    s      seconds the master takes for an update and a reply
    X(W)   updates per second with W workers:
           R(W) = s (1 + Q(W - 1)),   X(W) = W / (t_g + R(W)),   Q(W) = X(W) R(W),   Q(0) = 0
    speed-up(W) = X(W) / X(1),   at most (t_g + s) / s

This is mean-value analysis of a closed network with one server, which makes the paper's queueing delay concrete:
speedup is linear until the master saturates, with a smooth knee. Only s / t_g matters. It is fitted to the published
speedup at the largest worker count, and the intermediate rows are predicted.

Synchronous AMSGrad with a fixed global batch, per epoch: t(W) = gradient / W + fixed + traffic * W, three unknowns from
three rows.

Source: derived; after the cost model of Xu and others, 2020, arXiv 2002.09095, which was read in the authors' code.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from geartrain.common.errors import ConfigurationError
from geartrain.papers.studies.root_finding import find_root


def speedup(workers: int, max_workers: int = 20, reached: float = 11.42) -> float:
    """Predict the speedup of `workers` workers from the speedup measured with `max_workers`.

    Args:
        reached: Measured speedup, in (1, `max_workers`]. The default is LeNet5 on MNIST in the authors' table.

    Example:
        >>> round(speedup(20), 2)
        11.42
    """
    if not 1 < reached <= max_workers:
        raise ConfigurationError(
            f"the speed-up must be above 1 and at most the number of workers ({max_workers}), got {reached!r}"
        )
    service = find_root(lambda service: _queueing_speedup(max_workers, service) - reached, 0.0, 1.0, "service time")
    return _queueing_speedup(workers, service)


def _queueing_speedup(workers: int, service: float) -> float:
    """Return the speedup of `workers` workers that queue at one master.

    `service` is the master's time per update divided by a worker's time per gradient.
    """
    queue = rate = 0.0
    for count in range(1, workers + 1):
        response = service * (1 + queue)
        rate = count / (1 + response)
        queue = rate * response
    return rate * (1 + service)


def sync_epoch_time(
    workers: int, rows: Sequence[Sequence[float]] = ((1, 1.80), (5, 0.69), (10, 0.77)), unit: float = 3600.0
) -> float:
    """Seconds of an epoch of synchronous AMSGrad with a fixed global batch.

    Args:
        rows: three measured (workers, time); the default is ResNet18 on CINIC-10, hours read off the authors' plot.
        unit: seconds in a unit of the rows' times.
    """
    counts = np.array([row[0] for row in rows])
    times = np.array([row[1] for row in rows])
    gradient, fixed, traffic = np.linalg.solve(np.stack([1 / counts, np.ones(len(rows)), counts], axis=1), times)
    return float(unit * (gradient / workers + fixed + traffic * workers))
