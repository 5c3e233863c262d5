"""Validation of a task's model as a chain in which each block takes only the previous one's output."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.core.model.analysis.block_tracer import trace_forward
from geartrain.core.model.analysis.model_blocks import block_names, tied_parameter_names
from geartrain.core.model.analysis.structure import Block
from geartrain.core.task.definition import Task
from geartrain.simulator.models.tracing.meta_device import MetaShapeCache


def sequential_blocks(task: Task, model: nn.Module, inputs: Tensor) -> tuple[Block, ...]:
    """Return the model's pipeline blocks at `task.split_points()`. Raises `TaskError` unless they run sequentially.

    Without split points, return the model's structural blocks if they form a chain, and () otherwise.

    Args:
        model: The task's model on the meta device.
        inputs: A small batch on the meta device.
    """
    names = task.split_points()
    if names is None:
        return _infer_sequential_blocks(task, model, inputs)
    submodules = dict(model.named_modules())
    unknown = [name for name in names if name not in submodules]
    if unknown:
        blocks = ", ".join(block_names(model)) or "none"
        raise TaskError(
            f"split_points of task {task.name!r} names {unknown[0]!r}, but its model has no such submodule.\n"
            f"  its blocks: {blocks}\n"
            "  give their names in order, or None to detect them automatically"
        )
    return _trace_block_specs(task, model, names, inputs)


def _infer_sequential_blocks(task: Task, model: nn.Module, inputs: Tensor) -> tuple[Block, ...]:
    names = block_names(model)
    if not names:
        return ()
    try:
        return _trace_block_specs(task, model, names, inputs)
    except TaskError:
        return ()


def _trace_block_specs(task: Task, model: nn.Module, names: Sequence[str], inputs: Tensor) -> tuple[Block, ...]:
    """Return one block for each module. Raises `TaskError` unless each takes only the previous one's output."""
    with MetaShapeCache(), torch.no_grad():
        trace = trace_forward(model, names, lambda: model(inputs), inputs)
    if not trace.is_chain or [call.name for call in trace.calls] != list(names):
        raise TaskError(
            f"the split points of task {task.name!r} do not form a chain: each module must run once, in this order, "
            "on the output of the previous one (the first on the inputs), "
            "and the model must return the output of the last.\n"
            f"  split points: {', '.join(names)}"
        )

    blocks = []
    for call in trace.calls:
        name = call.name
        output = call.output
        if output.dim() < 1 or len(output) != len(inputs):
            raise TaskError(f"{task.name}: {name!r} returns shape {tuple(output.shape)}; expected the batch in dim 0")
        if name != names[-1] and not output.is_floating_point():
            raise TaskError(f"{task.name}: {name!r} returns {output.dtype}, which cannot have a gradient")
        block = Block(
            modules=(name,),
            shape=tuple(output.shape[1:]),
            dtype=str(output.dtype).removeprefix("torch."),
            element_size=output.element_size(),
            # Every stage computes a leading `Flatten` or the like from the batch, so there is nothing to send yet.
            has_single_output=bool(call.dependencies),
            tied_parameters=tied_parameter_names(model, (name,)),
        )
        blocks.append(block)
    return tuple(blocks)
