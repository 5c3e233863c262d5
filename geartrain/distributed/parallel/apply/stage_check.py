"""A trial of a model's pieces before it is trained in a pipeline: on two samples they must do what the whole does.

Models may do anything between their blocks: draw random numbers, write in place, recompute. What stages could not
repeat is found here and refused. Otherwise the model would learn something else without a word.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.apply.stage_module import Stretch
from geartrain.perf.workload.spec import Part
from geartrain.training.core.backward import on_device
from geartrain.training.core.worker import Batch, Task

_TOLERANCE = {torch.float64: 1e-8, torch.float32: 1e-3}
"""Largest difference of a gradient, as a share of its length; other types have few digits."""


def try_pieces(task: Task, model: nn.Module, pieces: Sequence[nn.Module], parts: Sequence[Part]) -> None:
    """StrategyError unless the pieces of a model, one after another, give the loss and the gradients of the whole.

    Args:
        model: of the task; it is left as it was.
        pieces: all of them, with its own modules.
        parts: what each is and hands on.
    """
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    device = parameters[0].device
    drawing = [device] if device.type == "cuda" else []  # beside the CPU
    batch = on_device(task.batches(rank=0, num_workers=1, batch=2, seed=0).take(), device)
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    try:
        with torch.random.fork_rng(drawing):
            loss = task.loss(model, batch)
            loss.backward()
        expected = [parameter.grad for parameter in parameters]
        lost = [name for name, buffer in model.named_buffers() if not buffer.equal(before[name])]
        _restore(model, before)
        if outside := [one for one in lost if not any(part.holds(one) for part in parts)]:
            raise StrategyError(
                f"pipeline: {outside[0]} of {task.name} changes in training and belongs to none of its blocks, so each "
                "stage would have its own.\n  make it a buffer of a block, or use fsdp"
            )
        try:
            with torch.random.fork_rng(drawing):
                staged = _run(task, pieces, parts, batch)
        except Exception as error:
            raise _refused(task, f"a stage fails with {type(error).__name__}: {error}") from error
        if not _alike(staged, loss.detach()):
            raise _refused(task, f"its stages have a loss of {staged.item():.6g}, the whole model {loss.item():.6g}")
        for parameter, gradient in zip(parameters, expected, strict=True):
            if not _alike(parameter.grad, gradient):
                raise _refused(task, "its stages have other gradients than the whole model")
    finally:
        _restore(model, before)
        for parameter in parameters:
            parameter.grad = None
        for piece in pieces:
            if isinstance(piece, Stretch):
                piece.close()


def _run(task: Task, pieces: Sequence[nn.Module], parts: Sequence[Part], batch: Batch) -> Tensor:
    """Forward and backward as in a pipeline of as many stages; the loss."""
    taken, given, passed = list[Tensor](), list[Tensor](), batch.inputs
    for place, piece in enumerate(pieces):
        if isinstance(piece, Stretch):
            piece.prepare(batch.inputs)
        taken.append(passed.detach().requires_grad_() if place else passed)
        passed = piece(taken[-1], inputs=batch.inputs) if isinstance(piece, Stretch) else piece(taken[-1])
        given.append(passed)
        if place < len(parts) - 1 and str(passed.dtype).removeprefix("torch.") != parts[place].dtype:
            raise TypeError(
                f"it hands on {passed.dtype}, and a run on meta tensors said {parts[place].dtype}: use no autocast"
            )
    for parameter in (parameter for piece in pieces for parameter in piece.parameters()):
        parameter.grad = None
    loss = task.loss(nn.Identity(), Batch(passed, batch.targets, batch.weight))
    loss.backward()
    for place in range(len(pieces) - 2, -1, -1):
        gradient = taken[place + 1].grad
        if gradient is not None and given[place].requires_grad:
            given[place].backward(gradient)
    return loss.detach()


@torch.no_grad()
def _restore(model: nn.Module, buffers: dict[str, Tensor]) -> None:
    for name, buffer in model.named_buffers():
        buffer.copy_(buffers[name])


def _alike(found: Tensor | None, expected: Tensor | None) -> bool:
    if found is None or expected is None:
        other = expected if found is None else found
        return other is None or not other.any()
    allowed = _TOLERANCE.get(expected.dtype, 0.05) * expected.float().norm()
    return bool((found.float() - expected.float()).norm() <= allowed + 1e-6) or not bool(expected.isfinite().all())


def _refused(task: Task, reason: str) -> StrategyError:
    return StrategyError(
        f"pipeline cannot cut {task.name} into stages: {reason}.\n"
        "  Between its blocks, or in its loss, something happens that stages cannot repeat, such as random numbers, "
        "operations in place, or checkpoints with use_reentrant=True. Put it into a block, or use fsdp"
    )
