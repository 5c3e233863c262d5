"""Planned events: what happens to machines and links while a run goes on.

[[events]]
at = "90 s"                      once, counted from the begin of the run; or
every = "20 min"                 again and again, after times drawn from the run's seed with this mean
node = "node-3"                  does: dies | leaves | joins | slows to 0.3
link = "node-3"                  does: down | loses 1 % | rate 200 Mbit/s
does = "slows to 0.3 for 10 s"   `for` may also stand as a key of its own

[recovery]
detect = "15 s"                  until the other ranks know that a machine is gone
restart = "1 min"                until all ranks train again from a checkpoint
"""

import math
import re
from dataclasses import dataclass
from typing import Annotated, Any, Literal, Self

from pydantic import PlainSerializer, PlainValidator, model_validator

from geartrain.common.units import RATE, TIME
from geartrain.perf.cluster.fields import NodeRef, Spec, Time

Kind = Literal["dies", "leaves", "joins", "slows", "down", "loses", "bandwidth"]

OF_NODES: frozenset[Kind] = frozenset({"dies", "leaves", "joins", "slows"})
OF_MEMBERSHIP: frozenset[Kind] = frozenset({"dies", "leaves", "joins"})
"""What changes which machines take part."""

_EXPECTED = (
    'write what happens to a `node` as "dies", "leaves", "joins" or "slows to 0.3", and to a `link` as "down", '
    '"loses 1 %" or "bandwidth 200 Mbit/s"; a duration may follow, like "slows to 0.3 for 10 s"'
)
_NUMBER = r"(\d+(?:\.\d*)?(?:[eE][+-]?\d{1,3})?|\.\d+)"
_FORMS: dict[Kind, re.Pattern[str]] = {
    "dies": re.compile("dies"),
    "leaves": re.compile("leaves"),
    "joins": re.compile("joins"),
    "slows": re.compile(rf"slows to {_NUMBER}"),
    "down": re.compile("down"),
    "loses": re.compile(rf"loses {_NUMBER} ?%"),
    "bandwidth": re.compile(r"bandwidth (.+)"),
}


@dataclass(frozen=True)
class Action:
    """What an event does.

    Attributes:
        kind: "dies": gone without notice; "leaves": gone after all ranks have saved their state; "joins": there from
            then on, and not before; "slows": computes at `value` times its speed; "down": the link carries nothing;
            "loses": it loses the share `value` of its packets; "rate": it carries `value` bytes per second.
        lasts: seconds; a machine that died or left is replaced afterwards. Infinite: for good.
    """

    kind: Kind
    value: float = 0.0
    lasts: float = math.inf

    def __str__(self) -> str:
        value = {
            "slows": f"slows to {self.value!r}",
            "loses": f"loses {self.value * 100:.15g} %",
            "bandwidth": f"bandwidth {RATE.format_exact(self.value)}",
        }.get(self.kind, self.kind)
        return value if math.isinf(self.lasts) else f"{value} for {TIME.format_exact(self.lasts)}"


def parse_action(text: Any) -> Action:
    """The action that a text like "slows to 0.3 for 10 s" stands for; ValueError when it is none."""
    if isinstance(text, Action):
        return text
    if not isinstance(text, str):
        raise ValueError(f"{text!r} is not an event; {_EXPECTED}")
    what, separator, duration = text.strip().partition(" for ")
    lasts = TIME.parse(duration.strip().strip("\"'")) if separator else math.inf
    for kind, form in _FORMS.items():
        found = form.fullmatch(" ".join(what.split()))
        if found:
            value = found[1] if found.groups() else "0"
            action = Action(kind, RATE.parse(value) if kind == "bandwidth" else float(value), lasts)
            return _checked(action, text)
    raise ValueError(f"{text!r} is not an event; {_EXPECTED}")


def _checked(action: Action, text: str) -> Action:
    """The action, if its numbers make sense; a share in place of per cent."""
    kind, value = action.kind, action.value
    if action.lasts == 0:
        raise ValueError(f"{text!r} has no duration; give one above zero, or leave it out")
    if kind == "joins" and not math.isinf(action.lasts):
        raise ValueError(f'{text!r}: a machine that joins stays; let it leave by an event of its own, like "leaves"')
    if kind == "down" and math.isinf(action.lasts):
        raise ValueError(f'{text!r}: a link that stays down stops the run; say for how long, like "down for 5 s"')
    if kind == "slows" and not 0 < value < 1:
        raise ValueError(f"{text!r}: give a factor on the speed between 0 and 1, like 0.3")
    if kind == "loses" and not 0 < value < 100:
        raise ValueError(f"{text!r}: give a share of the packets above 0 % and below 100 %")
    if kind == "bandwidth" and value == 0:
        raise ValueError(f'{text!r}: a link that carries nothing is "down for" a time')
    return Action(kind, value / 100, action.lasts) if kind == "loses" else action


class PlannedEvent(Spec):
    """Something that happens to machines or links; see the module.

    Args:
        at: when, in seconds from the begin of the run.
        every: the mean time from the end of one such event to the next; every machine or link draws times of its own,
            exponentially distributed.
        node: the machines it happens to: an index, a name, a group's name, or "all".
        link: the wires it happens to: those of machines, given as for `node`, both ways; or one way: "node-3.up" (to
            the switch), "node-3.down", in a matrix "here-0>there-0"; of a leaf switch "switch/leaf-0".
        does: an `Action`, or its text.
    """

    at: Time | None = None
    every: Time | None = None
    node: NodeRef | None = None
    link: NodeRef | None = None
    action: Annotated[Action, PlainValidator(parse_action), PlainSerializer(str, return_type=str, when_used="json")]

    @model_validator(mode="before")
    @classmethod
    def _duration(cls, data: Any) -> Any:
        """`for`, where it is a key of its own, belongs to `does`."""
        if not isinstance(data, dict) or "for" not in data:
            return data
        data = dict(data)
        lasts, does = data.pop("for"), data.get("action")
        if isinstance(does, str) and " for " in does:
            raise ValueError(f"has two durations: `for` {lasts!r} and `action` {does!r}; leave one out")
        text = lasts if isinstance(lasts, str) else TIME.format_exact(lasts)
        return {**data, "action": f"{does} for {text}"} if isinstance(does, str) else data

    @model_validator(mode="after")
    def _complete(self) -> Self:
        problems = []
        if (self.at is None) == (self.every is None):
            problems.append('say when: give either `at`, like "90 s", or `every`, like "20 min" on average')
        if self.every == 0:
            problems.append("`every` must be above zero")
        if (self.node is None) == (self.link is None):
            problems.append('say what it happens to: give either `node`, like "node-3", or `link`')
        elif (self.action.kind in OF_NODES) != (self.node is not None):
            given, other = ("node", "link") if self.node is not None else ("link", "node")
            problems.append(f"{str(self.action)!r} happens to a `{other}`, and a `{given}` is given")
        if self.action.kind == "joins" and self.every is not None:
            problems.append("a machine joins once: give `at` in place of `every`")
        if problems:
            raise ValueError("\n".join(problems))
        return self


class Recovery(Spec):
    """How long it takes to get over the loss of a machine.

    Args:
        detect: until the other ranks know that it is gone. 15 s: torchrun's own default, three heartbeats of 5 s.
        restart: from then on until all ranks train again from a checkpoint: processes, groups, data and state; chosen.
    """

    detect: Time = 15.0
    restart: Time = 60.0
