"""Faults injected into nodes and links during a run, as written in a cluster file.

[[events]]
at = "90 s"                      once, measured from the start of the run; or
every = "20 min"                 repeatedly, at intervals with this mean drawn from the run's seed
node = "node-3"                  action: dies | leaves | joins | slows to 0.3
link = "node-3"                  action: down | loses 1 % | bandwidth 200 Mbit/s
action = "slows to 0.3 for 10 s" `for` may also be a separate key

[recovery]
detect = "15 s"                  until the other ranks know that a machine is gone
"""

import math
import re
from dataclasses import dataclass
from typing import Annotated, Any, Literal, Self

from pydantic import PlainSerializer, PlainValidator, model_validator

from geartrain.common.units import BANDWIDTH, TIME
from geartrain.simulator.cluster.fields import DurationSeconds, FrozenSpec, NodeRef

FaultKind = Literal["dies", "leaves", "joins", "slows", "down", "loses", "bandwidth"]

NODE_FAULTS: frozenset[FaultKind] = frozenset({"dies", "leaves", "joins", "slows"})
MEMBERSHIP_FAULTS: frozenset[FaultKind] = frozenset({"dies", "leaves", "joins"})
"""Fault kinds that change which nodes take part in the run."""

_FAULT_SYNTAX_HINT = (
    'expected "dies", "leaves", "joins" or "slows to 0.3" for a `node`, and "down", '
    '"loses 1 %" or "bandwidth 200 Mbit/s" for a `link`; a duration may follow, like "slows to 0.3 for 10 s"'
)
_NUMBER_PATTERN = r"(\d+(?:\.\d*)?(?:[eE][+-]?\d{1,3})?|\.\d+)"
_ACTION_PATTERNS: dict[FaultKind, re.Pattern[str]] = {
    "dies": re.compile("dies"),
    "leaves": re.compile("leaves"),
    "joins": re.compile("joins"),
    "slows": re.compile(rf"slows to {_NUMBER_PATTERN}"),
    "down": re.compile("down"),
    "loses": re.compile(rf"loses {_NUMBER_PATTERN} ?%"),
    "bandwidth": re.compile(r"bandwidth (.+)"),
}


@dataclass(frozen=True)
class FaultAction:
    """The effect of an injected fault.

    Attributes:
        kind: For a node, "dies" (without notice), "leaves" (with notice), "joins" (absent
            until then) or "slows" (to `value` times its speed). For a link, "down", "loses" (the fraction `value` of
            its packets) or "bandwidth" (limited to `value` bytes per second).
        duration: Seconds, or infinity if permanent. A node that died or left is replaced afterwards.
    """

    kind: FaultKind
    value: float = 0.0
    duration: float = math.inf

    def __str__(self) -> str:
        value = {
            "slows": f"slows to {self.value!r}",
            "loses": f"loses {self.value * 100:.15g} %",
            "bandwidth": f"bandwidth {BANDWIDTH.format_exact(self.value)}",
        }.get(self.kind, self.kind)
        return value if math.isinf(self.duration) else f"{value} for {TIME.format_exact(self.duration)}"


def parse_fault_action(text: Any) -> FaultAction:
    """Parse a string such as "slows to 0.3 for 10 s". Raises `ValueError` if it is invalid."""
    if isinstance(text, FaultAction):
        return text
    if not isinstance(text, str):
        raise ValueError(f"{text!r} is not an event; {_FAULT_SYNTAX_HINT}")
    effect, separator, duration = text.strip().partition(" for ")
    seconds = TIME.parse(duration.strip().strip("\"'")) if separator else math.inf
    for kind, pattern in _ACTION_PATTERNS.items():
        match = pattern.fullmatch(" ".join(effect.split()))
        if match:
            value = match[1] if match.groups() else "0"
            action = FaultAction(kind, BANDWIDTH.parse(value) if kind == "bandwidth" else float(value), seconds)
            return _validate_fault_action(action, text)
    raise ValueError(f"{text!r} is not an event; {_FAULT_SYNTAX_HINT}")


def _validate_fault_action(action: FaultAction, text: str) -> FaultAction:
    """Check that a fault's values are in range, and convert a packet-loss percentage to a fraction."""
    kind = action.kind
    value = action.value
    if action.duration == 0:
        raise ValueError(f"{text!r} has a duration of zero; give a positive one, or leave it out")
    if kind == "joins" and not math.isinf(action.duration):
        raise ValueError(f'{text!r}: "joins" takes no duration; add a separate "leaves" event')
    if kind == "down" and math.isinf(action.duration):
        raise ValueError(f'{text!r}: a link that stays down would stop the run; add a duration, like "down for 5 s"')
    if kind == "slows" and not 0 < value < 1:
        raise ValueError(f"{text!r}: expected a speed factor between 0 and 1, like 0.3")
    if kind == "loses" and not 0 < value < 100:
        raise ValueError(f"{text!r}: expected a packet loss above 0 % and below 100 %")
    if kind == "bandwidth" and value == 0:
        raise ValueError(f'{text!r}: the bandwidth must be positive; for an outage, write "down for 5 s"')
    return FaultAction(kind, value / 100, action.duration) if kind == "loses" else action


class InjectedFault(FrozenSpec):
    """A fault injected into nodes or links. See the module docstring for the syntax.

    Args:
        at: Seconds from the start of the run.
        every: Mean seconds from the end of one occurrence to the next. Intervals are exponentially distributed and
            independent for each node or link.
        node: Affected nodes: an index, a node name, a group name or "all".
        link: Affected links. A value as for `node` selects both directions. One direction is "node-3.up" (to the
            switch), "node-3.down" or, in a matrix, "here-0>there-0". The uplink of a leaf switch is "switch/leaf-0".
        action: A `FaultAction` or its string form.
    """

    at: DurationSeconds | None = None
    every: DurationSeconds | None = None
    node: NodeRef | None = None
    link: NodeRef | None = None
    action: Annotated[
        FaultAction, PlainValidator(parse_fault_action), PlainSerializer(str, return_type=str, when_used="json")
    ]

    @model_validator(mode="before")
    @classmethod
    def _append_duration_to_action(cls, data: Any) -> Any:
        """Append a fault's duration, if given under the TOML key `for`, to its action, as in "down for 10 s"."""
        if not isinstance(data, dict) or "for" not in data:
            return data
        data = dict(data)
        duration = data.pop("for")
        does = data.get("action")
        if isinstance(does, str) and " for " in does:
            raise ValueError(f"has two durations: `for` {duration!r} and `action` {does!r}; leave one out")
        text = duration if isinstance(duration, str) else TIME.format_exact(duration)
        return {**data, "action": f"{does} for {text}"} if isinstance(does, str) else data

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        problems = []
        if (self.at is None) == (self.every is None):
            problems.append('expected either `at`, like "90 s", or `every` (the mean interval), like "20 min"')
        if self.every == 0:
            problems.append("`every` must be above zero")
        if (self.node is None) == (self.link is None):
            problems.append('expected either `node`, like "node-3", or `link` as the target')
        elif (self.action.kind in NODE_FAULTS) != (self.node is not None):
            given, other = ("node", "link") if self.node is not None else ("link", "node")
            problems.append(f"{str(self.action)!r} applies to a `{other}`, but a `{given}` is given")
        if self.action.kind == "joins" and self.every is not None:
            problems.append("a machine can join only once: use `at` instead of `every`")
        if problems:
            raise ValueError("\n".join(problems))
        return self


class RecoveryTimes(FrozenSpec):
    """Times needed to recover from a node failure.

    Args:
        detect: Seconds until the other ranks notice. The default of 15 s is torchrun's: three heartbeats of 5 s.
    """

    detect: DurationSeconds = 15.0
