"""Detection of the blocks that sequence parallelism can shard along the sequence dimension.

A block qualifies if its input and output have shape `(batch, seq_len, hidden_size)` and, outside its tensor-parallel
linear layers, it has only position-wise operators such as norms, additions and dropout.

Transformer blocks and the final norm qualify. A block does not if it has an unsharded linear layer, mixes positions
outside attention, or adds position-dependent values such as position embeddings.

Source: Korthikanti et al.: Reducing Activation Recomputation in Large Transformer Models (2022, arXiv 2205.05198,
section 4.2.2).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.tensor_trees import storage_key, tensors_in
from geartrain.core.model.analysis.structure import SequenceParallelBlock, TensorParallelLinearPair

_POSITIONWISE_OPS = frozenset(
    """
    add add_ sub sub_ mul mul_ div div_ neg pow sqrt rsqrt exp tanh sigmoid relu relu_ gelu silu silu_ clamp where mean
    native_dropout bernoulli_ clone copy_ _to_copy detach alias empty_like zeros_like ones_like
    native_layer_norm _fused_rms_norm
    """.split()  # noqa: SIM905
)
"""Operators that can treat each token position independently. Tensor shapes decide whether a call does."""


def input_hidden_states(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    """Return the first floating-point argument of shape `(batch, seq_len, hidden_size)`, or None."""
    inputs = (*args, *kwargs.values())
    return next(
        (item for item in inputs if isinstance(item, Tensor) and item.dim() == 3 and item.is_floating_point()), None
    )


def output_hidden_states(output: Any) -> Any:
    """Return the hidden states from a transformer block's output: the output, or a tuple's first element."""
    return output[0] if isinstance(output, tuple) else output


@dataclass(eq=False)
class _BlockCall:
    """One forward call of a model block, observed to decide whether sequence parallelism can shard it.

    Attributes:
        hidden_states: Input hidden states.
        producer: Block that produced `hidden_states`.
        dependent_storages: Storages that depend position-wise on `hidden_states`.
        columns, rows: Linear layers that enter and leave a tensor-parallel region.
        parameters: Parameters applied to the hidden states.
        is_positionwise: Whether all operators so far were position-wise.
        needs_full_output: Whether anything but a later sequence-parallel block reads the output.
    """

    name: str
    hidden_states: Tensor
    producer: _BlockCall | None
    dependent_storages: set[StorageWeakRef]
    columns: set[str] = field(default_factory=set)
    rows: set[str] = field(default_factory=set)
    parameters: list[str] = field(default_factory=list)
    is_positionwise: bool = True
    needs_full_output: bool = False


class SequenceParallelAnalysis:
    """Observes a forward pass and finds the blocks that support sequence parallelism.

    Args:
        model: Model on the meta device.
    """

    def __init__(self, model: nn.Module) -> None:
        self._parameters = {storage_key(parameter): name for name, parameter in model.named_parameters()}
        self._blocks: list[_BlockCall] = []
        self._producers: dict[StorageWeakRef, _BlockCall] = {}
        self._current: _BlockCall | None = None

    def enter_block(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Record the start of a block's forward pass."""
        hidden = input_hidden_states(args, kwargs)
        if hidden is not None:
            self._current = _BlockCall(name, hidden, self._producers.get(storage_key(hidden)), {storage_key(hidden)})
            self._blocks.append(self._current)

    def exit_block(self, output: Any) -> None:
        """Record the output of the current block."""
        block = self._current
        self._current = None
        if block is None:
            return
        produced = output_hidden_states(output)
        others = [storage_key(item) for item in tensors_in(output) if item is not produced]
        keeps_shape = (
            isinstance(produced, Tensor)
            and produced.shape == block.hidden_states.shape
            and storage_key(produced) in block.dependent_storages
        )
        if keeps_shape and block.dependent_storages.isdisjoint(others):
            self._producers[storage_key(produced)] = block
        else:
            block.is_positionwise = False

    def enter_linear(self, name: str, inputs: Any, input_is_sharded: bool) -> None:
        """Record the start of a linear layer's forward pass."""
        block = self._current
        for tensor in tensors_in(inputs):
            key = storage_key(tensor)
            self._mark_output_needs_all_gather(key)
            if block is not None and input_is_sharded:
                block.rows.add(name)
            elif block is not None and key in block.dependent_storages:
                block.columns.add(name)
                block.is_positionwise &= tensor.shape[:2] == block.hidden_states.shape[:2]

    def exit_linear(self, name: str, output: Tensor) -> None:
        """Record the output of a linear layer."""
        if self._current is not None and name in self._current.rows:
            self._current.dependent_storages.add(storage_key(output))

    def record_op(
        self, operation: str, inputs: Mapping[StorageWeakRef, Tensor], result: Any, input_is_sharded: bool
    ) -> None:
        """Check whether an operator outside the linear layers treats each token position independently."""
        for key in inputs:
            self._mark_output_needs_all_gather(key)
        block = self._current
        if block is None or block.dependent_storages.isdisjoint(inputs):
            return
        for key, tensor in inputs.items():
            if tensor.dim() and key not in block.dependent_storages:
                name = self._parameters.get(key)
                block.is_positionwise &= name is not None and tensor.dim() == 1
                block.parameters += [name] if name is not None and name not in block.parameters else []
        produced = [tensor for tensor in tensors_in(result) if tensor.numel()]
        block.is_positionwise &= operation in _POSITIONWISE_OPS and not input_is_sharded
        block.is_positionwise &= all(tensor.shape[:2] == block.hidden_states.shape[:2] for tensor in produced)
        block.dependent_storages.update(map(storage_key, produced))

    def _mark_output_needs_all_gather(self, key: StorageWeakRef) -> None:
        """Record that a block's output must be gathered along the sequence, unless it is a later block's input."""
        producer = self._producers.get(key)
        if producer is not None and (self._current is None or key not in self._current.dependent_storages):
            producer.needs_full_output = True

    def sequence_shardable_blocks(
        self, tp_pairs: Sequence[TensorParallelLinearPair], result: Any
    ) -> tuple[SequenceParallelBlock, ...]:
        """Return the blocks that can be sharded along the sequence, given the tensor-parallel linear layers."""
        for tensor in tensors_in(result):
            self._mark_output_needs_all_gather(storage_key(tensor))
        columns, rows = ({name for split in tp_pairs for name in getattr(split, side)} for side in ("columns", "rows"))
        call_counts = Counter(block.name for block in self._blocks)

        def is_shardable(block: _BlockCall) -> bool:
            linears = block.columns | block.rows
            block_pairs = [split for split in tp_pairs if linears & {*split.columns, *split.rows}]
            pairs_complete = all(
                {*split.columns} <= block.columns and {*split.rows} <= block.rows for split in block_pairs
            )
            split = block.columns <= columns and block.rows <= rows
            return block.is_positionwise and pairs_complete and split and call_counts[block.name] == 1

        shardable = set(filter(is_shardable, self._blocks))
        for block in self._blocks:
            if block.producer is not None and block not in shardable:
                block.producer.needs_full_output = True
        return tuple(
            SequenceParallelBlock(
                module=block.name,
                seq_len=block.hidden_states.shape[1],
                hidden_size=block.hidden_states.shape[2],
                producer=block.producer.name if block.producer in shardable else "",
                needs_full_output=block.needs_full_output,
                parameters=tuple(block.parameters),
            )
            for block in self._blocks
            if block in shardable
        )
