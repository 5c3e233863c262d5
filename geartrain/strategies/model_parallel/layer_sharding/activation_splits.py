"""Blocks that run on a part of the sequence or batch: sequence parallelism, context parallelism and redistribution.

Sources: Korthikanti et al. (2022, arXiv 2205.05198, section 4.2.2) for sequence parallelism; Grattafiori et al. (2024,
arXiv 2407.21783, section 3.3.2) for context parallelism by all-gather.
"""

from __future__ import annotations

import zlib
from abc import abstractmethod
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import tensors_in
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import (
    Forward,
    ModuleSplit,
    draw_seed,
    first_tensor_argument,
    map_arguments,
    seeded_rng,
    wrap_forward,
)


@dataclass(frozen=True, kw_only=True)
class ActivationSplit(ModuleSplit):
    """Redistributes a block's first tensor argument on entry, and its first output on exit.

    Attributes:
        redistributes_input: False if the previous block passes its output already redistributed.
        redistributes_output: False if the next block takes the output as it is.
        random: Whether the block draws random numbers, as dropout does.
        unbatched: Positions or names of the arguments without a batch dimension, such as rotary tables. Shapes alone
            cannot tell, because a batch may have as many samples as positions.
    """

    redistributes_input: bool = True
    redistributes_output: bool = True
    random: bool = False
    unbatched: tuple[int | str, ...] = ()

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        wrap_forward(module, partial(self._forward, group))

    def _forward(self, group: ModelParallelGroup, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        given = first_tensor_argument(args, kwargs)
        unbatched: set[Tensor] = set()
        for key, value in (*enumerate(args), *kwargs.items()):
            if key in self.unbatched:
                unbatched.update(tensors_in(value))

        with self._dropout_rng_context(group, given, (args, kwargs)):
            hidden = given
            if self.redistributes_input:
                hidden = self._redistribute_input(group, given)

            def redistribute(tensor: Tensor) -> Tensor:
                if tensor is given:
                    return hidden
                return self._redistribute_extra_input(group, tensor, hidden, tensor in unbatched)

            args, kwargs = map_arguments((args, kwargs), redistribute)
            output = forward(*args, **kwargs)

        if isinstance(output, tuple | list):
            return type(output)(self._redistribute_outputs(group, *output))
        return self._redistribute_outputs(group, output)[0]

    def _redistribute_outputs(self, group: ModelParallelGroup, hidden: Tensor, *others: Any) -> tuple[Any, ...]:
        if self.redistributes_output:
            hidden = self._redistribute_output(group, hidden)
        if self.gradients != "mean":
            others = map_arguments(others, partial(self._redistribute_extra_output, group))
        return (hidden, *others)

    def _dropout_rng_context(
        self, group: ModelParallelGroup, hidden: Tensor, inputs: Any
    ) -> AbstractContextManager[None]:
        """Give each rank its own dropout masks, since ranks hold different positions or samples."""
        if not self.random:
            return nullcontext()
        return seeded_rng(draw_seed() + group.rank, hidden.device)

    @abstractmethod
    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor: ...

    @abstractmethod
    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor: ...

    def _redistribute_extra_input(
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, unbatched: bool
    ) -> Tensor:
        """Adapt another input, such as a mask, to `hidden`. `unbatched` means that it has no batch dimension."""
        # Each rank uses it for only a part of the hidden states, and so computes a part of its gradient.
        return group.all_reduce_in_backward(tensor)

    def _redistribute_extra_output(self, group: ModelParallelGroup, tensor: Tensor) -> Tensor:
        # Every rank receives the whole gradient of this output, but the gradients of the inputs are summed over ranks.
        return group.divide_gradient(tensor)


def check_sequence_divisible(length: int, ranks: int, feature: str, minimum: int = 1) -> None:
    """Raise `StrategyError` unless a sequence splits evenly over `ranks` ranks, with at least `minimum` tokens each."""
    if length % ranks or length < minimum * ranks:
        raise StrategyError(
            f"{feature} cannot split a sequence of {length} positions evenly across {ranks} ranks; "
            f"pad every batch to a multiple of {minimum * ranks} positions"
        )


class SequenceParallelSplit(ActivationSplit):
    """Shards hidden states `(batch, seq_len, hidden_size)` by position outside a block's tensor-parallel layers."""

    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        check_sequence_divisible(hidden.shape[1], group.size, "sequence parallelism")
        return group.scatter_with_gather_backward(hidden, 1)

    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        return group.gather_with_scatter_backward(hidden, 1)


@dataclass(frozen=True, kw_only=True)
class ContextParallelSplit(ActivationSplit):
    """Runs a whole block on a contiguous part of the sequence, all-gathering keys and values for attention.

    Every rank computes the same loss, and the ranks' gradients are averaged as in data parallelism.

    Attributes:
        sequence_shards: Number of parts into which sequence parallelism has further split the block's input.
    """

    sequence_shards: int = 1
    gradients = "mean"

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        def attend_globally(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
            with _AllGatherKeyValueMode(group):
                return forward(*args, **kwargs)

        wrap_forward(module, attend_globally)
        super().apply(module, group)

    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        # Models take a single position for a decoding step and turn causal masking off.
        check_sequence_divisible(hidden.shape[1], group.size, "context parallelism", minimum=2)
        return group.local_chunk(hidden, 1).contiguous()

    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        # The ranks' gradients differ if more context-parallel blocks follow, as on the next pipeline stage.
        return group.all_gather_with_reduce_scatter_backward(hidden, 1)

    def _redistribute_extra_input(
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, unbatched: bool
    ) -> Tensor:
        """Slice masks `(batch, heads, queries, keys)` by query, and positions and rotary tables by position."""
        length = hidden.shape[1] * group.size * self.sequence_shards
        sequence_dims: tuple[int, ...]
        if tensor.dim() == 0:
            sequence_dims = ()
        elif tensor.dim() == 4:
            sequence_dims = (2, 1)
        elif not unbatched and tensor.dim() > 1 and len(tensor) in (1, len(hidden)):
            sequence_dims = (1,)
        else:
            sequence_dims = (0,)
        for dim in sequence_dims:
            if tensor.shape[dim] == length:
                return group.local_chunk(tensor, dim)
        return tensor


def calls_attention(module: nn.Module, args: Any, kwargs: Any) -> bool:
    """Run `module` and return whether it calls `scaled_dot_product_attention`."""
    with torch.no_grad(), _AttentionDetector() as detector:
        module(*args, **kwargs)
    return bool(detector.found)


class _AttentionDetector(TorchFunctionMode):
    found = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is F.scaled_dot_product_attention:
            self.found = True
        return func(*args, **(kwargs or {}))


class _AllGatherKeyValueMode(TorchFunctionMode):
    """Makes `scaled_dot_product_attention` attend from this rank's queries to the keys of all ranks."""

    def __init__(self, group: ModelParallelGroup) -> None:
        super().__init__()
        self._group = group

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is F.scaled_dot_product_attention:
            return self._attention(*args, **kwargs)
        return func(*args, **kwargs)

    def _attention(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        **options: Any,
    ) -> Tensor:
        length = query.shape[-2]
        if key.shape[-2] == length:  # Otherwise this is cross-attention to a sequence that every rank holds in full.
            key = self._group.all_gather_with_reduce_scatter_backward(key, -2)
            value = self._group.all_gather_with_reduce_scatter_backward(value, -2)
        if is_causal:
            # `is_causal` would place the first query at position 0, but this rank's queries start later.
            visible = torch.ones(length, key.shape[-2], dtype=torch.bool, device=query.device)
            attn_mask = visible.tril(self._group.rank * length)
        return F.scaled_dot_product_attention(query, key, value, attn_mask, dropout_p, **options)


class BatchScatterSplit(ActivationSplit):
    """Runs a block data-parallel over ranks that are tensor-parallel elsewhere, and so hold the same batch."""

    gradients = "sum"

    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        if len(hidden) % group.size:
            raise StrategyError(
                f"{self.module} is data-parallel over {group.size} ranks, which cannot split a micro-batch of "
                f"{len(hidden)} samples evenly; use a micro-batch size that is a multiple of {group.size}"
            )
        return group.scatter_with_gather_backward(hidden, 0)

    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        return group.gather_with_scatter_backward(hidden, 0)

    def _redistribute_extra_input(
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, unbatched: bool
    ) -> Tensor:
        if not unbatched and tensor.dim() > 1 and len(tensor) == len(hidden) * group.size:
            return group.scatter_with_gather_backward(tensor, 0)
        return group.all_reduce_in_backward(tensor)


class BatchGatherSplit(ActivationSplit):
    """All-gathers the batch so that one block can run tensor-parallel over ranks that are otherwise data-parallel."""

    def _dropout_rng_context(
        self, group: ModelParallelGroup, hidden: Tensor, inputs: Any
    ) -> AbstractContextManager[None]:
        """Return a context in which all ranks draw the same dropout masks.

        The all-gather that shares the seed also checks that the ranks' inputs have equal shapes.
        """
        shapes = [tuple(tensor.shape) for tensor in tensors_in(inputs)]
        checksum = zlib.crc32(repr(shapes).encode()) >> 1  # 31 bits, to fit a signed integer
        header = torch.tensor([[checksum, draw_seed()]], dtype=torch.int32)
        checksums, seeds = group.all_gather(header.to(hidden.device), 0).T.tolist()
        if len(set(checksums)) > 1:
            raise StrategyError(
                f"{self.module} concatenates the batches of {group.size} ranks, but their shapes or masks differ "
                f"(here {shapes}); use equally shaped batches, or make tensor parallelism the layout's default"
            )
        return seeded_rng(seeds[0], hidden.device)

    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        return group.gather_with_scatter_backward(hidden, 0)

    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor:
        return group.scatter_with_gather_backward(hidden, 0)

    def _redistribute_extra_input(
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, unbatched: bool
    ) -> Tensor:
        if not unbatched and tensor.dim() > 1 and len(tensor) * group.size == len(hidden):
            return group.gather_with_scatter_backward(tensor, 0)
        return group.divide_gradient(tensor)

    def _redistribute_extra_output(self, group: ModelParallelGroup, tensor: Tensor) -> Tensor:
        return group.all_reduce_in_backward(tensor)
