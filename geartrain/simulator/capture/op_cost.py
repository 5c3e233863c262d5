"""FLOPs, memory traffic and kernel count of an operator, derived without reading tensor values.

    flop    matmul, convolution, attention: two per multiply-add; copies: none; otherwise one per element
    bytes   each tensor is read and written once; overwritten tensors are not read; expanded dims count once
    kernels one per operator, including `_foreach` ones; views, allocations and collectives are free

Real and meta tensors cost the same. Matmuls and convolutions use PyTorch's FLOP formula registry.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import flop_registry

from geartrain.common.cache import LRUCache
from geartrain.common.compute_accounting import redirect_op_costs_to
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.autograd_dispatch import sparse_stored_numel
from geartrain.common.torch_compat.introspection import operator_schema

ZERO_COST = OpCost(name="free", flop=0.0, nbytes=0.0, num_kernels=0)
"""The device cost of a view, an uninitialized allocation or a collective."""

_DTYPE_NAMES = {
    torch.float64: "fp64",
    torch.complex128: "fp64",
    torch.float32: "fp32",
    torch.complex64: "fp32",
    torch.bfloat16: "bf16",
    torch.float16: "fp16",
    torch.float8_e4m3fn: "fp8",
    torch.float8_e5m2: "fp8",
    torch.int8: "int8",
    torch.uint8: "int8",
}  # other integers run at the throughput of fp32

_ZERO_COST_NAMESPACES = frozenset(
    {"c10d", "_c10d_functional", "_c10d_functional_autograd", "profiler", "prim", "_dtensor"}
)


def _parse_op_names(*lines: str) -> frozenset[str]:
    return frozenset(name for line in lines for name in line.split())


_ZERO_COST_OPS = _parse_op_names(
    "_unsafe_view alias_ as_strided_ detach_ empty empty_like empty_permuted empty_strided is_same_size item lift",
    "_local_scalar_dense new_empty new_empty_strided record_stream requires_grad_ resize_ resize_as_ set_ set_data",
    "squeeze_ swapaxes_ swapdims_ t_ transpose_ unsqueeze_ _nested_tensor_size _nested_tensor_strides",
    "_nested_tensor_storage_offsets promote_types _linalg_check_errors",
)
_OVERWRITING_OPS = _parse_op_names(
    "copy_ fill_ zero_ normal_ uniform_ bernoulli_ random_ exponential_ geometric_ log_normal_ cauchy_",
    "_foreach_copy_ _foreach_zero_",
)
_TENSOR_FACTORY_OPS = _parse_op_names(
    "zeros_like ones_like full_like rand_like randn_like randint_like new_zeros new_ones new_full bernoulli"
)
_DATA_MOVEMENT_OPS = _TENSOR_FACTORY_OPS | _parse_op_names(
    "clone copy_ _to_copy cat stack zeros ones full fill_ zero_ arange scalar_tensor index_select gather embedding",
    "index take constant_pad_nd slice_backward select_backward slice_scatter select_scatter as_strided_scatter roll",
    "flip repeat unfold_backward _foreach_copy_ _foreach_zero_",
    "all_gather_copy_in split_with_sizes_copy chunk_cat",  # of `fully_shard`
)
_GATHER_OPS = _parse_op_names("embedding index_select gather index take take_along_dim")
_EMBEDDING_BAG_OPS = _parse_op_names("_embedding_bag _embedding_bag_forward_only")
_SCATTER_OPS = _parse_op_names(
    "index_add_ index_put_ _index_put_impl_ index_copy_ scatter_ scatter_add_ scatter_reduce_"
)
# Operators missing from the FLOP registry, mapped to equivalent ones.
_FLOP_FORMULA_ALIASES = {
    "_scaled_dot_product_flash_attention_for_cpu": "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_flash_attention_for_cpu_backward": "_scaled_dot_product_flash_attention_backward",
    "_addmm_activation": "addmm",
}
_NESTED_MATMULS = {
    "linear": (0, 1),
    "linear_backward": (0, 2),
    "matmul": (0, 1),
    "matmul_backward": (1, 2),
    "bmm": (0, 1),
}
"""Positions of the two operands for each matmul operator that accepts nested tensors."""
# position of the argument with one multiply-add per element
_VECTOR_PRODUCTS = {"mv": 0, "dot": 0, "vdot": 0, "addmv": 1}
_FUSED_LSTM_PASSES = {"mkldnn_rnn_layer": 1, "mkldnn_rnn_layer_backward": 2}
"""A CPU runs one layer and direction of `nn.LSTM` as one operator. Backward has two matmuls for each one of forward."""


@dataclass(frozen=True, slots=True)
class _OpInfo:
    """Static properties of an ATen operator that determine its cost."""

    name: str
    base_name: str
    is_zero_cost: bool
    mutated_args: frozenset[str]
    argument_names: tuple[str, ...]
    flop_formula: Callable[..., int] | None


_op_infos: dict[int, _OpInfo] = {}
"""Cache keyed by operator id: operators live as long as the process, and hashing them is slow."""


def _get_op_info(func: Any) -> _OpInfo:
    """Return an ATen operator's name, mutated arguments and FLOP formula. Cached, and safe across threads."""
    cached = _op_infos.get(id(func))
    if cached is None:
        space, _, full = func.name().partition("::")
        base = full.partition(".")[0]
        arguments = operator_schema(func).arguments
        formula = flop_registry.get(func.overloadpacket)
        if formula is None and base in _FLOP_FORMULA_ALIASES:
            formula = flop_registry.get(getattr(torch.ops.aten, _FLOP_FORMULA_ALIASES[base]))
        cached = _op_infos[id(func)] = _OpInfo(
            name=str(func),
            base_name=base,
            is_zero_cost=space in _ZERO_COST_NAMESPACES or base in _ZERO_COST_OPS or bool(func.is_view),
            mutated_args=frozenset(a.name for a in arguments if a.alias_info is not None and a.alias_info.is_write),
            argument_names=tuple(a.name for a in arguments),
            flop_formula=formula,
        )
    return cached


_MEMORY_BOUND_OPS = re.compile(
    r"norm|softmax|pool|dropout|loss|entropy|embedding|index|scatter|masked|pad|upsample|shuffle|copy|rand|"
    r"^_?(foreach|fused_(adam|sgd))|^(arg)?(sort|max|min)|^_?unique|"
    r"^(topk|histc|cum|tri[lu]|floor_divide|eye|linspace|polar)|"
    r"^(hard|soft|log_sigmoid|leaky|_prelu|elu|glu|gelu|silu|mish|fill|im2col|col2im|diagonal|repeat)"
)
"""Names of ATen operators that take about one pass over their tensors, but lack the pointwise or reduction tag."""


def has_cost_formula(func: Any) -> bool:
    """Return whether an operator has a FLOP formula or is known to be limited by memory bandwidth."""
    op = _get_op_info(func)
    if op.base_name in _FUSED_LSTM_PASSES:
        return True
    if op.is_zero_cost or op.flop_formula or any(tag.name in ("pointwise", "reduction") for tag in func.tags):
        return True
    listed = (_DATA_MOVEMENT_OPS, _OVERWRITING_OPS, _GATHER_OPS, _VECTOR_PRODUCTS, _NESTED_MATMULS, {"_grouped_mm"})
    known = any(op.base_name in names for names in listed) or bool(_MEMORY_BOUND_OPS.search(op.base_name))
    return known and func.namespace == "aten"


def is_zero_cost(func: Any) -> bool:
    """Return whether an operator launches no kernel, like a view."""
    return _get_op_info(func).is_zero_cost


def iter_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested lists and tuples."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from iter_tensors(item)


def stored_numel(tensor: Tensor) -> int:
    """Return the number of stored elements, counting expanded dimensions as size one."""
    if tensor.is_sparse and not tensor.is_meta:
        return sparse_stored_numel(tensor)
    if tensor.is_nested or tensor.layout is not torch.strided or 0 not in tensor.stride():
        return tensor.numel()
    return math.prod(size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)


def stored_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the bytes of the tensors' stored values. The indices of sparse tensors are not counted."""
    return sum(stored_numel(tensor) * tensor.element_size() for tensor in tensors)


def _memory_traffic_bytes(op: _OpInfo, named_args: Mapping[str, Any], out: Sequence[Tensor]) -> int:
    """Return the bytes that an operator reads plus those it writes."""
    mutated = [t for name, value in named_args.items() if name in op.mutated_args for t in iter_tensors(value)]
    fresh = [t for t in out if not any(t is other for other in mutated)]
    read = [t for name, value in named_args.items() if name not in op.mutated_args for t in iter_tensors(value)]
    if op.base_name in _SCATTER_OPS:
        # Only the indexed elements of the destination are read and written.
        touched = max((t.numel() for t in read), default=0) * mutated[0].element_size()
        return stored_bytes(read) + 2 * touched
    if op.base_name in _GATHER_OPS:
        return stored_bytes(read[1:]) + 2 * stored_bytes(fresh)
    if op.base_name in _EMBEDDING_BAG_OPS:  # the rows of the table that are looked up, and their sums
        return stored_bytes(read[1:]) + _lookup_numel(read) * read[0].element_size() + stored_bytes(fresh)
    if op.base_name == "all_gather_copy_in":  # writes only this rank's slice of the output
        return 2 * stored_bytes(iter_tensors(named_args["all_gather_inputs"]))
    if op.base_name in _TENSOR_FACTORY_OPS:
        read = []
    # Arguments called `out` are overwritten, others that change are updated.
    updates = op.base_name not in _OVERWRITING_OPS and "self" in op.mutated_args
    return stored_bytes(read) + stored_bytes(fresh) + stored_bytes(mutated) * (2 if updates else 1)


def _lookup_numel(read: Sequence[Tensor]) -> int:
    """Return the number of elements that the indices `read[1]` select from the table `read[0]`."""
    return read[1].numel() * read[0].shape[1]


def _shape(tensor: Tensor) -> tuple[int, ...]:
    """Return the tensor's shape, or `(numel,)` for a nested tensor."""
    return (tensor.numel(),) if tensor.is_nested else tuple(tensor.shape)


def _nested_matmul_flop(op: _OpInfo, args: Sequence[Any]) -> float:
    """Return the FLOPs of a nested-tensor matmul. Its backward costs one such matmul per requested gradient."""
    left, right = (args[position] for position in _NESTED_MATMULS[op.base_name])
    lefts = left.unbind() if left.is_nested else [left]
    rights = right.unbind() if right.is_nested else [right] * len(lefts)
    columns = -2 if op.base_name.startswith("linear") else -1  # a layer's weight is (out, in)
    multiplied = sum(a.numel() * b.shape[columns] for a, b in zip(lefts, rights, strict=True))
    return 2.0 * multiplied * (sum(args[3][:2]) if op.base_name.endswith("backward") else 1)


def _convolution_backward_flop(named_args: Mapping[str, Any]) -> float:
    """Return the FLOPs of a convolution's backward: as many as in forward, for each of the two gradients.

    PyTorch's formula ignores the groups in the weight's gradient, so it is far too high for depthwise convolutions.
    """
    positions = named_args["input"] if named_args["transposed"] else named_args["grad_output"]
    multiply_adds: int = positions.numel() * math.prod(named_args["weight"].shape[1:])
    num_gradients: int = sum(named_args["output_mask"][:2])
    return 2.0 * multiply_adds * num_gradients


def _count_flop(
    op: _OpInfo, args: Sequence[Any], kwargs: Mapping[str, Any], named_args: Mapping[str, Any], out: Any
) -> float:
    if op.base_name in _NESTED_MATMULS and any(t.is_nested for t in iter_tensors(args)):
        return _nested_matmul_flop(op, args)
    if op.base_name == "convolution_backward":
        return _convolution_backward_flop(named_args)
    if op.base_name in ("linear", "linear_backward") and args[0].is_mps:  # elsewhere they decompose into matmuls
        return _nested_matmul_flop(op, args)
    if op.flop_formula is not None:
        density = math.prod(stored_numel(t) / max(t.numel(), 1) for t in iter_tensors(args) if t.is_sparse)
        operands = args[:-1] if op.name.endswith((".dtype", ".dtype_out")) else args  # formulas take no `out_dtype`
        return density * float(op.flop_formula(*operands, **kwargs, out_val=out))
    if op.base_name == "_grouped_mm":  # each row or column is multiplied with the matrix of one group
        left, right = args[:2]
        return 2.0 * int(left.shape[-2:].numel() if right.dim() == 2 else left.numel()) * int(right.shape[-1])
    if op.base_name in _FUSED_LSTM_PASSES:
        sequences, input_weight, hidden_weight = args[:3]
        multiply_adds: int = sequences.shape[:-1].numel() * (input_weight.numel() + hidden_weight.numel())
        return 2.0 * multiply_adds * _FUSED_LSTM_PASSES[op.base_name]
    if op.base_name in _VECTOR_PRODUCTS:
        return 2.0 * int(args[_VECTOR_PRODUCTS[op.base_name]].numel())
    if op.base_name == "embedding_dense_backward":
        return float(out.numel())
    if op.base_name in _DATA_MOVEMENT_OPS:
        return 0.0
    if op.base_name in _EMBEDDING_BAG_OPS:
        return float(_lookup_numel([t for value in named_args.values() for t in iter_tensors(value)]))
    if op.base_name.startswith("_foreach") or op.base_name.startswith("_fused"):
        return float(sum(t.numel() for t in iter_tensors(next(iter(named_args.values()), ()))))
    sizes = (
        stored_numel(t) if t.is_sparse else t.numel()
        for value in (*named_args.values(), out)
        for t in iter_tensors(value)
    )
    return float(max(sizes, default=0))


def dtype_key(dtype: torch.dtype) -> str:
    """Return the short dtype name, such as "bf16", under which a device lists its peak FLOP/s for `dtype`."""
    return _DTYPE_NAMES.get(dtype, "fp32")


def _compute_dtype(tensors: Sequence[Tensor]) -> str:
    dtype = next((t.dtype for t in tensors if t.is_floating_point() or t.is_complex()), None)
    if dtype is None:
        dtype = tensors[0].dtype if tensors else torch.float32
    return dtype_key(dtype)


def estimate_op_cost(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None, out: Any) -> OpCost:
    """Return the cost of the dispatched call `out = func(*args, **kwargs)`.

    The key of the result is `(name, shapes, dtypes)` over all inputs and outputs.

    Args:
        func: Operator, e.g. `torch.ops.aten.mm.default`.
        args, kwargs: Its arguments.
        out: Its return value.
    """
    op = _get_op_info(func)
    if op.is_zero_cost or (op.base_name == "ones_like" and out.dim() == 0):
        return ZERO_COST  # a scalar `ones_like` is the seed gradient of backward
    kwargs = kwargs or {}
    named_args = dict(zip(op.argument_names, args, strict=False)) | dict(kwargs)
    inputs = [t for value in named_args.values() for t in iter_tensors(value)]
    outputs = list(iter_tensors(out))
    tensors = [*inputs, *outputs]
    return OpCost(
        name=op.name,
        flop=_count_flop(op, args, kwargs, named_args, out),
        nbytes=float(_memory_traffic_bytes(op, named_args, outputs)),
        # With `out_dtype`, a 16-bit product may be added to an fp32 tensor.
        dtype=_compute_dtype(tensors[1:] if op.base_name in ("addmm", "baddbmm") else tensors),
        causal=bool(named_args.get("is_causal")),
        key=(
            op.name,
            tuple(_shape(t) for t in tensors),
            tuple(str(t.dtype).removeprefix("torch.") for t in tensors),
        ),
    )


_CACHE_KEY_IGNORED_TYPES = frozenset(
    {int, float, type(None), str, torch.dtype, torch.layout, torch.device, torch.memory_format}
)
_MAX_CACHE_SIZE = 1 << 16  # entries; a program whose shapes never repeat must not fill the memory


class OpCostCache:
    """Estimates operator FLOPs and bytes, cached by tensor metadata. A hit takes 1 to 5 us. Threads may share it."""

    ignores_transfers = False

    def __init__(self) -> None:
        self._cache: dict[tuple[Any, ...], OpCost] = {}

    def __call__(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None, out: Any) -> OpCost:
        op = _op_infos.get(id(func)) or _get_op_info(func)
        if op.is_zero_cost:
            return ZERO_COST
        key_parts: list[Any] = [id(func)]
        try:
            _extend_cache_key(args, key_parts)
            if kwargs:
                _extend_cache_key(kwargs.values(), key_parts)
            # In-place outputs are already in the key. Otherwise the output size may depend on scalars, which the key
            # omits, so add the shape of the first output.
            if not op.mutated_args:
                first = out[0] if type(out) in (tuple, list) and out else out
                key_parts.append(first.shape if isinstance(first, Tensor) else None)
        except (RuntimeError, NotImplementedError):  # a sparse tensor has no strides, a nested one no shape
            return estimate_op_cost(func, args, kwargs, out)
        key = tuple(key_parts)
        cached = self._cache.get(key)
        if cached is None:
            if len(self._cache) >= _MAX_CACHE_SIZE:
                self._cache.clear()
            cached = self._cache[key] = estimate_op_cost(func, args, kwargs, out)
        return cached


def _extend_cache_key(values: Iterable[Any], key_parts: list[Any]) -> None:
    """Append tensor metadata to a cache key. Scalars, such as a changing learning rate, are omitted."""
    for value in values:
        kind = type(value)
        if kind is Tensor or kind is nn.Parameter:
            key_parts += (value.shape, stored_numel(value) if value.is_sparse else value.stride(), value.dtype)
        elif kind in _CACHE_KEY_IGNORED_TYPES:
            continue
        elif kind is bool:
            key_parts.append(value)
        elif kind is list or kind is tuple:
            _extend_cache_key_with_list(value, key_parts)
        elif isinstance(value, Tensor):
            key_parts += (kind, value.shape, value.stride(), value.dtype)


def _extend_cache_key_with_list(values: Sequence[Any], key_parts: list[Any]) -> None:
    first = type(values[0]) if values else int
    if first is int or first is float:
        return
    key_parts.append(len(values))
    if first is bool:
        key_parts += values
    else:
        _extend_cache_key(values, key_parts)


class ExecutedOp(NamedTuple):
    """One operator call. It references the live tensors, so keeping it keeps their memory allocated.

    Attributes:
        inputs: `(args, kwargs)`.
        seconds: Wall-clock time of the call on the host.
    """

    func: Any
    inputs: Any
    output: Any
    cost: OpCost
    seconds: float


class OpRecorder(DispatchMode):
    """Passes every operator call below autograd to `on_op`.

    Args:
        costs: A cache to share with other recorders.
    """

    def __init__(
        self,
        on_op: Callable[[ExecutedOp], None],
        costs: OpCostCache | None = None,
    ) -> None:
        super().__init__()
        self._on_op = on_op
        self._costs = costs or OpCostCache()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        begin = time.perf_counter()
        output = func(*args, **kwargs)
        seconds = time.perf_counter() - begin
        cost = self._costs(func, args, kwargs, output)
        self._on_op(ExecutedOp(func, (args, kwargs), output, cost, seconds))
        return output


_OP_COST_CACHE = OpCostCache()
_recorded_costs_cache: LRUCache[tuple[OpCost, ...]] = LRUCache(4096)


def record_op_costs(run: Callable[[], object], *cache_key: Hashable) -> tuple[OpCost, ...]:
    """Call `run` and return the FLOPs and memory traffic of each operator that it executes.

    Args:
        run: Tensor code to execute.
        cache_key: Everything the costs depend on. If omitted, the result is not cached.
    """
    if not cache_key:
        return _record_costs_uncached(run)
    return _recorded_costs_cache.get_or_compute(cache_key, lambda: _record_costs_uncached(run))


def _record_costs_uncached(run: Callable[[], object]) -> tuple[OpCost, ...]:
    costs: list[OpCost] = []
    with redirect_op_costs_to(None), OpRecorder(lambda op: costs.append(op.cost), costs=_OP_COST_CACHE):
        run()
    return tuple(cost for cost in costs if cost is not ZERO_COST)
