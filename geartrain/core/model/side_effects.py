"""Runs a model without lasting changes to its attributes, buffers and counters."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.tensor_trees import tensor_storages_in
from geartrain.common.torch_compat.autograd_dispatch import without_function_modes
from geartrain.core.model.analysis.block_tracer import ForwardTrace, trace_forward


@contextmanager
def override_attributes(module: nn.Module, values: Mapping[str, Any]) -> Iterator[None]:
    """Temporarily shadow attributes or parameters of `module`, leaving its registered parameters untouched."""
    attributes = vars(module)
    previous = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        for name in values:
            del attributes[name]
        attributes.update(previous)


@contextmanager
def preserved_buffers(module: nn.Module) -> Iterator[list[str]]:
    """Restore a module's buffers on exit. Yields a list that then holds the names of those that had changed."""
    originals = dict(module.named_buffers())
    changed: list[str] = []

    def assign(name: str, buffer: Tensor) -> None:
        path, _, attribute = name.rpartition(".")
        setattr(module.get_submodule(path), attribute, buffer)

    # The module works on copies. Writing the old values back in place would invalidate buffers saved for backward.
    for name, buffer in originals.items():
        assign(name, buffer.clone())
    try:
        yield changed
    finally:
        for name, buffer in originals.items():
            current = module.get_buffer(name)
            if current.shape != buffer.shape:
                continue  # a cache that grew; its length may also be stored elsewhere
            if buffer.layout is torch.strided and not current.equal(buffer):
                changed.append(name)
            assign(name, buffer)


@contextmanager
def preserve_numeric_attributes(model: nn.Module) -> Iterator[None]:
    """Undo changes to the modules' numeric Python attributes, such as step counters, on exit.

    A module in which anything else was reassigned too, such as a cache along with its length, is left as it is.
    """

    def members(module: nn.Module) -> dict[str, Any]:
        return {**vars(module), **dict(module.named_buffers(recurse=False))}

    saved = [(module, members(module)) for module in model.modules()]
    yield
    for module, before in saved:
        changed = {name: value for name, value in members(module).items() if value is not before.get(name)}
        if not all(isinstance(value, int | float) for value in changed.values()):
            continue
        for name in changed:
            if name in before:
                vars(module)[name] = before[name]
            else:
                del vars(module)[name]


def trace_without_side_effects(model: nn.Module, blocks: Sequence[str], loss: Callable[[], Tensor]) -> ForwardTrace:
    """Trace `loss()` on real tensors, restore the model's buffers and counters, and record what the pass changed."""
    originals = {name: parameter.detach() for name, parameter in model.named_parameters()}
    with preserve_numeric_attributes(model), preserved_buffers(model) as changed_buffers:
        trace = trace_forward(model, blocks, loss)
    trace.changed_buffers = changed_buffers

    # Assigning to `parameter.data` runs no operator, so the tracer has not seen it.
    for name, parameter in model.named_parameters():
        original = originals.get(name)
        current = parameter.detach()
        with without_function_modes():
            is_same_storage = tensor_storages_in(current) == tensor_storages_in(original)
        if original is None or is_same_storage:
            continue
        if not current.equal(original.to(current)):
            trace.changed_parameters.add(name)
    return trace
