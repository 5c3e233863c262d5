"""`Claims`: the results that a strategy must reproduce, which `geartrain check` and the conformance suite verify."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from geartrain.core.strategy import Strategy
from geartrain.simulator.descriptions import StrategyDescription

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


@dataclass(frozen=True)
class Equivalence:
    """Declares that a special case of a strategy must produce the same weights as another strategy.

    Unless both strategies are exact, nothing is claimed for a task that clips gradients or counts items such as tokens:
    a worker that updates its own replica clips and normalizes only its own gradient.

    Attributes:
        special_case: The strategy with the options for which the equivalence holds.
        relation: "equals" means bitwise equal on integer-valued data and with two workers. "close" means bitwise equal
            if no rounding occurs, as on integer-valued data, and within `tolerance` otherwise.
        reference: The simpler strategy to compare with.
        num_workers: If set, the equivalence holds only for this many workers.
        needs_linear_optimizer: It holds only if the update is linear in the gradients, as in SGD with or without
            momentum.
        tolerance: Relative and absolute tolerance for "close".
    """

    special_case: Strategy
    relation: Literal["equals", "close"]
    reference: Strategy
    num_workers: int | None = None
    needs_linear_optimizer: bool = False
    tolerance: float = 1e-6

    def unmet_condition(self, task: Task) -> str | None:
        """Return why the equivalence is not claimed for `task`, or None if it is."""
        import torch  # predictions use strategies without it

        model = task.build_model(0)
        if self.needs_linear_optimizer and type(task.build_optimizer(model)) is not torch.optim.SGD:
            return "it holds only for SGD"
        if self.special_case.effect == self.reference.effect == "exact":
            return None
        if task.max_grad_norm or task.compute_loss(model, task.example_batch(2)).items is not None:
            return "it is not claimed with clipping or an item count"
        return None


class Claims(StrategyDescription):
    """The known results of a strategy. Look them up with `Claims.of(strategy)`; register them with `describes`."""

    group = "geartrain.claims"
    misplaced_members: ClassVar[Mapping[str, str]] = {
        "averages_workers": "averages_workers",
        "equivalences": "equivalences",
        "matches_single_process": "matches_single_process",
    }

    @property
    def matches_single_process(self) -> bool:
        """Whether a single worker produces bitwise the same weights as a plain training loop."""
        return True

    @property
    def averages_workers(self) -> bool:
        """Whether more workers with the same gradient move the model no further. Asynchronous ones each take a step."""
        return self.strategy.effect != "asynchronous"

    def equivalences(self) -> Sequence[Equivalence]:
        """Return the special cases in which this strategy must match a simpler one."""
        return ()
