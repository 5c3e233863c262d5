"""Which parameters a user's loop trains, and in which groups. A script may change both while it trains."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import RunError

_requires_grad = attrgetter("requires_grad")


class TrainedParameters:
    """Compares them with those of the last `accept`, without walking the model.

    With several optimizers, a parameter counts as trained for good, since a GAN freezes its models in turn.

    Attributes:
        parameters: The accepted ones, in the model's order.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._by_name = dict(model.named_parameters())
        self._names: dict[Tensor, str] = {parameter: name for name, parameter in self._by_name.items()}
        self._optimizers = optimizers
        self.parameters: list[nn.Parameter] = []
        self.accept()
        self._first = (self.parameters, [list(optimizer.param_groups) for optimizer in optimizers])

    def accept(self) -> None:
        """Take the script's current choice."""
        kept = set(self.parameters if len(self._optimizers) > 1 else ())
        self.parameters = [each for each in self._by_name.values() if each.requires_grad or each in kept]
        trained = set(self.parameters)
        self._frozen = [each for each in self._by_name.values() if each not in trained]
        self._sizes = self._group_sizes()

    def _group_sizes(self) -> list[int]:
        return [len(group["params"]) for optimizer in self._optimizers for group in optimizer.param_groups]

    @property
    def has_changed(self) -> bool:
        """Whether the script has frozen or unfrozen any, or has changed an optimizer's groups."""
        is_frozen = len(self._optimizers) == 1 and not all(map(_requires_grad, self.parameters))
        return is_frozen or any(map(_requires_grad, self._frozen)) or self._sizes != self._group_sizes()

    def describe_change(self) -> str:
        """Return a part of a sentence about what `has_changed` has found."""
        if unfrozen := [each for each in self._frozen if each.requires_grad]:
            return f"{self._names[unfrozen[0]]} was unfrozen"
        if self._sizes != self._group_sizes():
            return "the optimizer got other parameters"
        return f"{next(self._names[each] for each in self.parameters if not each.requires_grad)} was frozen"

    @contextmanager
    def as_at_first(self) -> Iterator[None]:
        """Show the first choice within this block. That is how all nodes describe their job."""
        parameters, groups = self._first
        first = set(parameters)
        flipped = [each for each in self._by_name.values() if each.requires_grad != (each in first)]
        added = [each.param_groups[len(own) :] for each, own in zip(self._optimizers, groups, strict=True)]
        for parameter in flipped:
            parameter.requires_grad_(not parameter.requires_grad)
        for optimizer, own in zip(self._optimizers, groups, strict=True):
            del optimizer.param_groups[len(own) :]
        try:
            yield
        finally:
            for parameter in flipped:
                parameter.requires_grad_(not parameter.requires_grad)
            for optimizer, more in zip(self._optimizers, added, strict=True):
                optimizer.param_groups += more

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        """Return the names of the accepted parameters, and of those in each group. Raises `RunError` for others."""
        groups = [[group["params"] for group in optimizer.param_groups] for optimizer in self._optimizers]
        if any(parameter not in self._names for own in groups for group in own for parameter in group):
            raise RunError(
                "the optimizer got parameters that were not in the model at the start.\n"
                "  create all modules before the training, and freeze those that it needs only later"
            )
        return {
            "trained": [self._names[parameter] for parameter in self.parameters],
            "groups": [[[self._names[parameter] for parameter in group] for group in own] for own in groups],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Make the choice of a `state_dict`, as the script would. Then load the optimizers' states."""
        trained = {self._by_name[name] for name in state["trained"]}
        toggled = set(self.parameters if len(self._optimizers) > 1 else ())
        for parameter in self._by_name.values():
            if not (parameter in trained and parameter in toggled):
                parameter.requires_grad_(parameter in trained)
        for optimizer, groups in zip(self._optimizers, state["groups"], strict=True):
            if len(groups) > len(optimizer.param_groups):
                ignore_repeated_groups(optimizer)
            del optimizer.param_groups[len(groups) :]
            optimizer.param_groups += [dict(optimizer.defaults) for _ in groups[len(optimizer.param_groups) :]]
            for group, names in zip(optimizer.param_groups, groups, strict=True):
                group["params"] = [self._by_name[name] for name in names]


def ignore_repeated_groups(optimizer: Optimizer) -> None:
    """Let the script add a group that the optimizer already has, because the job has repeated or skipped a step."""

    def add_param_group(group: dict[str, Any]) -> None:
        items = [group["params"]] if isinstance(group["params"], Tensor) else list(group["params"])
        known = {parameter for own in optimizer.param_groups for parameter in own["params"]}
        if not items or not known.issuperset(item[1] if isinstance(item, tuple) else item for item in items):
            group["params"] = items
            type(optimizer).add_param_group(optimizer, group)

    vars(optimizer)["add_param_group"] = add_param_group
