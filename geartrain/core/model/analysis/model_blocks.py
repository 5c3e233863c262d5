"""Division of a model into blocks, the units of parameter sharding and pipeline partitioning.

    Sequential, ModuleList     each child is a block; nested containers are flattened
    any other module           its containers are flattened, and its other children are blocks
    no parameters              merged into the previous block

A transformer's layers are thus blocks at any nesting depth, and so are its embedding and LM head.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.core.model.analysis.block_tracer import ForwardTrace, trace_forward
from geartrain.core.model.analysis.structure import Block


def block_names(model: nn.Module) -> tuple[str, ...]:
    """Return the names of the model's blocks in registration order; empty without submodules.

    Example:
        >>> block_names(nn.Sequential(nn.Linear(2, 3), nn.Sequential(nn.ReLU(), nn.Linear(3, 1))))
        ('0', '1.0', '1.1')
    """
    return tuple(_iter_block_names(model, ""))


def _iter_block_names(module: nn.Module, path: str) -> Iterator[str]:
    for name, child in module.named_children():
        child_path = f"{path}.{name}" if path else name
        if _is_module_container(child) or (not _is_module_container(module) and _has_nested_module_container(child)):
            yield from _iter_block_names(child, child_path)
        elif not isinstance(child, nn.ParameterList | nn.ParameterDict):  # these are never called
            yield child_path


def _has_nested_module_container(module: nn.Module) -> bool:
    """Return whether a descendant of `module` is a container, not counting parametrizations such as weight norm."""
    return any(
        _is_module_container(child)
        for name, child in module.named_modules()
        if "parametrizations" not in name.split(".")
    )


def _is_module_container(module: nn.Module) -> bool:
    """Return whether `module` is a pure container. A Sequential with a custom forward is not."""
    plain = isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward
    return plain or isinstance(module, nn.ModuleList | nn.ModuleDict)


def tied_parameter_names(model: nn.Module, modules: Collection[str]) -> tuple[str, ...]:
    """Return the canonical names of the parameters that `modules` share with the rest of the model."""
    name_by_id = {id(parameter): name for name, parameter in model.named_parameters()}
    inside = set[int]()
    outside = set[int]()
    block = Block(modules=tuple(modules), shape=())
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if block.contains(name):
            inside.add(id(parameter))
        else:
            outside.add(id(parameter))
    return tuple(name for key, name in name_by_id.items() if key in inside & outside)


def trace_blocks(model: nn.Module, run: Callable[[], Any], samples: int) -> tuple[Block, ...]:
    """Return the model's blocks in order of first execution, with their output activations.

    Args:
        model: Model on the meta device.
        run: Callable that runs its forward pass.
        samples: Batch size used by `run`.
    """
    names = block_names(model)
    if not names:
        return ()
    with torch.no_grad():
        trace = trace_forward(model, names, run)

    first_calls: dict[str, int] = {}
    for position, call in enumerate(trace.calls):
        first_calls.setdefault(call.name, position)
    # A block ends where the next one is first called, since only there can a pipeline stage start.
    boundaries = [*first_calls.values(), len(trace.calls)]

    blocks: list[Block] = []
    for name, end in zip(first_calls, boundaries[1:], strict=True):
        block = _describe_block(model, trace, name, end, samples)
        if not blocks or (_has_parameters(model, [name]) and _has_parameters(model, blocks[-1].modules)):
            blocks.append(block)
        else:
            blocks[-1] = replace(block, modules=(*blocks[-1].modules, name))
    return tuple(replace(block, tied_parameters=tied_parameter_names(model, block.modules)) for block in blocks)


def _has_parameters(model: nn.Module, names: Collection[str]) -> bool:
    return any(list(model.get_submodule(name).parameters()) for name in names)


def _describe_block(model: nn.Module, trace: ForwardTrace, name: str, end: int, samples: int) -> Block:
    """Describe the module `name` and what it hands to the call at position `end`, or the model's output if none."""
    is_last = end == len(trace.calls)
    single_output = None
    if is_last:
        outputs = [tensor for tensor in trace.result if _is_batch_first(tensor, samples)]
    else:
        single_output = _single_output(model, trace, end)
        if single_output is None:
            outputs = [tensor for tensor in trace.live_tensors(end) if _is_batch_first(tensor, samples)]
        else:
            outputs = [single_output]

    candidates = [tensor for tensor in outputs if tensor.is_floating_point()] or outputs
    main_output = candidates[0] if candidates else torch.empty(0)
    if len(outputs) == 1 and _is_batch_first(main_output, samples):
        shape = tuple(main_output.shape[1:])
    else:
        bytes_per_sample = sum(tensor.nbytes for tensor in outputs) // samples
        shape = (bytes_per_sample // main_output.element_size(),)

    has_single_output = is_last
    if single_output is not None and single_output.is_floating_point():
        # The samples may also lie along a later dimension, as in the state of an RNN, or be flattened with the tokens.
        has_single_output = any(length % samples == 0 for length in single_output.shape)
    return Block(
        modules=(name,),
        shape=shape,
        dtype=str(main_output.dtype).removeprefix("torch."),
        element_size=main_output.element_size(),
        has_single_output=has_single_output,
    )


def _single_output(model: nn.Module, trace: ForwardTrace, position: int) -> Tensor | None:
    """Return the activation that crosses a split before `position`, if it is the only one."""
    crossing = trace.activations_crossing(position)
    if len(crossing) != 1 or crossing[0].is_internal:
        return None
    before = {call.name for call in trace.calls[:position]}
    after = {call.name for call in trace.calls[position:]}
    if _has_parameters(model, before & after):
        return None  # training can split here, but a workload would count the block's weights on one stage only
    return trace.meta_tensor(crossing[0])


def _is_batch_first(tensor: Tensor, samples: int) -> bool:
    return tensor.dim() > 0 and len(tensor) == samples


def find_blocks_without_tracing(model: nn.Module, names: Sequence[str] | None) -> tuple[Block, ...]:
    """Divide a model into blocks for sharding without running it, which leaves their output shapes unknown.

    Args:
        names: Block names in order, or None to infer them from the module structure.
    """
    chosen = block_names(model) if names is None else names
    return tuple(
        Block(modules=(name,), shape=(), tied_parameters=tied_parameter_names(model, (name,))) for name in chosen
    )
