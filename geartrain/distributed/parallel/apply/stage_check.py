"""Checks on two samples that a model split into stages matches the unsplit model.

Code between blocks may draw random numbers, write in place or recompute. Splits that cannot reproduce it are rejected,
since they would silently change training.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.apply.stage_module import StageModule
from geartrain.perf.workload.spec import Block
from geartrain.training.task.batch import Batch
from geartrain.training.task.definition import Task

_TOLERANCE = {torch.float64: 1e-8, torch.float32: 1e-3}
"""Largest gradient error relative to its norm. Lower-precision dtypes use 0.05."""


def verify_stage_split(task: Task, model: nn.Module, chunks: Sequence[nn.Module], specs: Sequence[Block]) -> None:
    """Raise `StrategyError` unless the chunks reproduce the full model's loss and gradients.

    Args:
        model: The task's model. It is left unchanged.
        chunks: All model chunks, sharing their modules with `model`.
        specs: Module names and output description of each chunk.
    """
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    device = parameters[0].device
    rng_devices = [device] if device.type == "cuda" else []  # in addition to the CPU
    batch = task.example_batch(2).to(device)
    saved_buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
    try:
        with torch.random.fork_rng(rng_devices):
            loss = task.compute_loss(model, batch).mean
            loss.backward()
        expected = [parameter.grad for parameter in parameters]
        changed_buffers = [name for name, buffer in model.named_buffers() if not buffer.equal(saved_buffers[name])]
        _restore_buffers(model, saved_buffers)
        if outside := [
            buffer_name for buffer_name in changed_buffers if not any(spec.contains(buffer_name) for spec in specs)
        ]:
            raise StrategyError(
                f"pipeline: {outside[0]} of {task.name} changes in training and belongs to none of its blocks, so each "
                "stage would have its own.\n  make it a buffer of a block, or use fsdp"
            )
        try:
            with torch.random.fork_rng(rng_devices):
                staged_loss = _run_chunks(task, chunks, specs, batch)
        except Exception as error:
            raise _split_error(task, f"a stage fails with {type(error).__name__}: {error}") from error
        if not _is_close(staged_loss, loss.detach()):
            raise _split_error(
                task, f"its stages have a loss of {staged_loss.item():.6g}, the whole model {loss.item():.6g}"
            )
        for parameter, gradient in zip(parameters, expected, strict=True):
            if not _is_close(parameter.grad, gradient):
                raise _split_error(task, "its stages have other gradients than the whole model")
    finally:
        _restore_buffers(model, saved_buffers)
        for parameter in parameters:
            parameter.grad = None
        for chunk in chunks:
            if isinstance(chunk, StageModule):
                chunk.close()


def _run_chunks(task: Task, chunks: Sequence[nn.Module], specs: Sequence[Block], batch: Batch) -> Tensor:
    """Run forward and backward through the chunks as a pipeline would, and return the loss."""
    chunk_inputs, chunk_outputs, activations = list[Tensor](), list[Tensor](), batch.inputs
    for index, chunk in enumerate(chunks):
        if isinstance(chunk, StageModule):
            chunk.prepare(batch.inputs)
        chunk_inputs.append(activations.detach().requires_grad_() if index else activations)
        activations = (
            chunk(chunk_inputs[-1], inputs=batch.inputs) if isinstance(chunk, StageModule) else chunk(chunk_inputs[-1])
        )
        chunk_outputs.append(activations)
        if index < len(specs) - 1 and str(activations.dtype).removeprefix("torch.") != specs[index].dtype:
            raise TypeError(
                f"it hands on {activations.dtype}, and a run on meta tensors said {specs[index].dtype}: use no autocast"
            )
    for parameter in (parameter for chunk in chunks for parameter in chunk.parameters()):
        parameter.grad = None
    loss = task.compute_loss(nn.Identity(), Batch.pair(activations, batch.targets, batch.weight)).mean
    loss.backward()
    for index in range(len(chunks) - 2, -1, -1):
        gradient = chunk_inputs[index + 1].grad
        if gradient is not None and chunk_outputs[index].requires_grad:
            chunk_outputs[index].backward(gradient)
    return loss.detach()


@torch.no_grad()
def _restore_buffers(model: nn.Module, buffers: dict[str, Tensor]) -> None:
    for name, buffer in model.named_buffers():
        buffer.copy_(buffers[name])


def _is_close(actual: Tensor | None, expected: Tensor | None) -> bool:
    if actual is None or expected is None:
        other = expected if actual is None else actual
        return other is None or not other.any()
    allowed = _TOLERANCE.get(expected.dtype, 0.05) * expected.float().norm()
    return bool((actual.float() - expected.float()).norm() <= allowed + 1e-6) or not bool(expected.isfinite().all())


def _split_error(task: Task, reason: str) -> StrategyError:
    return StrategyError(
        f"pipeline cannot cut {task.name} into stages: {reason}.\n"
        "  Between its blocks, or in its loss, something happens that stages cannot repeat, such as random numbers, "
        "operations in place, or checkpoints with use_reentrant=True. Put it into a block, or use fsdp"
    )
