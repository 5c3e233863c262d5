"""Records a task's forward and backward pass as one operator graph, and verifies that replaying it is correct."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.torch_compat.introspection import has_backward_hooks
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.strategy_api import Batch, Task
from geartrain.core.task.definition import loss_closure_and_globals
from geartrain.core.task.loss_group import call_in_loss_group
from geartrain.core.task.rng import fork_rng, peek_random_numbers
from geartrain.papers.interop_conv.graph_runners import GraphExecution
from geartrain.papers.interop_conv.operator_graph import (
    OperatorGraph,
    dynamic_graph_error,
    record_operators,
)

_NUM_TRIAL_SAMPLES = 4


def _compute_loss_and_gradients(task: Task, model: nn.Module, batch: Batch) -> tuple[Tensor, Any, list[Tensor | None]]:
    """Return the loss, its item count or None, and the gradients. A tuple, since `torch.fx` maps over it."""
    parameters = trainable_parameters(model)
    with task.autocast_context(parameters[0].device):
        output = call_in_loss_group(task.batch_loss, model, batch)
    loss = output
    num_items = None
    if isinstance(output, tuple):
        loss, num_items = output
    assert isinstance(loss, Tensor)
    gradients = torch.autograd.grad(loss, parameters, torch.full_like(loss, batch.weight), allow_unused=True)
    return loss, num_items, list(gradients)


def record_training_step(task: Task, model: nn.Module, batch: Batch) -> OperatorGraph:
    """Record forward and backward, leaving the buffers, the batch and the random state unchanged.

    The graph maps `batch.tensors()` to the loss, its item count or None, and the gradients of `batch.weight * loss`.

    Raises:
        StrategyError: If another batch of the same shape might run other operators.
    """
    with untimed(), fork_rng():
        batch = batch.map(torch.clone)
        buffers = {buffer: buffer.clone() for buffer in model.buffers()}
        before = _snapshot_non_tensor_state(task, model)
        graph = record_operators(lambda: _compute_loss_and_gradients(task, model, batch), batch.tensors())
        for name, value in _snapshot_non_tensor_state(task, model).items():
            if name in before and before[name] != value:
                raise dynamic_graph_error(f"forward changes {name}, which no operator records")
        for buffer, saved in buffers.items():
            buffer.copy_(saved)
    return graph


def _snapshot_non_tensor_state(task: Task, model: nn.Module) -> dict[str, object]:
    """Return the non-tensor state that a forward pass might change, keyed by a description for error messages."""
    state: dict[str, object] = {"the random state of Python or NumPy": peek_random_numbers()[1:3]}
    for name, buffer in model.named_buffers():
        state[f"the tensor object of buffer {name}"] = id(buffer)
    # Numbers are compared as text, since NaN differs from itself.
    for prefix, module in model.named_modules(prefix="model"):
        for name, value in vars(module).items():
            if type(value) in (int, float):
                state[f"{prefix}.{name}"] = repr(value)
    for name, value in loss_closure_and_globals(task).items():  # such as a step counter for a warm-up
        if isinstance(value, dict):
            items = list(value.values())
        elif isinstance(value, list):
            items = value
        else:
            items = [value]
        state[f"the variable {name}"] = [repr(item) for item in items if type(item) in (int, float)]
    return state


def batch_shape_signature(batch: Batch) -> tuple[float, str]:
    """Return a key that is equal for batches which differ only in the values of their tensors.

    Raises:
        StrategyError: If the batch holds objects whose contents a recorded graph would not follow.
    """
    for leaf in batch.leaves():
        if not isinstance(leaf, Tensor | str | bytes | int | float | list | tuple | None):
            raise dynamic_graph_error(f"its batches contain a {type(leaf).__name__}; collate it into tensors")
    layouts = batch.map(lambda tensor: (tensor.shape, tensor.dtype, tensor.stride()))
    return batch.weight, repr(layouts.data)


def verify_replay_matches_eager(task: Task) -> None:
    """Raise `StrategyError` unless a recorded step, replayed with new data and seeds, matches eager PyTorch."""
    model = task.build_model(0)
    reference = task.build_model(0)
    if any(has_backward_hooks(parameter) for parameter in model.parameters()):
        raise dynamic_graph_error("its parameters have gradient hooks, which would run twice")
    batches = task.batches(0, 1, _NUM_TRIAL_SAMPLES, 0)
    first = batches.take()
    second = batches.take()
    try:
        graph = record_training_step(task, model, first)
    except RuntimeError as error:
        raise dynamic_graph_error(str(error)) from error
    if batch_shape_signature(second) != batch_shape_signature(first):
        second = first  # the graph holds for one shape only
    for seed, batch in enumerate([first, second]):
        execution = GraphExecution(graph, batch.map(torch.clone).tensors())
        with fork_rng(seed):
            for index in range(len(graph.operators)):
                execution.run_operator(index)
        with fork_rng(seed):
            expected = _compute_loss_and_gradients(task, reference, batch.map(torch.clone))
        try:
            torch.testing.assert_close(execution.outputs(), expected, equal_nan=True)
        except (AssertionError, TypeError):
            raise dynamic_graph_error(
                "a replayed step gave a different loss or gradient than the model itself"
            ) from None
