"""Data types that describe a step's bottleneck and possible improvements."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from geartrain.common.options import Option, join_options
from geartrain.common.units import format_memory
from geartrain.simulator.rank_memory import MemoryVerdict

Bottleneck = Literal[
    "compute", "memory traffic", "launches", "bandwidth", "latency", "wait", "bubble", "codec", "memory"
]


@dataclass(frozen=True)
class SuggestedImprovement:
    """A possible change to a run and its predicted benefit.

    Attributes:
        change: Description of the change.
        step_time: Seconds per step after the change.
        gain: Fraction of the time per sample that it saves.
    """

    change: str
    step_time: float
    gain: float


@dataclass(frozen=True)
class BottleneckExplanation:
    """The bottleneck of a training step and the changes that would speed it up.

    Attributes:
        bound: Kind of bottleneck.
        share: Its fraction of the step time. For "memory", the ratio of required to available bytes.
        sentence: Human-readable summary.
        helps: Changes that reduce the time per sample, best first.
    """

    bound: Bottleneck
    share: float
    sentence: str
    helps: tuple[SuggestedImprovement, ...]


@dataclass(frozen=True)
class FitStep:
    """A change to a job, with the peak bytes on any device and the seconds per step that it then has."""

    change: str
    memory_required: int
    memory_required_high: int
    verdict: MemoryVerdict
    step_time: float


@dataclass(frozen=True)
class MemoryRemedy:
    """A way from a job that is short of memory to one that fits.

    Attributes:
        steps: The job itself, and then with one more change each.
        options: The arguments of `geartrain.predict` that make all those changes.
    """

    steps: tuple[FitStep, ...]
    options: Mapping[str, Any]

    def __str__(self) -> str:
        width = max(len(step.change) for step in self.steps)
        lines = []
        for step in self.steps:
            marker = ">" if step is self.steps[-1] else " "
            warning = (
                f"  too tight: up to {format_memory(step.memory_required_high)}" if step.verdict == "tight" else ""
            )
            lines.append(f"{marker} {step.change:<{width}}  {format_memory(step.memory_required):>9}{warning}")
        return "\n".join(lines)

    def format_options(self) -> str:
        """Return the options as the reader would write them."""
        return join_options(Option(name, value) for name, value in self.options.items())
