"""Building and running modules on the meta device."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, Literal, Self

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from geartrain.common.resource_limits import check_memory
from geartrain.common.tensor_trees import map_tensors, storage_key, tensors_in
from geartrain.common.torch_compat import TENSOR_ITEM_OP, DispatchMode, meta_flash_attention
from geartrain.common.torch_compat.autocast import META_AUTOCAST_DEVICE
from geartrain.common.torch_compat.introspection import operator_schema
from geartrain.core.task.definition import Task
from geartrain.core.task.meta_model import build_meta_model
from geartrain.simulator.capture.constant_folding import ConstantFolder

_MAX_CACHED_SHAPES = 20_000

StepFn = Callable[[nn.Module, int], Tensor]
"""Function from a meta module and a batch size to a scalar loss."""

OptimizerFactory = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]


def copy_to_meta(module: nn.Module, replacements: Mapping[nn.Module, nn.Module] | None = None) -> nn.Module:
    """Return a copy of `module` on the meta device, with weight tying kept and some submodules replaced."""
    memo: dict[int, Any] = {id(old): new for old, new in (replacements or {}).items()}
    for p in module.parameters():
        memo[id(p)] = nn.Parameter(torch.empty_like(p, device="meta"), requires_grad=p.requires_grad)
    for b in module.buffers():
        memo[id(b)] = torch.empty_like(b, device="meta")
    return copy.deepcopy(module, memo)


class FusedDropoutMode(TorchFunctionMode):
    """Runs dropout as CUDA does: in one kernel that saves a mask of one byte per element."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is nn.functional.dropout and kwargs["training"] and 0 < kwargs["p"] < 1 and not kwargs["inplace"]:
            return torch.native_dropout(args[0], kwargs["p"], True)[0]
        return func(*args, **(kwargs or {}))


def check_models_fit_in_ram(task: Task, copies: int, advice: str, seed: int = 0) -> int:
    """Return the bytes of `copies` models with gradients. Raises `ConfigurationError` if they exceed RAM."""
    tensors = [*(model := build_meta_model(task, seed)).parameters(), *model.buffers()]
    size = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    subject = "a model" if copies == 1 else f"{copies:,} models"
    check_memory(2 * copies * size, f"{subject} of task {task.name!r} with gradients", advice)
    return 2 * copies * size


@cache
def _shared_shapes(default_dtype: torch.dtype) -> dict[Any, _OpOutputMetadata | None]:
    """Return the outputs of operators by their inputs. Variants of one job mostly run the same operators."""
    return {}


class MetaShapeCache(DispatchMode):
    """Dispatch mode that caches the output shapes of meta operators, since models repeat their layers.

    PyTorch infers many shapes in Python, at half a millisecond per call. Operators that return new tensors or mutate
    only their first argument are cached. Modes nested inside still see every operator. A model may read values that
    follow from shapes alone, through constant folding.
    """

    def __init__(self) -> None:
        super().__init__()
        if len(_shared_shapes(torch.get_default_dtype())) > _MAX_CACHED_SHAPES:
            _shared_shapes.cache_clear()
        self._cache = _shared_shapes(torch.get_default_dtype())
        self._constants = ConstantFolder()
        self._attention = _FusedAttentionPatch()

    def __enter__(self) -> Self:
        mode: Any = super()
        self._attention.__enter__()
        mode.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        mode: Any = super()
        mode.__exit__(*error)
        self._attention.__exit__(*error)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is TENSOR_ITEM_OP and (number := self._constants.known_values(args[0])) is not None:
            return number.item()
        out = self._run_op_with_cached_shapes(func, args, kwargs)
        self._constants.fold_op(func, args, kwargs, out)
        return out

    def _run_op_with_cached_shapes(self, func: Any, args: Any, kwargs: Any) -> Any:
        if func.__name__ == "_grouped_mm.default" and args[0].is_meta:
            return _grouped_matmul_output(*args[:3])
        if func.__name__ == "_scaled_dot_product_efficient_attention.default" and args[0].is_meta:
            # Without the padding of the log-sum-exp to 32 queries, all sizes are polynomials of the sequence length.
            output, logsumexp, *rng_state = func(*args, **kwargs)
            return output, logsumexp.new_empty(output.shape[:-1]), *rng_state
        effect = _classify_op_mutation(func)
        key = (func, _cache_key(args), _cache_key(kwargs)) if effect else None
        if key is None or _UNCACHEABLE in key:
            return func(*_args_to_meta(args, kwargs), **kwargs)
        if key in self._cache:
            spec = self._cache[key]
            return args[0] if spec is None else spec.allocate()
        out = func(*args, **kwargs)
        if effect == "writes":
            if out is args[0] and _cache_key(args) == key[1]:
                self._cache[key] = None
            return out
        spec = _OpOutputMetadata(out)
        input_storages = {storage_key(tensor) for tensor in tensors_in((args, kwargs))}
        if spec.is_new and input_storages.isdisjoint(map(storage_key, tensors_in(out))):
            self._cache[key] = spec
        return out


def _grouped_matmul_output(left: Tensor, right: Tensor, offsets: Any = None) -> Tensor:
    """Return the output of `grouped_mm` for any dtype. PyTorch's meta kernel accepts only bf16."""
    shape = (left.shape[-2], right.shape[-1])
    if left.dim() != right.dim():
        return left.new_empty(shape)
    return left.new_empty(len(left if left.dim() == 3 else offsets), *shape)


class _FusedAttentionPatch:
    """Context in which attention on meta tensors is one fused kernel, as on GPUs, and not decomposed.

    It patches the public function, because a mode would not be active during checkpoint recomputation.
    """

    _depth = 0
    _lock = threading.Lock()

    def __enter__(self) -> None:
        with self._lock:
            _FusedAttentionPatch._depth += 1
            functional.scaled_dot_product_attention = _fused_sdpa

    def __exit__(self, *error: object) -> None:
        with self._lock:
            _FusedAttentionPatch._depth -= 1
            if not _FusedAttentionPatch._depth:
                functional.scaled_dot_product_attention = _original_sdpa


functional: Any = nn.functional
_original_sdpa = functional.scaled_dot_product_attention


def _fused_sdpa(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **kwargs: Any,
) -> Tensor:
    if query.is_meta and query.dim() == 4:
        if torch.is_autocast_enabled(META_AUTOCAST_DEVICE):
            dtype = torch.get_autocast_dtype(META_AUTOCAST_DEVICE)
            query, key, value = (tensor.to(dtype) for tensor in (query, key, value))
        if attn_mask is not None and query.element_size() == 2:  # fp32 traces also predict CPUs, with other kernels
            if attn_mask.dtype is torch.bool:
                attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill_(~attn_mask, -torch.inf)
            bias = attn_mask.to(query.dtype).expand(*query.shape[:-1], key.shape[2])
            return meta_flash_attention(query, key, value, dropout_p, is_causal, bias)
        if attn_mask is None or not attn_mask.requires_grad:
            return meta_flash_attention(query, key, value, dropout_p, is_causal)
    output: Tensor = _original_sdpa(query, key, value, attn_mask, dropout_p, is_causal, **kwargs)
    return output


class _OpOutputMetadata:
    """The shapes, strides and dtypes of an operator's outputs."""

    def __init__(self, out: Any) -> None:
        self._container_type = type(out) if isinstance(out, list | tuple) else None
        results = out if self._container_type else [out]
        self._shapes = [
            (result.shape, result.stride(), result.dtype) if isinstance(result, Tensor) else None for result in results
        ]
        # An output with excess storage cannot be reproduced by a fresh allocation.
        self.is_new = all(
            isinstance(result, Tensor)
            and result.device.type == "meta"
            and result.layout is torch.strided
            and result.untyped_storage().nbytes() == _empty_meta_tensor(shape).untyped_storage().nbytes()
            for result, shape in zip(results, self._shapes, strict=True)
            if result is not None
        )

    def allocate(self) -> Any:
        outputs = [None if shape is None else _empty_meta_tensor(shape) for shape in self._shapes]
        return self._container_type(outputs) if self._container_type else outputs[0]


def _empty_meta_tensor(shape: Any) -> Tensor:
    size, stride, dtype = shape
    return torch.empty_strided(size, stride, dtype=dtype, device="meta")


def _args_to_meta(args: Any, kwargs: Any) -> Any:
    """Move an operator's CPU tensors to the meta device if its other arguments are there, to avoid a device
    mismatch.
    """
    tensors = [*tensors_in((args, kwargs))]
    device_types = {tensor.device.type for tensor in tensors if tensor.dim()}
    if device_types != {"cpu", "meta"}:
        return args
    return map_tensors(args, lambda tensor: _empty_meta_tensor((tensor.shape, tensor.stride(), tensor.dtype)))


_UNCACHEABLE = object()


@cache
def _classify_op_mutation(func: Any) -> Literal["makes", "writes"] | None:
    """Return "makes" if an operator returns new tensors, "writes" if it mutates only its first argument, else None."""
    schema = operator_schema(func)
    if schema is None:
        return None
    if not schema.is_mutable:
        return "makes" if all(result.alias_info is None for result in schema.returns) else None
    written = [argument.alias_info is not None for argument in schema.arguments]
    return "writes" if written[0] and sum(written) == 1 and len(schema.returns) == 1 else None


def _cache_key(value: Any) -> Any:
    """Return the properties of an argument that determine output shapes, or `_UNCACHEABLE`."""
    if isinstance(value, Tensor):
        if type(value) not in (Tensor, nn.Parameter) or value.device.type != "meta" or value.layout != torch.strided:
            return _UNCACHEABLE
        return tuple(value.shape), value.stride(), value.dtype
    if isinstance(value, list | tuple):
        keys = tuple(map(_cache_key, value))
        return _UNCACHEABLE if _UNCACHEABLE in keys else keys
    if isinstance(value, dict):
        return _cache_key(tuple(value.items()))
    if value is None or isinstance(value, _PLAIN_VALUE_TYPES):
        return type(value), value  # 1, 1.0 and True are equal, and make different types
    return _UNCACHEABLE


_PLAIN_VALUE_TYPES = (bool, int, float, str, torch.dtype, torch.device, torch.layout, torch.memory_format)
