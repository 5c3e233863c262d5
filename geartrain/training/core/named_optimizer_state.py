"""Optimizer state keyed by parameter name, so that it does not depend on how a model is split among ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from geartrain.common.errors import ConfigurationError


def optimizer_state_by_name(optimizer: Optimizer, parameters: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return `optimizer.state_dict()` with parameter names in place of indices.

    The result has the form of `torch.distributed.checkpoint.state_dict.get_optimizer_state_dict`. That function is not
    used because it runs an optimizer step if the state is empty.

    Args:
        parameters: The optimizer's parameters (and possibly others), by their name in the original model.
    """
    state = optimizer.state_dict()
    names = [name for group in _names_by_group(optimizer, parameters) for name in group]
    return {
        **state,
        "state": {names[index]: values for index, values in state["state"].items()},
        "param_groups": [
            {**group, "params": [names[index] for index in group["params"]]} for group in state["param_groups"]
        ],
    }


def load_optimizer_state_by_name(
    optimizer: Optimizer, parameters: Mapping[str, Tensor], state: Mapping[str, Any]
) -> None:
    """Load a state returned by `optimizer_state_by_name`, ignoring the parameters of other ranks.

    Raises:
        ConfigurationError: If the saved optimizer did not train one of this optimizer's parameters.
    """
    saved_groups = {name: group for group in state["param_groups"] for name in group["params"]}
    indices: dict[str, int] = {}
    groups = []
    for group, names in zip(optimizer.param_groups, _names_by_group(optimizer, parameters), strict=True):
        if missing := [name for name in names if name not in saved_groups]:
            raise ConfigurationError(
                f"the checkpoint has no optimizer state for the parameter {missing[0]!r}\n"
                "  resume with the model and optimizer that it was saved from"
            )
        options = dict(saved_groups[names[0]] if names else group)
        options.pop("param_names", None)  # the optimizer keeps its own
        groups.append({**options, "params": [indices.setdefault(name, len(indices)) for name in names]})
    by_index = {indices[name]: values for name, values in state["state"].items() if name in indices}
    optimizer.load_state_dict({**state, "state": by_index, "param_groups": groups})


def _names_by_group(optimizer: Optimizer, parameters: Mapping[str, Tensor]) -> list[list[str]]:
    names: dict[int, str] = {}
    for name, parameter in parameters.items():
        names.setdefault(id(parameter), name)
    return [[names[id(parameter)] for parameter in group["params"]] for group in optimizer.param_groups]
