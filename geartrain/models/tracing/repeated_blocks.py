"""Tracing of deep transformers in constant time: identical blocks are traced once, and their costs are copied."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, TypeVar

from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.perf.capture.memory_tracker import upper_envelope
from geartrain.perf.capture.model_blocks import block_names
from geartrain.perf.workload.spec import (
    UNUSED_PARAMS_LAYER,
    Layer,
    LinearInBatchSize,
    ParameterSpec,
    SequenceParallelBlock,
    StepMemory,
    TensorParallelLinearPair,
    Workload,
)

_Item = TypeVar("_Item")
_Rename = Callable[[str], str]


def trace_with_repeated_blocks(module: nn.Module, trace: Callable[[], Workload]) -> Workload:
    """Trace a model's costs with `trace()`, running identical transformer blocks only once and copying their costs.

    The whole model is traced if its blocks do not simply pass one hidden state along. Costs are exact. A layer's peak
    memory can be off by small tensors that outlive a block, such as shared RoPE tables and routing indices.
    """
    stack = _find_repeated_blocks(module)
    if not stack.skipped_block_names:
        return trace()
    try:
        with _replace_repeats_with_identity(module, stack):
            shallow = trace()
    except TaskError:
        return trace()
    return _add_skipped_block_costs(shallow, module, stack)


@dataclass(frozen=True)
class _RepeatedBlocks:
    """A model's consecutive transformer blocks. `traced_as` maps each name to that of the block traced for it."""

    traced_as: Mapping[str, str]

    @property
    def skipped_block_names(self) -> list[str]:
        return [name for name, traced in self.traced_as.items() if name != traced]

    def enclosing_block(self, name: str) -> str:
        """Return the block that contains the module or parameter `name`, or an empty string."""
        while name and name not in self.traced_as:
            name = name.rpartition(".")[0]
        return name

    def expand_to_all_blocks(
        self, items: Sequence[_Item], name_of: Callable[[_Item], str]
    ) -> Iterator[tuple[_Item, _Rename]]:
        """Yield `items` for all transformer blocks, copying those of skipped blocks, each with a renaming function."""
        by_block = dict[str, list[_Item]]()
        for item in items:
            by_block.setdefault(self.enclosing_block(name_of(item)), []).append(item)
        pending = dict(self.traced_as)
        for item in items:
            if not self.enclosing_block(name_of(item)):
                yield item, str
                continue
            for block, traced in pending.items():
                yield from ((member, _prefix_replacer(traced, block)) for member in by_block.get(traced, ()))
            pending = {}


def _prefix_replacer(old: str, new: str) -> _Rename:
    return lambda name: new + name.removeprefix(old)


def _find_repeated_blocks(module: nn.Module) -> _RepeatedBlocks:
    runs = groupby(block_names(module), lambda name: name.rstrip("0123456789"))
    names: list[str] = max((list(run) for _, run in runs), key=len, default=[])
    traced_as = {name: name for name in names}
    first_of_kind = dict[Hashable, str]()
    for name in names[1:-1]:  # The first and the last block have other neighbours, so they are always traced.
        traced_as[name] = first_of_kind.setdefault(_module_signature(module.get_submodule(name)), name)
    return _RepeatedBlocks(traced_as)


def _module_signature(block: nn.Module) -> Hashable:
    """Return a value that is equal for modules with the same classes, settings and parameter shapes."""
    settings = tuple(
        (type(module).__name__, key, value)
        for module in block.modules()
        for key, value in vars(module).items()
        if isinstance(value, int | float | str) and key != "layer_idx"
    )
    return settings, tuple(tuple(parameter.shape) for parameter in block.parameters())


class _SkippedBlock(nn.Module):
    """Identity module that replaces a repeated block during tracing. It keeps attributes that the parent may read."""

    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        vars(self).update({key: value for key, value in vars(block).items() if isinstance(value, int | float | str)})

    def __call__(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return hidden_states  # Bypassing the hooks hides the block from the tracer.


def _check_block_keeps_shape(block: nn.Module, args: Any, output: Any) -> None:
    if not (args and isinstance(output, Tensor) and output.shape == args[0].shape):
        raise TaskError(f"{type(block).__name__} does not map one hidden state to another")


@contextmanager
def _replace_repeats_with_identity(module: nn.Module, stack: _RepeatedBlocks) -> Iterator[None]:
    originals = {name: module.get_submodule(name) for name in stack.traced_as}
    hooks = [block.register_forward_hook(_check_block_keeps_shape) for block in originals.values()]
    for name in stack.skipped_block_names:
        module.set_submodule(name, _SkippedBlock(originals[name]))
    try:
        yield
    finally:
        for name in stack.skipped_block_names:
            module.set_submodule(name, originals[name])
        for hook in hooks:
            hook.remove()


def _add_skipped_block_costs(shallow: Workload, module: nn.Module, stack: _RepeatedBlocks) -> Workload:
    blocks = stack.expand_to_all_blocks(shallow.blocks, lambda block: block.modules[0])
    pairs = stack.expand_to_all_blocks(shallow.tp_pairs, lambda pair: pair.rows[0])
    frozen = stack.expand_to_all_blocks(shallow.frozen_parameters, lambda parameter: parameter.name)
    full = replace(
        shallow,
        layers=tuple(_expand_layer_costs(shallow.layers, module, stack)),
        blocks=tuple(
            replace(block, modules=(rename(block.modules[0]), *block.modules[1:])) for block, rename in blocks
        ),
        tp_pairs=tuple(_rename_tensor_parallel_pair(pair, rename) for pair, rename in pairs),
        sequence_blocks=tuple(_expand_sequence_parallel_blocks(shallow.sequence_blocks, stack)),
        frozen_parameters=tuple(replace(parameter, name=rename(parameter.name)) for parameter, rename in frozen),
        update_operations=(),
    )
    assert shallow.memory is not None, "a traced workload has a memory trace"
    update = round(shallow.memory.update * full.num_parameters / shallow.num_parameters)
    buffers = sum(tensor.nbytes for tensor in (*module.parameters(), *module.buffers()) if not tensor.requires_grad)
    return replace(full, memory=_step_memory_from_layers(full, buffers, update))


def _rename_tensor_parallel_pair(pair: TensorParallelLinearPair, rename: _Rename) -> TensorParallelLinearPair:
    return replace(pair, columns=tuple(map(rename, pair.columns)), rows=tuple(map(rename, pair.rows)))


def _expand_sequence_parallel_blocks(
    blocks: Sequence[SequenceParallelBlock], stack: _RepeatedBlocks
) -> Iterator[SequenceParallelBlock]:
    previous = ""
    for block, rename in stack.expand_to_all_blocks(blocks, lambda block: block.module):
        producer = previous if block.producer else ""
        previous = rename(block.module)
        yield replace(block, module=previous, producer=producer, parameters=tuple(map(rename, block.parameters)))


def _expand_layer_costs(layers: Sequence[Layer], module: nn.Module, stack: _RepeatedBlocks) -> Iterator[Layer]:
    """Yield the layer costs of all blocks, adding the activations of earlier untraced blocks to each peak memory."""
    trainable = (name for name, parameter in module.named_parameters() if parameter.requires_grad)
    index_of = {name: index for index, name in enumerate(trainable)}
    expanded = list(stack.expand_to_all_blocks(layers, lambda layer: layer.name))
    traced_saved = dict(zip((layer.name for layer in layers), _cumulative_activation_bytes(layers), strict=True))
    for (layer, rename), saved in zip(
        expanded, _cumulative_activation_bytes([layer for layer, _ in expanded]), strict=True
    ):
        fixed = saved[0] - traced_saved[layer.name][0]
        per_sample = saved[1] - traced_saved[layer.name][1]
        owned = [(parameter, rename) for parameter in layer.parameters]
        if layer.name == UNUSED_PARAMS_LAYER:
            owned = list(stack.expand_to_all_blocks(layer.parameters, lambda parameter: parameter.name))
        parameters = (ParameterSpec(new_name(p.name), p.shape, index_of[new_name(p.name)]) for p, new_name in owned)
        yield replace(
            layer,
            name=rename(layer.name),
            parameters=tuple(parameters),
            forward_held=tuple((line[0] + fixed, line[1] + per_sample) for line in layer.forward_held),
            backward_held=tuple((line[0] + fixed, line[1] + per_sample) for line in layer.backward_held),
        )


def _cumulative_activation_bytes(layers: Sequence[Layer]) -> Iterator[LinearInBatchSize]:
    """Yield, for each layer, the bytes that earlier layers have saved for backward."""
    fixed = per_sample = 0.0
    for layer in layers:
        yield fixed, per_sample
        fixed += layer.fixed_activation
        per_sample += layer.activation


def _step_memory_from_layers(workload: Workload, buffers: int, update: int) -> StepMemory:
    with_gradients = list[LinearInBatchSize]()
    gradient_bytes = 0
    for layer in reversed(workload.layers):
        with_gradients += [(fixed + gradient_bytes, per_sample) for fixed, per_sample in layer.backward_held]
        gradient_bytes += workload.element_size * sum(parameter.numel for parameter in layer.parameters)
    return StepMemory(
        buffers=buffers,
        forward=upper_envelope([line for layer in workload.layers for line in layer.forward_held]),
        backward_fresh=upper_envelope(with_gradients),
        backward_kept=upper_envelope([line for layer in workload.layers for line in layer.backward_held]),
        update=update,
    )
