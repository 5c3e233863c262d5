"""`Forecast`, what `auto` expects of its choice."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The predicted speed and quality of the run that `auto` has chosen, and of the best single machine.

    Attributes:
        workers: The number of workers that train.
        step_time: Seconds per step.
        step_factor: The steps needed for the final loss of exact training, as a multiple of that training's.
        single_machine: The name of the node that is fastest alone. None if no single node could train the job.
        single_machine_step_time: That node's seconds per step, with the same global batch.
        speedup: That node's time to the final quality, divided by the time of this run.
        has_local_data: Whether the data cannot leave its nodes, so that a single machine is no baseline.
    """

    workers: int
    step_time: float
    step_factor: float
    single_machine: str | None = None
    single_machine_step_time: float | None = None
    speedup: float | None = None
    has_local_data: bool = False
