"""Vocabulary-parallel embedding, LM head and cross-entropy.

Source: Shoeybi et al.: Megatron-LM (2019, arXiv 1909.08053, section 3).
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.torch_compat import disable_subclass_torch_function
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import (
    Forward,
    ModuleSplit,
    local_parameter,
    map_arguments,
    replace_linear_forward,
    substituted_parameters,
    wrap_forward,
)
from geartrain.strategies.model_parallel.layer_sharding.tensor_parallel import local_linear, shard_output_features


class VocabEmbeddingSplit(ModuleSplit):
    """Shards an embedding by rows. Each rank looks up the tokens that it holds, and an all-reduce combines them."""

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        def look_up(forward: Forward, input: Tensor) -> Tensor:
            table = local_embedding_shard(module, group)
            rows = len(table["weight"])
            # Clamping assigns invalid tokens to a rank, whose lookup then raises the usual error.
            elsewhere = (input // rows).clamp(0, group.size - 1) != group.rank
            with substituted_parameters(module, table):
                vectors = forward((input - group.rank * rows).masked_fill(elsewhere, 0))
            return group.all_reduce_in_forward(vectors.masked_fill(elsewhere.unsqueeze(-1), 0))

        group.shard_parameter(module, "weight", 0)
        wrap_forward(module, look_up)


def local_embedding_shard(embedding: Any, group: ModelParallelGroup) -> dict[str, Any]:
    """Return the `weight` and `padding_idx` of this rank's rows of a sharded embedding."""
    weight = local_parameter(embedding, "weight")
    padding_idx = None
    if embedding.padding_idx is not None:
        shard_rows = math.ceil(embedding.num_embeddings / group.size)
        owner, row = divmod(embedding.padding_idx, shard_rows)
        if owner == group.rank:
            padding_idx = row
    return {"weight": weight, "padding_idx": padding_idx}


class VocabHeadSplit(ModuleSplit):
    """Shards an LM head by vocabulary. It returns `ShardedLogits`."""

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        def forward(input: Tensor) -> Tensor:
            shard = local_linear(module, group.all_reduce_in_backward(input))
            return _sharded_logits(shard, group)

        shard_output_features(module, group)
        replace_linear_forward(module, forward)


_TENSOR_ATTRS_NEEDING_NO_GATHER = frozenset(
    {"dtype", "device", "ndim", "dim", "requires_grad", "grad_fn", "is_floating_point", "is_meta", "register_hook"}
)
_ELEMENTWISE_OPS = frozenset({"float", "double", "to", "contiguous", "clone", "detach", "tanh", "mul", "div"})


class ShardedLogits(Tensor):
    """Logits `(..., vocab_size)` of which this rank stores only its part of the last dimension.

    Casts, scaling, reshaping or slicing of the leading dimensions, and `cross_entropy` work on the shard. Every other
    operation all-gathers the logits first, so any loss function gets the right result.
    """

    group: ModelParallelGroup

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.__name__
        if name == "__get__":  # a property, such as `shape`
            name = func.__self__.__name__
        with disable_subclass_torch_function():
            if name in _TENSOR_ATTRS_NEEDING_NO_GATHER:
                return func(*args, **kwargs)
            if args and isinstance(args[0], cls):
                result = _run_op_on_logits_shard(name, func, args, kwargs)
                if result is not None:
                    return result
                if _is_in_place(name):  # it would modify only the gathered copy
                    raise RuntimeError(f"vocabulary-parallel logits cannot be modified in place ({name})")
            args, kwargs = map_arguments((tuple(args), kwargs), _full_logits)
            return func(*args, **kwargs)


def _is_in_place(name: str) -> bool:
    return name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))


def _sharded_logits(shard: Tensor, group: ModelParallelGroup) -> Tensor:
    logits = shard.as_subclass(ShardedLogits)
    logits.group = group
    return logits


def _full_logits(tensor: Tensor) -> Tensor:
    if not isinstance(tensor, ShardedLogits):
        return tensor
    return tensor.group.gather_with_scatter_backward(tensor.as_subclass(Tensor), -1)


def _run_op_on_logits_shard(name: str, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the result of an operation on the sharded logits `args[0]`, or None if it needs the full logits."""
    shard = args[0].as_subclass(Tensor)
    group = args[0].group
    rest = args[1:]
    if func is F.cross_entropy:
        return _cross_entropy(group, shard, *rest, **kwargs)
    if name in ("shape", "size", "view", "reshape", "flatten"):
        # A meta tensor shows what the operation would do to the shape of the full logits.
        full = torch.empty(*shard.shape[:-1], shard.shape[-1] * group.size, dtype=shard.dtype, device="meta")
        result = func(full, *rest, **kwargs)
        if not isinstance(result, Tensor):
            return result
        if result.shape[-1] != full.shape[-1] or result.dtype != full.dtype:
            return None
        return _sharded_logits(shard.reshape(*result.shape[:-1], shard.shape[-1]), group)
    has_tensor_operand = any(isinstance(value, Tensor) for value in (*rest, *kwargs.values()))
    elementwise = name in _ELEMENTWISE_OPS and not has_tensor_operand
    if elementwise or (name == "__getitem__" and _index_keeps_last_dim(rest[0], shard.dim())):
        return _sharded_logits(func(shard, *rest, **kwargs), group)
    return None


def _index_keeps_last_dim(index: Any, ndim: int) -> bool:
    items = index if isinstance(index, tuple) else (index,)
    if not items or not all(isinstance(item, int | slice) or item is ... for item in items):
        return False
    return items[-1] == slice(None) or (... not in items and len(items) < ndim)


def _cross_entropy(
    group: ModelParallelGroup, shard: Tensor, target: Tensor, *, ignore_index: int, reduction: str, **options: Any
) -> Tensor | None:
    """Return the cross-entropy of `(tokens, vocab_size)` logits, or None if the options need the full logits.

    The loss of a token is `logsumexp(logits) - logits[target]`. Each rank computes its part of both terms, so the
    ranks exchange only two numbers per token.
    """
    smoothing = options.pop("label_smoothing")
    if shard.dim() != 2 or target.dim() != 1 or smoothing or any(value is not None for value in options.values()):
        return None
    shard = shard.to(torch.promote_types(shard.dtype, torch.float32))
    width = shard.shape[1]
    counted = target != ignore_index
    owner = (target // width).clamp(0, group.size - 1)
    is_local = counted & (owner == group.rank)
    local_target = (target - group.rank * width) * is_local  # index 0 for the targets of other ranks
    target_logit = shard.gather(1, local_target.unsqueeze(1)).squeeze(1).where(is_local, 0)

    local_terms = torch.stack([shard.logsumexp(1), target_logit])
    terms = group.gather_with_scatter_backward(local_terms.unsqueeze(0), 0)  # (ranks, 2, tokens)
    normalizers, target_logits = terms.unbind(1)
    losses = (normalizers.logsumexp(0) - target_logits.sum(0)).where(counted, 0)
    if reduction == "none":
        return losses
    if reduction == "sum":
        return losses.sum()
    return losses.sum() / counted.sum()
