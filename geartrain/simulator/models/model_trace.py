"""What tracing a model yields, and how that becomes a workload. Nothing here needs PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

from geartrain.core.model.analysis.structure import SequenceParallelBlock, TensorParallelLinearPair
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.workload.low_precision import MATMUL_FORMATS, with_8bit_adam_state, with_low_precision_matmuls
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, LinearInBatchSize, ParameterSpec, Workload
from geartrain.simulator.workload.transforms import (
    step_memory_from_layers,
    with_activation_checkpointing,
    with_dtype,
    with_master_weights,
    with_peak_envelopes,
)

_Item = TypeVar("_Item")
_Rename = Callable[[str], str]


@dataclass(frozen=True)
class ModelTrace:
    """The trace of a model in which identical blocks ran only once.

    Attributes:
        step: The costs of what ran. A layer's peak memory has one term for each operator.
        traced_as: For each transformer block, the block that was traced for it. Empty if the whole model ran.
        linear_layers: The linear layers before the output layer.
    """

    step: Workload
    traced_as: Mapping[str, str]
    linear_layers: tuple[str, ...]

    def workload(self, name: str, options: WorkloadOptions) -> Workload:
        """Return the costs of the whole model, with those `options` applied that `traced_options` leaves out.

        Costs are exact. A layer's peak memory can be off by small tensors that outlive a block, such as RoPE tables.
        """
        workload = replace(self.step, name=name, layers=tuple(map(with_peak_envelopes, self.step.layers)))
        precision = options.dtype or workload.recipe.precision
        if precision == "tf32":
            workload = with_dtype(workload, "tf32")
        elif precision in MATMUL_FORMATS:
            workload = with_low_precision_matmuls(workload, precision, self.linear_layers)
        if workload.element_size == 2 and (precision.endswith("_mixed") or precision in MATMUL_FORMATS):
            workload = with_master_weights(workload)
        if self.traced_as:
            workload = _add_skipped_block_costs(workload, _RepeatedBlocks(self.traced_as))
        if options.optimizer == "adamw8bit":
            workload = with_8bit_adam_state(workload)
        recipe = replace(workload.recipe, precision=precision, tuning=options.tuning, lora=options.lora)
        return with_activation_checkpointing(replace(workload, recipe=recipe), options.activation_checkpoint)


def traced_options(options: WorkloadOptions) -> WorkloadOptions:
    """Return `options` without what is applied to a finished trace, so that they are equal if the traces are."""
    dtype = options.dtype
    lora = options.lora and replace(options.lora, prepare_for_kbit=options.lora.prepare_for_kbit or None)
    if dtype in MATMUL_FORMATS:
        dtype = "bf16"
    elif dtype and not options.autocast and not (lora and lora.prepare_for_kbit):
        dtype = dtype.removesuffix("_mixed")
    optimizer = "adamw" if options.optimizer == "adamw8bit" else options.optimizer
    return replace(options, dtype=dtype, autocast=True, optimizer=optimizer, lora=lora, activation_checkpoint="none")


@dataclass(frozen=True)
class _RepeatedBlocks:
    """A model's consecutive transformer blocks. `traced_as` maps each name to that of the block traced for it."""

    traced_as: Mapping[str, str]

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


def _add_skipped_block_costs(shallow: Workload, stack: _RepeatedBlocks) -> Workload:
    blocks = stack.expand_to_all_blocks(shallow.blocks, lambda block: block.modules[0])
    pairs = stack.expand_to_all_blocks(shallow.tp_pairs, lambda pair: pair.rows[0])
    frozen = stack.expand_to_all_blocks(shallow.frozen_parameters, lambda parameter: parameter.name)
    full = replace(
        shallow,
        layers=tuple(_expand_layer_costs(shallow, stack)),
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
    buffers = shallow.memory.buffers + full.frozen_bytes - shallow.frozen_bytes
    full = replace(full, memory=replace(shallow.memory, buffers=buffers, update=update))
    return replace(full, memory=step_memory_from_layers(full, full.layers))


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


def _expand_layer_costs(shallow: Workload, stack: _RepeatedBlocks) -> Iterator[Layer]:
    """Yield the layer costs of all blocks, adding the activations of earlier untraced blocks to each peak memory."""
    layers = shallow.layers
    trainable = stack.expand_to_all_blocks(shallow.parameters, lambda parameter: parameter.name)
    index_of = {rename(parameter.name): index for index, (parameter, rename) in enumerate(trainable)}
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
