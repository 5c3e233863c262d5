"""`WorkModel`, which estimates what a simulated training costs the machine that runs it."""

from __future__ import annotations

from geartrain.simulator.workload.spec import Workload

# What a simulated step costs one core, roughly, for the built-in tasks.
_CORE_FLOPS = 40e9
_WORKER_SECONDS = 0.007
_EXCHANGE_SHARE = 0.6  # of those seconds


class WorkModel:
    """Estimates CPU seconds from steps and FLOPs. Nothing is measured, so that decisions based on it repeat exactly.

    Args:
        workload: The task's traced step, or None.
        num_eval_samples: The samples of an evaluation.
    """

    def __init__(self, workload: Workload | None, num_eval_samples: int) -> None:
        self._seconds_per_sample = 0.0 if workload is None else workload.model_flop / _CORE_FLOPS
        self._seconds_per_evaluation = num_eval_samples * self._seconds_per_sample / 3  # only the forward pass

    def work(
        self, workers: int, batch: int, steps: float, num_evaluations: float, exchanges_per_step: float = 1.0
    ) -> float:
        """Return the work of some steps. A small model's grows with the workers, and a large one's with the batch.

        `exchanges_per_step` is the communication of a step, in all-reduces.
        """
        worker_seconds = _WORKER_SECONDS * (1 - _EXCHANGE_SHARE * (1 - exchanges_per_step))
        step = workers * worker_seconds + batch * self._seconds_per_sample
        return steps * step + num_evaluations * self._seconds_per_evaluation
