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
from geartrain.distributed.parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.distributed.parallel.layer_sharding.base import (
    Forward,
    ModuleSplit,
    draw_seed,
    first_tensor_argument,
    map_arguments,
    seeded_rng,
    wrap_forward,
)
from geartrain.perf.capture.memory_tracker import tensors_in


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
        shared = set(tensors_in([item for key, item in (*enumerate(args), *kwargs.items()) if key in self.unbatched]))
        with self._dropout_rng_context(group, given, (args, kwargs)):
            hidden = self._redistribute_input(group, given) if self.redistributes_input else given
            args, kwargs = map_arguments(
                (args, kwargs),
                lambda tensor: (
                    hidden
                    if tensor is given
                    else self._redistribute_extra_input(group, tensor, hidden, tensor in shared)
                ),
            )
            output = forward(*args, **kwargs)
        first, *others = output if isinstance(output, tuple | list) else (output,)
        first = self._redistribute_output(group, first) if self.redistributes_output else first
        if self.gradients != "mean":
            others = map_arguments(others, partial(self._redistribute_extra_output, group))
        return type(output)((first, *others)) if isinstance(output, tuple | list) else first

    def _dropout_rng_context(
        self, group: ModelParallelGroup, hidden: Tensor, inputs: Any
    ) -> AbstractContextManager[None]:
        """Give each rank its own dropout masks, since ranks hold different positions or samples."""
        return seeded_rng(draw_seed() + group.rank, hidden.device) if self.random else nullcontext()

    @abstractmethod
    def _redistribute_input(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor: ...

    @abstractmethod
    def _redistribute_output(self, group: ModelParallelGroup, hidden: Tensor) -> Tensor: ...

    def _redistribute_extra_input(
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, shared: bool
    ) -> Tensor:
        return group.all_reduce_in_backward(tensor)

    def _redistribute_extra_output(self, group: ModelParallelGroup, tensor: Tensor) -> Tensor:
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
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, shared: bool
    ) -> Tensor:
        """Slice masks `(batch, heads, queries, keys)` by query, and positions and rotary tables by position."""
        length = hidden.shape[1] * group.size * self.sequence_shards
        batched = not shared and tensor.dim() > 1 and len(tensor) in (1, len(hidden))
        dims = (2, 1) if tensor.dim() == 4 else (1,) if batched else (0,) if tensor.dim() else ()
        dim = next((dim for dim in dims if tensor.shape[dim] == length), None)
        return tensor if dim is None else group.local_chunk(tensor, dim)


def calls_attention(module: nn.Module, args: Any, kwargs: Any) -> bool:
    """Run `module` and return whether it calls `scaled_dot_product_attention`."""
    called = list[bool]()

    class AttentionDetector(TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            called.append(func is F.scaled_dot_product_attention)
            return func(*args, **(kwargs or {}))

    with torch.no_grad(), AttentionDetector():
        module(*args, **kwargs)
    return any(called)


class _AllGatherKeyValueMode(TorchFunctionMode):
    """Makes `scaled_dot_product_attention` attend from this rank's queries to the keys of all ranks."""

    def __init__(self, group: ModelParallelGroup) -> None:
        super().__init__()
        self._group = group

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return (self._attention if func is F.scaled_dot_product_attention else func)(*args, **(kwargs or {}))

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
            key, value = (self._group.all_gather_with_reduce_scatter_backward(tensor, -2) for tensor in (key, value))
        if is_causal:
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
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, shared: bool
    ) -> Tensor:
        batched = not shared and tensor.dim() > 1 and len(tensor) == len(hidden) * group.size
        return group.scatter_with_gather_backward(tensor, 0) if batched else group.all_reduce_in_backward(tensor)


class BatchGatherSplit(ActivationSplit):
    """All-gathers the batch so that one block can run tensor-parallel over ranks that are otherwise data-parallel."""

    def _dropout_rng_context(
        self, group: ModelParallelGroup, hidden: Tensor, inputs: Any
    ) -> AbstractContextManager[None]:
        """Return a context in which all ranks draw the same dropout masks.

        The all-gather that shares the seed also checks that the ranks' inputs have equal shapes.
        """
        shapes = [tuple(tensor.shape) for tensor in tensors_in(inputs)]
        header = torch.tensor([[zlib.crc32(repr(shapes).encode()) >> 1, draw_seed()]], dtype=torch.int32)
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
        self, group: ModelParallelGroup, tensor: Tensor, hidden: Tensor, shared: bool
    ) -> Tensor:
        batched = not shared and tensor.dim() > 1 and len(tensor) * group.size == len(hidden)
        return group.gather_with_scatter_backward(tensor, 0) if batched else group.divide_gradient(tensor)

    def _redistribute_extra_output(self, group: ModelParallelGroup, tensor: Tensor) -> Tensor:
        return group.all_reduce_in_backward(tensor)
