"""What bounds a step and what would help, as values; `geartrain.analysis.predict.words` finds them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Bound = Literal["compute", "memory traffic", "launches", "bandwidth", "latency", "wait", "bubble", "codec", "memory"]


@dataclass(frozen=True)
class Help:
    """One change, and what it would be worth.

    Attributes:
        change: in words.
        step_time: seconds of a step with it.
        gain: the share of the time of a sample that it saves.
    """

    change: str
    step_time: float
    gain: float


@dataclass(frozen=True)
class Explanation:
    """What bounds a step.

    Attributes:
        bound: by kind.
        share: of the step that this kind takes; of "memory": what is needed over what there is.
        sentence: in words.
        helps: changes that shorten the time of a sample, the best first.
    """

    bound: Bound
    share: float
    sentence: str
    helps: tuple[Help, ...]
