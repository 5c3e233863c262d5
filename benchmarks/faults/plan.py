"""The faults of the chaos test, and what is recorded of each."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

NUM_NODES = 3
STRATEGIES = ("ddp", "fsdp", "diloco:period=4")
CHECKPOINT_EVERY = 5
STEPS_PER_FAULT = 20

TARGETS = {
    "kill": ("worker", "node"),
    "freeze": ("worker", "node"),
    "link cut": ("node",),
    "pre-emption": ("worker", "torchrun", "job"),
    "full disk": ("shared", "temporary"),
    "join": ("node",),
}
"""What each kind of fault can hit. A node whose torchrun is pre-empted leaves with notice."""

MOMENTS = ("launch", "step", "checkpoint", "end")
"""The nodes have connected; a step has ended; a checkpoint has begun; the last step has ended."""


@dataclass(frozen=True)
class Fault:
    """A fault that strikes `delay` seconds after a moment of a training.

    Attributes:
        kind, target: A key of `TARGETS` and one of its values.
        step: For the moments "step" and "checkpoint", the number of steps that pass first.
        elastic: Whether torchrun restarts the training, on two or three nodes. Otherwise it needs all three, and exits.
    """

    kind: str
    target: str
    node: int
    moment: str
    step: int = 7
    delay: float = 0.0
    elastic: bool = False

    def __str__(self) -> str:
        return f"{self.kind} ({self.target}) on node {self.node} at {self.moment}{', elastic' if self.elastic else ''}"


@dataclass
class Outcome:
    """What a fault did to a training.

    Attributes:
        relaunched: Whether torchrun had to be started again.
        seconds_to_end: From the fault until all responsive workers had exited.
        seconds_to_recover: The longest time after the fault without a step that had not been taken before.
        steps_lost: Steps that were taken twice.
        problems: What went wrong. It is empty if the training behaved as documented.
    """

    strategy: str
    fault: Fault
    relaunched: bool = False
    seconds_to_end: float = 0.0
    seconds_to_recover: float = 0.0
    steps_lost: int = 0
    problems: list[str] = field(default_factory=list)


def is_exact(strategy: str) -> bool:
    """Return whether a training must end with the weights of an undisturbed one."""
    return not strategy.startswith("diloco")


def random_faults(count: int, seed: int) -> dict[str, list[Fault]]:
    """Return `count` faults, divided among the strategies. Every 18 of them pair each kind with each strategy."""
    generator = random.Random(seed)
    kinds = list(TARGETS)
    faults: dict[str, list[Fault]] = {}
    for index in range(count):
        kind = kinds[index // len(STRATEGIES) % len(kinds)]
        target = generator.choice(TARGETS[kind])
        moment = generator.choices(MOMENTS, weights=(2, 4, 2, 1))[0]
        if kind == "join" and moment == "end":
            moment = "step"
        longest_delay = 0.02 if moment in ("step", "checkpoint") else 0.4
        fault = Fault(
            kind,
            target,
            node=generator.randrange(NUM_NODES),
            moment=moment,
            step=generator.randrange(1, STEPS_PER_FAULT - CHECKPOINT_EVERY),
            delay=round(generator.uniform(0, longest_delay), 3),
            elastic=kind == "join" or generator.random() < 0.5,
        )
        faults.setdefault(STRATEGIES[index % len(STRATEGIES)], []).append(fault)
    return faults
