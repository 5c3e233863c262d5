"""Pick one implementation per layer to minimize total time within a memory budget.

    minimise  sum_k sum_l x_kl T_kl    subject to  sum_k sum_l x_kl M_kl <= budget,  sum_l x_kl = 1 for every k

This multiple-choice knapsack is solved exactly, layer by layer. A partial solution is kept if it is Pareto-optimal in
time and memory and passes the Lagrangian bound

    time + sum over the layers left of min_l (T_kl + u M_kl) - u * (budget left) < best known

The multiplier u, in seconds per byte, is the smallest at which the cheapest choices fit. Those choices are also the
initial best known solution.

Source: Zou and others, 2017, arXiv 1709.06622, step 1; the solution is ours.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

_BISECTION_STEPS = 60
"""Number of bisection steps used to find the Lagrange multiplier."""

_REL_TOL = 1e-12
"""Relative tolerance that absorbs floating-point rounding when sums are compared."""


@dataclass(frozen=True)
class LayerChoice:
    """One way to compute a layer, such as a convolution algorithm, with its time and memory.

    Attributes:
        name: Name of the implementation.
        seconds: Run time.
        memory: Bytes needed beyond those common to all implementations.
    """

    name: str
    seconds: float
    memory: int


@dataclass(frozen=True)
class KnapsackSolution:
    """The implementation chosen for each layer, in order, with the resulting time (seconds) and memory (bytes)."""

    choices: tuple[LayerChoice, ...]
    seconds: float
    memory: int


@dataclass(frozen=True, slots=True)
class _PartialSolution:
    """A partial solution of the search for each layer's fastest algorithm, as a linked list from the last layer."""

    seconds: float
    memory: int
    choice: LayerChoice | None = None
    parent: _PartialSolution | None = None

    def choices(self) -> tuple[LayerChoice, ...]:
        selected = []
        node = self
        while node.parent is not None:
            assert node.choice is not None, "only the root has no choice"
            selected.append(node.choice)
            node = node.parent
        return tuple(reversed(selected))


def solve_knapsack(
    layers: Sequence[Sequence[LayerChoice]], budget: int, *, shared: bool = False
) -> KnapsackSolution | None:
    """Choose one implementation per layer to minimize total time within a memory budget.

    Returns None if nothing fits. Ties go to the lower memory use.

    Args:
        layers: Available choices for each layer.
        budget: Total bytes available.
        shared: Whether layers reuse one buffer, so that the maximum counts instead of the sum.
    """
    if shared:
        return _solve_with_shared_buffer(layers, budget)
    if sum(min(choice.memory for choice in layer) for layer in layers) > budget:
        return None
    multiplier = _lagrange_multiplier(layers, budget)
    incumbent = _cheapest_choice_per_layer(layers, multiplier)
    best = sum(choice.seconds for choice in incumbent)
    limit = best + _REL_TOL * (best + multiplier * budget)
    bounds = _suffix_sums(min(c.seconds + multiplier * c.memory for c in layer) for layer in layers)
    min_memory = _suffix_sums(min(c.memory for c in layer) for layer in layers)
    front = [_PartialSolution(0.0, 0)]
    for index, layer in enumerate(layers, start=1):
        extended = (
            _PartialSolution(partial.seconds + choice.seconds, partial.memory + choice.memory, choice, partial)
            for partial in front
            for choice in layer
        )
        front = _pareto_front(
            partial
            for partial in extended
            if partial.memory + min_memory[index] <= budget
            and partial.seconds + bounds[index] - multiplier * (budget - partial.memory) <= limit
        )
    winner = min(front, key=lambda partial: (partial.seconds, partial.memory))
    return KnapsackSolution(winner.choices(), winner.seconds, winner.memory)


def _solve_with_shared_buffer(layers: Sequence[Sequence[LayerChoice]], budget: int) -> KnapsackSolution | None:
    selected = []
    for layer in layers:
        fitting = [choice for choice in layer if choice.memory <= budget]
        if not fitting:
            return None
        selected.append(min(fitting, key=lambda choice: (choice.seconds, choice.memory)))
    memory = max((choice.memory for choice in selected), default=0)
    return KnapsackSolution(tuple(selected), sum(choice.seconds for choice in selected), memory)


def _lagrange_multiplier(layers: Sequence[Sequence[LayerChoice]], budget: int) -> float:
    """Return the smallest penalty on memory, in seconds per byte, that makes the layers fit in `budget`.

    Each layer takes the implementation that minimizes time + penalty * memory.
    """

    def fits(multiplier: float) -> bool:
        return sum(choice.memory for choice in _cheapest_choice_per_layer(layers, multiplier)) <= budget

    if fits(0.0):
        return 0.0
    # At the upper bound one byte outweighs the total time, so each layer picks its smallest choice.
    low = 0.0
    high = 1.0 + sum(max(choice.seconds for choice in layer) for layer in layers)
    for _ in range(_BISECTION_STEPS):
        middle = (low + high) / 2
        low, high = (low, middle) if fits(middle) else (middle, high)
    return high


def _cheapest_choice_per_layer(layers: Sequence[Sequence[LayerChoice]], multiplier: float) -> list[LayerChoice]:
    return [
        min(layer, key=lambda choice: (choice.seconds + multiplier * choice.memory, choice.memory)) for layer in layers
    ]


def _suffix_sums(values: Iterable[float]) -> list[float]:
    """Return `sum(values[k:])` for every k, including a final zero."""
    return [*accumulate(reversed(list(values)), initial=0.0)][::-1]


def _pareto_front(partials: Iterable[_PartialSolution]) -> list[_PartialSolution]:
    """Return the solutions that are Pareto-optimal in time and memory, by increasing memory."""
    front: list[_PartialSolution] = []
    for partial in sorted(partials, key=lambda partial: (partial.memory, partial.seconds)):
        if not front or partial.seconds < front[-1].seconds:
            front.append(partial)
    return front
