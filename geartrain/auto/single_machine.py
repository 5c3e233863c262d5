"""The single machine that can take over a fixed cluster's run, if all its nodes turn out to be slower."""

from __future__ import annotations

from pydantic import BaseModel


class SingleMachine(BaseModel):
    """The best of the machines that train, as the first choice has predicted it. Only that choice knows the memory.

    Attributes:
        workers: The indices of its workers among the workers that train.
        strategy, step_seconds: How it would train alone.
        sample_seconds: The compute time per sample of its first worker in the chosen run.
        fallback_seconds: The step time of that run with `rule.FALLBACK`, or None if it takes no local steps.
    """

    name: str
    workers: tuple[int, ...]
    strategy: str
    step_seconds: float
    sample_seconds: float
    fallback_seconds: float | None = None

    def current_step_seconds(self, measured_sample_seconds: float) -> float:
        """Return `step_seconds`, or more if the machine computes more slowly than predicted."""
        return self.step_seconds * max(1.0, measured_sample_seconds / self.sample_seconds)
