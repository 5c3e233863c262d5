"""Parameters of which a worker holds a part, as `DTensor`s: the part, the whole, and back; and their optimizer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate

from geartrain.distributed.parallel.apply.grad_sync import GradientCopies, sum_flat
from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.backward import update
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.worker import Task


def local(tensor: Any) -> Tensor:
    """This worker's part; it shares its memory."""
    part: Tensor = tensor.to_local().detach() if isinstance(tensor, DTensor) else tensor.detach()
    return part


def gathered(part: Tensor, like: Any) -> Tensor:
    """The whole tensor of which each worker has a part, laid out as `like`. All workers call it at the same point."""
    if not isinstance(like, DTensor) or part.shape != like.to_local().shape:
        return part
    # With its shape, as parts may be unequal.
    shape, stride = like.shape, like.stride()
    return whole(
        DTensor.from_local(part, like.device_mesh, like.placements, run_check=False, shape=shape, stride=stride)
    )


def cut(whole: Tensor, like: Any) -> Tensor:
    """This worker's part of a whole tensor."""
    if not isinstance(like, DTensor) or whole.shape != like.shape:
        return whole
    part = whole
    for dimension, placement in enumerate(like.placements):
        if placement.is_shard():
            at: int = placement.dim  # type: ignore[attr-defined]
            parts, place = part.chunk(like.device_mesh.size(dimension), at), like.device_mesh.get_local_rank(dimension)
            part = parts[place] if place < len(parts) else part.narrow(at, 0, 0)
    return part.contiguous()


def whole(tensor: Any) -> Tensor:
    """A tensor of which each worker has a part, put together along one dimension of the mesh after another."""
    if not isinstance(tensor, DTensor):
        return tensor.detach()  # type: ignore[no-any-return]
    if tensor.device.type != tensor.device_mesh.device_type:  # it lies in the memory of the host
        tensor = tensor.to(tensor.device_mesh.device_type)
    placements = list(tensor.placements)
    for dimension in range(len(placements)):
        placements[dimension] = Replicate()
        tensor = tensor.redistribute(placements=placements)
    return local(tensor)


def whole_state(model: nn.Module) -> dict[str, Tensor]:
    """The state of a model of which workers hold parts, on each of them."""
    return {name: whole(tensor) for name, tensor in model.state_dict().items()}


@torch.no_grad()
def whole_model(ctx: Context, task: Task, model: nn.Module) -> nn.Module:
    """A model with all that workers have trained, for an evaluation."""
    with uncharged():
        found = task.model(ctx.seed).to(ctx.device)
        found.load_state_dict(whole_state(model))
    return found


def of_parts(state: Mapping[int, Mapping[str, Any]], parameters: list[Any], change: Any) -> dict[int, dict[str, Any]]:
    """What an optimizer keeps for each parameter, its tensors changed by `gathered` or `cut`."""
    return {
        index: {
            key: change(item, parameters[index]) if isinstance(item, Tensor) else item for key, item in kept.items()
        }
        for index, kept in state.items()
    }


class PartOptimizer:
    """A task's optimizer on this worker's parts of a model's parameters; a model without any is left as it is.

    Args:
        task: of the model.
        model: some of its parameters may be `DTensor`s.
    """

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._task, self._model, self._parameters = task, model, trainable(model)
        self._own = [nn.Parameter(local(parameter)) for parameter in self._parameters]  # the same memory
        self._optimizer = task.optimizer(self._own) if self._own else None

    def clear(self) -> None:
        """Forget all gradients."""
        for parameter in (*self._parameters, *self._own):
            parameter.grad = None

    def sum_gradients(self, copies: GradientCopies, flag: Tensor) -> None:
        """Those of backward, over copies of the model; `flag` is summed, too.

        What workers have used on some positions of a sample each is summed over them before.
        """
        partial = dict[dist.ProcessGroup, list[Tensor]]()
        for own, parameter in zip(self._own, self._parameters, strict=True):
            gradient = parameter.grad
            own.grad = None if gradient is None else local(gradient)
            if isinstance(gradient, DTensor) and own.grad is not None:
                for dimension, placement in enumerate(gradient.placements):
                    if placement.is_partial():
                        partial.setdefault(gradient.device_mesh.get_group(dimension), []).append(own.grad)
        for group, gradients in partial.items():
            sum_flat(gradients, group)
        copies.sum([own.grad for own in self._own if own.grad is not None], flag)

    def gradients(self, positions: Sequence[int]) -> list[Tensor]:
        """This worker's parts of the gradients of some parameters, as `sum_gradients` left them."""
        found = []
        for own in (self._own[position] for position in positions):
            own.grad = torch.zeros_like(own) if own.grad is None else own.grad
            found.append(own.grad)
        return found

    def step(self) -> None:
        if self._optimizer:
            update(self._task, self._optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Of model and optimizer, whole, the same on all workers that have parts of it."""
        with uncharged(), torch.no_grad():
            optimizer = self._optimizer.state_dict() if self._optimizer else {"state": {}}
            kept = of_parts(optimizer["state"], self._parameters, gathered)
            return {"model": whole_state(self._model), "optimizer": {**optimizer, "state": kept}}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, mine in self._model.state_dict().items():
            local(mine).copy_(cut(state["model"][name], mine))
        if self._optimizer:
            kept = of_parts(state["optimizer"]["state"], self._parameters, cut)
            self._optimizer.load_state_dict({**state["optimizer"], "state": kept})
