"""Finds the channels of a model that can only be removed together, by observing one forward pass.

Each index along each dimension of a parameter gets an id. Activations carry the ids of the channels that produced
them, as a tensor that broadcasts to their shape. Operators link ids: a linear layer links its input to its weight's
columns, a residual addition links both operands, and attention links all features of a head. An unknown operator links
its inputs to `FIXED_CHANNEL_ID`, so that they are never sliced.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from geartrain.common.tensor_trees import tensors_in
from geartrain.common.torch_compat import DispatchMode

FIXED_CHANNEL_ID = 0
"""The id of all channels that cannot be removed, such as input features and output classes."""

TensorDim = tuple[str, int]
"""One dimension of a parameter or buffer: its qualified name and the index of the dimension."""

_RESHAPE_OPS = {"view", "_unsafe_view", "_reshape_alias"}
_INDEXING_OPS = {"t", "transpose", "permute", "expand", "repeat", "squeeze", "unsqueeze", "select", "slice", "index"}
_SPLIT_OPS = {"split", "split_with_sizes", "unbind"}
_IDENTITY_OPS = {"detach", "alias", "clone", "_to_copy", "empty_like", "zeros_like", "ones_like", "bernoulli"}
_UNTAGGED_POINTWISE_OPS = {"masked_fill", "hardswish", "hardsigmoid", "hardtanh", "leaky_relu", "elu", "gelu"}


class ChannelTracer(DispatchMode):
    """Dispatch mode that records which channels of the given parameters and buffers are coupled.

    Attributes:
        ids_by_dim: The channel ids along each dimension of more than one element.
        input_dims: The dimensions of weights that a linear layer or a convolution sums over, as their channel ids.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__()
        self.ids_by_dim: dict[TensorDim, Tensor] = {}
        self.input_dims: list[Tensor] = []
        # Maps a tensor to a list of id tensors: one per dimension for a parameter, and usually one for an activation.
        self._ids: Any = WeakIdKeyDictionary()
        # The edges between coupled ids, in tensors of shape (2, num_edges). The first only keeps the list non-empty.
        self._links = [torch.zeros(2, 1, dtype=torch.int32)]
        self._num_ids = FIXED_CHANNEL_ID + 1
        for name, tensor in tensors.items():
            dims = [dim for dim, size in enumerate(tensor.shape) if size > 1]
            self._ids[tensor] = [self._allocate_channel_ids(name, tensor, dim) for dim in dims]

    def _allocate_channel_ids(self, name: str, tensor: Tensor, dim: int) -> Tensor:
        ids = torch.arange(self._num_ids, self._num_ids + tensor.shape[dim], dtype=torch.int32)
        self._num_ids += len(ids)
        self.ids_by_dim[name, dim] = ids
        return _reshape_to_broadcast_along_dim(ids, dim, tensor.dim())

    def coupled_channel_groups(self) -> Tensor:
        """Return a group index for each channel id. The channels of a group are kept or pruned together."""
        from scipy.sparse import coo_array, csgraph  # slow to import

        sources, targets = torch.cat(self._links, 1).numpy()
        edge_weights = torch.ones(len(sources)).numpy()
        graph = coo_array((edge_weights, (sources, targets)), shape=(self._num_ids, self._num_ids))
        _, components = csgraph.connected_components(graph, directed=False)
        return torch.from_numpy(components)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_in_place = func.overloadpacket.__name__.endswith("_")
        name = func.overloadpacket.__name__.removesuffix("_")
        result = func(*args, **(kwargs or {}))
        inputs = list(tensors_in((args, kwargs)))
        outputs = list(tensors_in(result))
        if not outputs or not any(self._ids.get(tensor) for tensor in inputs):
            return result
        if name in _IDENTITY_OPS:
            self._ids[outputs[0]] = self._ids.get(args[0], [])
        elif name in _RESHAPE_OPS:
            self._reshape_channel_ids(torch.reshape, args[0], [outputs[0].shape], outputs)
        elif name in _INDEXING_OPS | _SPLIT_OPS and not is_in_place:
            self._reshape_channel_ids(func, args[0], args[1:], outputs)
        elif torch.Tag.pointwise in func.tags or name in _UNTAGGED_POINTWISE_OPS:
            self._set_channel_ids(outputs[0], self._trace_pointwise_op(inputs, outputs[0]))
        else:
            self._set_channel_ids(outputs[0], self._trace_operator(name, args, inputs, outputs[0]))
        return result

    def _set_channel_ids(self, tensor: Tensor, ids: Tensor | None) -> None:
        if ids is None or not _has_prunable_channels(ids):
            self._ids[tensor] = []
        else:
            self._ids[tensor] = [_undo_broadcast(ids)]

    def _reshape_channel_ids(
        self, operator: Any, input: Tensor, other_args: Sequence[Any], outputs: Sequence[Tensor]
    ) -> None:
        """Track prunable channels through a reshape or indexing operator, by applying it to their ids."""
        results = []
        for ids in self._ids.get(input, []):
            result = operator(ids.expand(input.shape), *other_args)
            results.append(list(tensors_in(result)))
        for index, output in enumerate(outputs):
            if output.numel() == 0:
                self._ids[output] = []
            else:
                self._ids[output] = [_undo_broadcast(result[index]) for result in results]

    def _trace_operator(self, name: str, args: Any, inputs: Sequence[Tensor], output: Tensor) -> Tensor | None:
        """Record which channels an operator forces to be pruned together, and return any output channel ids."""
        if name == "mm":
            input, weight = args
            return self._trace_linear(input, weight, None, input_dim=0)
        if name == "addmm":
            bias, input, weight = args
            return self._trace_linear(input, weight, bias, input_dim=0)
        if name == "convolution":
            input, weight, bias = args[:3]
            is_transposed = args[6]
            num_groups = args[8]
            if num_groups == 1:
                input_dim = 0 if is_transposed else 1
                return self._trace_linear(input, weight, bias, input_dim)
            if num_groups == input.shape[1] == output.shape[1]:  # depthwise
                return self._trace_per_channel_op(inputs, 1)
        if "batch_norm" in name:
            return self._trace_per_channel_op(inputs, 1)
        if name == "native_group_norm":
            num_groups = args[6]
            ids = self._trace_per_channel_op(inputs, 1)
            self._couple_channels_along_dims(ids.reshape(num_groups, -1), [1])
            return ids
        if name == "embedding":
            (feature_ids,) = self._channel_ids_along_dims(args[0], 1)
            return _reshape_to_broadcast_along_dim(feature_ids, -1, output.dim())
        if name == "native_layer_norm":
            return self._trace_pointwise_op(inputs, output)
        if name == "bmm" or "scaled_dot_product" in name:
            return self._trace_attention(inputs)
        if name == "cat":
            dim = args[1] if len(args) > 1 else 0
            return self._trace_concatenation(args[0], dim)
        return self._trace_unary_op(name, args, inputs, output)

    def _trace_unary_op(self, name: str, args: Any, inputs: Sequence[Tensor], output: Tensor) -> Tensor | None:
        ids = self._channel_ids_of(inputs[0])
        if name.startswith("new_"):
            # The mask of Dropout2d is made this way, and has the channels of its input.
            if output.dim() == ids.dim() and output.shape[1:] == ids.shape[1:]:
                return ids
            return None
        if "softmax" in name:
            return self._couple_channels_along_dims(ids, [args[1]])
        if "pool" in name or "upsample" in name or "_pad" in name:
            resized_dims = [dim for dim, size in enumerate(output.shape) if size != args[0].shape[dim]]
            return self._couple_channels_along_dims(ids, resized_dims)
        if name in ("mean", "sum", "var", "amax") and len(args) > 1 and args[1]:
            dims = [dim % ids.dim() for dim in args[1]]
            if ids.numel() > 1 and all(size == 1 or dim in dims for dim, size in enumerate(ids.shape)):
                return None  # a statistic of all channels, as in RMSNorm
            ids = self._couple_channels_along_dims(ids, dims)
            if output.dim() == ids.dim():  # keepdim=True
                return ids
            return ids.squeeze(dims)
        # An unknown operator might mix its channels in any way.
        for tensor in inputs:
            self._mark_unprunable(self._channel_ids_of(tensor))
        return None

    def _trace_linear(self, input: Tensor, weight: Tensor, bias: Tensor | None, input_dim: int) -> Tensor:
        input_ids, output_ids = self._channel_ids_along_dims(weight, input_dim, 1 - input_dim)
        self._couple_channels(self._channel_ids_along_dims(input, 1)[0], input_ids)
        self.input_dims.append(input_ids)
        if bias is not None:
            self._couple_channels(self._channel_ids_of(bias), output_ids)
        return _reshape_to_broadcast_along_dim(output_ids, 1, input.dim())

    def _trace_per_channel_op(self, inputs: Sequence[Tensor], dim: int) -> Tensor:
        """Tie the channels of `inputs[0]` to dim 0 of the other inputs for pruning, as batch norm requires."""
        (ids,) = self._channel_ids_along_dims(inputs[0], dim)
        for weight in inputs[1:]:
            self._couple_channels(ids, self._channel_ids_along_dims(weight, 0)[0])
        return _reshape_to_broadcast_along_dim(ids, dim, inputs[0].dim())

    def _trace_pointwise_op(self, inputs: Sequence[Tensor], output: Tensor) -> Tensor:
        """Couple the channels that a broadcasting operator combines, and return the ids of its output."""
        operands = []
        for tensor in inputs:
            leading_dims = (None,) * (output.dim() - tensor.dim())
            operands.append((tensor, self._channel_ids_of(tensor)[leading_dims]))

        def level_of_detail(operand: tuple[Tensor, Tensor]) -> tuple[int, bool, int]:
            tensor, ids = operand
            return ids.numel(), _has_prunable_channels(ids), tensor.numel()

        # The output has the ids of the operand that distinguishes the most channels.
        _, result = max(operands, key=level_of_detail)
        for tensor, ids in operands:
            is_per_head_statistic = ids.numel() > 1 and ids.shape[-1] == 1
            if _has_prunable_channels(ids) and (ids.shape == result.shape or is_per_head_statistic):
                self._couple_channels(ids, result)
            else:  # It keeps its shape, as a mask or a rotary embedding does, so its dimensions must stay whole.
                self._mark_unprunable(ids)
                # Broadcasting aligns the last dimensions, so these are counted from the end.
                whole_dims = [dim - tensor.dim() for dim, size in enumerate(tensor.shape) if size > 1]
                self._couple_channels_along_dims(result, whole_dims)
        return result

    def _trace_attention(self, inputs: Sequence[Tensor]) -> Tensor:
        """Mark all features of an attention head as pruned together, in operands `(..., heads, rows, columns)`."""
        head_ids = [self._couple_channels_along_dims(self._channel_ids_of(tensor), [-2, -1]) for tensor in inputs]
        query_ids = head_ids[0]
        for ids in head_ids[1:3]:  # keys and values, which have fewer heads in grouped-query attention
            queries_per_key = max(1, query_ids.shape[-3] // ids.shape[-3])
            self._couple_channels(query_ids, ids.repeat_interleave(queries_per_key, -3))
        for mask_ids in head_ids[3:]:
            self._mark_unprunable(mask_ids)
        return query_ids

    def _trace_concatenation(self, tensors: Sequence[Tensor], dim: int) -> Tensor:
        parts = [(tensor, self._channel_ids_of(tensor)) for tensor in tensors if tensor.numel()]
        if any(ids.shape[dim] > 1 for _, ids in parts):
            return torch.cat([ids.expand(tensor.shape) for tensor, ids in parts], dim)
        # Along the batch or the sequence, all parts must keep the same channels.
        _, first_ids = parts[0]
        for _, ids in parts[1:]:
            self._couple_channels(first_ids, ids)
        return first_ids

    def _channel_ids_of(self, tensor: Tensor) -> Tensor:
        """Return the integer ids that identify a tensor's channels while tracing which are pruned together.

        For a position embedding or similar, only the last dim counts.
        """
        all_ids: list[Tensor] | None = self._ids.get(tensor)
        if not all_ids:
            return torch.full([1] * tensor.dim(), FIXED_CHANNEL_ID, dtype=torch.int32)
        for ids in all_ids[:-1]:
            self._mark_unprunable(ids)
        return all_ids[-1]

    def _channel_ids_along_dims(self, tensor: Tensor, *dims: int) -> list[Tensor]:
        """Return a vector of channel ids for each of `dims`, and mark the tensor's other channels as not prunable."""
        vectors = {dim: torch.full([tensor.shape[dim]], FIXED_CHANNEL_ID, dtype=torch.int32) for dim in dims}
        for ids in self._ids.get(tensor, []):
            for dim in dims:
                if ids.shape[dim] == ids.numel():  # the ids vary only along this dimension
                    vectors[dim] = ids.flatten().expand(tensor.shape[dim])
                    break
            else:
                self._mark_unprunable(ids)
        return list(vectors.values())

    def _couple_channels_along_dims(self, ids: Tensor, dims: Iterable[int]) -> Tensor:
        """Mark the channels that differ only along `dims` as pruned together, and return `ids` with size 1 there."""
        first = ids
        for dim in dims:
            first = first.narrow(dim, 0, 1)
        self._couple_channels(ids, first)
        return first

    def _couple_channels(self, left: Tensor, right: Tensor) -> None:
        shape = (left + right).shape
        self._links.append(torch.stack([left.expand(shape).flatten(), right.expand(shape).flatten()]))

    def _mark_unprunable(self, ids: Tensor) -> None:
        self._couple_channels(ids, torch.full_like(ids, FIXED_CHANNEL_ID))


def _has_prunable_channels(ids: Tensor) -> bool:
    return bool((ids != FIXED_CHANNEL_ID).any())


def _reshape_to_broadcast_along_dim(vector: Tensor, dim: int, ndim: int) -> Tensor:
    """Reshape a vector so that it broadcasts along dimension `dim` of a tensor with `ndim` dimensions."""
    shape = [1] * ndim
    shape[dim] = -1
    return vector.reshape(shape)


def _undo_broadcast(tensor: Tensor) -> Tensor:
    """Return the smallest tensor that broadcasts to `tensor`."""
    for dim in range(tensor.dim()):
        first = tensor.narrow(dim, 0, 1)
        if tensor.stride(dim) == 0 or (tensor == first).all():
            tensor = first
    return tensor.clone()
