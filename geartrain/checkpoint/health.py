"""Finds NaN and infinity in the weights and optimizer state that a rank is about to save.

A gradient can be NaN while the loss is finite, and its update may affect no loss for many steps, as in the embedding of
a rare token. Checking the losses therefore does not keep such weights out of checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from geartrain.core.model.local_shards import local_tensor

_EXPLOSION_FACTOR = 10  # chosen; a false alarm only keeps one more checkpoint


class HealthCheck:
    """Checks one rank's state before it becomes part of a checkpoint.

    Of the buffers, only running statistics are checked: no training loss depends on them. Other buffers and a
    strategy's gradients are not, because masks and float16 overflows are infinite by design.

    Args:
        build_model: Returns the untrained model. Called only once an infinite value was found.
    """

    def __init__(self, build_model: Callable[[], nn.Module]) -> None:
        self._build_model = build_model

    def worker_problem(self, state: Mapping[str, Any], model: nn.Module) -> str | None:
        """Describe the first non-finite tensor in the `Worker.state_dict()` of a worker with `model`, if any."""
        buffer_names = {name for name, _ in model.named_buffers(remove_duplicate=False)}
        tensors = []
        weights = state.get("model")
        if isinstance(weights, Mapping):
            for name, value in weights.items():
                if name not in buffer_names and not name.endswith("_extra_state"):
                    tensors.append((f"the parameter {name!r}", value))
                elif is_running_statistic(name):
                    tensors.append((f"the buffer {name!r}", value))
        return self._first_problem([*tensors, *_optimizer_tensors(state)])

    def service_problem(self, state: Mapping[str, Any]) -> str | None:
        """Describe the first non-finite tensor in a `Service.state_dict()`, if any."""
        tensors = [("the state of a server", value) for value in state.values()]
        return self._first_problem([*tensors, *_optimizer_tensors(state)])

    def _first_problem(self, tensors: Iterable[tuple[str, Any]]) -> str | None:
        for description, tensor in tensors:
            if not isinstance(tensor, Tensor):
                continue
            values = _local_values(tensor)
            # The sum is much faster, and is finite only if all values are. It may overflow, though.
            if values.sum().isfinite() or values.isfinite().all():
                continue
            if values.isnan().any():
                return f"{description} contains NaN"
            if not self._starts_with_infinity:
                return f"{description} contains infinity"
        return None

    @cached_property
    def _starts_with_infinity(self) -> bool:
        """Whether the model has infinite parameters by design, such as the forbidden transitions of a CRF."""
        for parameter in self._build_model().parameters():
            if not parameter.is_meta and _local_values(parameter).isinf().any():
                return True
        return False


def has_exploded(losses: Sequence[float | None]) -> bool:
    """Return whether the last of a worker's losses is many times as large as its first."""
    first = next((loss for loss in losses if loss), None)
    if first is None or losses[-1] is None:
        return False
    return losses[-1] > _EXPLOSION_FACTOR * abs(first)


def is_running_statistic(name: str) -> bool:
    """Return whether a `state_dict` key is that of a normalization layer's running mean or variance."""
    return name.rpartition(".")[2] in ("running_mean", "running_var")


def _local_values(tensor: Tensor) -> Tensor:
    values = local_tensor(tensor)
    if values.is_sparse:
        values = values.coalesce().values()
    if values.is_floating_point() and values.element_size() == 1:  # float8 lacks `isfinite`
        values = values.float()
    return values


def _optimizer_tensors(state: Any) -> Iterator[tuple[str, Any]]:
    """Yield the per-parameter values of every optimizer state dict within `state`, each with a description."""
    if isinstance(state, Mapping) and "param_groups" in state and "state" in state:
        for name, values in state["state"].items():
            for key, value in values.items():
                yield f"the optimizer's {key!r} for {name!r}", value
    elif isinstance(state, Mapping):
        for value in state.values():
            yield from _optimizer_tensors(value)
    elif isinstance(state, list | tuple):
        for value in state:
            yield from _optimizer_tensors(value)
