"""Shows a strategy several optimizers as one."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer

from geartrain.core.gradients.backward import optimizer_parameters


class CombinedOptimizer(Optimizer):
    """A view of the parameter groups and the state of `optimizers`, in their order. It has no state of its own."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # Skip Optimizer.__init__, which would create separate parameter groups.
        self.optimizers = list(optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        # Plain dictionaries, because the first `defaultdict` would answer for all keys.
        return ChainMap(*(dict(optimizer.state) for optimizer in self.optimizers))

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        return dict(ChainMap(*(optimizer.defaults for optimizer in self.optimizers)))

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        assert closure is None, "a closure belongs to one optimizer"
        for optimizer in self.optimizers:
            optimizer.step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self.optimizers:
            optimizer.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the usual format, with the parameters numbered across all optimizers."""
        state: dict[int | str, Any] = {}
        groups = []
        offset = 0
        for number, optimizer in enumerate(self.optimizers):
            own = optimizer.state_dict()
            for key, value in own["state"].items():
                if isinstance(key, int):
                    state[key + offset] = value
                else:
                    state[f"{number}/{key}"] = value
            groups.extend(_renumbered(own["param_groups"], offset))
            offset += len(list(optimizer_parameters(optimizer)))
        return {"state": state, "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        groups = iter(state_dict["param_groups"])
        offset = 0
        for number, optimizer in enumerate(self.optimizers):
            num_parameters = len(list(optimizer_parameters(optimizer)))
            state: dict[int | str, Any] = {}
            for key, value in state_dict["state"].items():
                if isinstance(key, int) and offset <= key < offset + num_parameters:
                    state[key - offset] = value
                elif isinstance(key, str) and key.startswith(f"{number}/"):
                    state[key.partition("/")[2]] = value
            own_groups = [next(groups) for _ in optimizer.param_groups]
            optimizer.load_state_dict({"state": state, "param_groups": _renumbered(own_groups, -offset)})
            offset += num_parameters


def _renumbered(groups: Sequence[dict[str, Any]], offset: int) -> list[dict[str, Any]]:
    return [{**group, "params": [index + offset for index in group["params"]]} for group in groups]


def separate_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that `optimizer` combines, or only itself."""
    if type(optimizer) is CombinedOptimizer:
        return optimizer.optimizers
    return [optimizer]
