"""Modules whose tensors have shapes only, and what is traced on them."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, Literal, Self

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from geartrain.common.resource_limits import check_memory
from geartrain.common.torch_compat import READ_NUMBER, DispatchMode, flash_attention_shapes
from geartrain.perf.capture.constant_folding import Constants
from geartrain.perf.capture.memory_tracker import memory_of, tensors_in, with_tensors
from geartrain.training.core.worker import Task

Step = Callable[[nn.Module, int], Tensor]
"""(module on the meta device, samples) -> scalar loss."""

OptimizerFactory = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]


def on_meta(module: nn.Module) -> nn.Module:
    """A copy of a module whose parameters and buffers have shapes only; nothing is allocated, tied ones stay tied."""
    memo: dict[int, Any] = {}
    for p in module.parameters():
        memo[id(p)] = nn.Parameter(torch.empty_like(p, device="meta"), requires_grad=p.requires_grad)
    for b in module.buffers():
        memo[id(b)] = torch.empty_like(b, device="meta")
    return copy.deepcopy(module, memo)


def shapes_of(task: Task, seed: int = 0) -> nn.Module:
    """The model of a task without its numbers, however large it is.

    Where its constructors look at numbers, it is made with them, and takes the memory that it needs.
    """
    try:
        with torch.device("meta"), Unfilled():
            return task.model(seed)
    except Exception:  # whatever it is: if it is not the missing numbers, it comes again
        return task.model(seed)


class Unfilled(TorchFunctionMode):
    """Leaves out the initial numbers of parameters: shapes have none, and PyTorch takes seconds to get to see that."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__module__", None) == nn.init.__name__:
            return args[0] if args else kwargs["tensor"]
        return func(*args, **(kwargs or {}))


def check_room(task: Task, copies: int, instead: str, seed: int = 0) -> int:
    """Bytes of so many models of a task, each with its gradients; ConfigurationError where this machine has fewer."""
    tensors = [*(model := shapes_of(task, seed)).parameters(), *model.buffers()]
    size = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    what = "a model" if copies == 1 else f"{copies:,} models"
    check_memory(2 * copies * size, f"{what} of task {task.name!r} with gradients", instead)
    return 2 * copies * size


class KnownShapes(DispatchMode):
    """Looks up what an operation on shapes makes, where the same one came before: models repeat their layers.

    PyTorch works it out in Python for many operations, which takes half a millisecond each time. Looked up are those
    that make new tensors of given ones, and those that only write into their first one. Other modes go inside, and see
    every operation. A model that looks at numbers is given those that follow from sizes alone.
    """

    def __init__(self) -> None:
        super().__init__()
        self._known: dict[Any, _Made | None] = {}
        self._constants = Constants()
        self._attention = _Attention()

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
        if func is READ_NUMBER and (number := self._constants.numbers(args[0])) is not None:
            return number.item()
        out = self._shaped(func, args, kwargs)
        self._constants.follow(func, args, kwargs, out)
        return out

    def _shaped(self, func: Any, args: Any, kwargs: Any) -> Any:
        effect = _effect(func)
        key = (func, _shape(args), _shape(kwargs)) if effect else None
        if key is None or _UNKNOWN in key:
            return func(*_alike(args, kwargs), **kwargs)
        if key in self._known:
            made = self._known[key]
            return args[0] if made is None else made.again()
        out = func(*args, **kwargs)
        if effect == "writes":
            if out is args[0] and _shape(args) == key[1]:
                self._known[key] = None
            return out
        made, given = _Made(out), {memory_of(tensor) for tensor in tensors_in((args, kwargs))}
        if made.is_new and given.isdisjoint(map(memory_of, tensors_in(out))):
            self._known[key] = made
        return out


class _Attention:
    """Inside, attention without numbers is one kernel, as devices run it, where PyTorch would write it out.

    The public function is replaced, as a mode would not be there when checkpoints compute again in backward.
    """

    _inside, _lock = 0, threading.Lock()

    def __enter__(self) -> None:
        with self._lock:
            _Attention._inside += 1
            functional.scaled_dot_product_attention = _attend

    def __exit__(self, *error: object) -> None:
        with self._lock:
            _Attention._inside -= 1
            if not _Attention._inside:
                functional.scaled_dot_product_attention = _written_out


functional: Any = nn.functional
_written_out = functional.scaled_dot_product_attention


def _attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **more: Any,
) -> Tensor:
    learned = attn_mask is not None and attn_mask.requires_grad
    if query.is_meta and query.dim() == 4 and query.shape[-1] == value.shape[-1] and not learned:
        return flash_attention_shapes(query, key, value, dropout_p, is_causal)
    found: Tensor = _written_out(query, key, value, attn_mask, dropout_p, is_causal, **more)
    return found


class _Made:
    """The shapes of results, to make others like them."""

    def __init__(self, out: Any) -> None:
        self._several = type(out) if isinstance(out, list | tuple) else None
        results = out if self._several else [out]
        self._shapes = [(one.shape, one.stride(), one.dtype) if isinstance(one, Tensor) else None for one in results]
        # A result that has more memory than it needs is not like a new one.
        self.is_new = all(
            isinstance(one, Tensor)
            and one.device.type == "meta"
            and one.layout is torch.strided
            and one.untyped_storage().nbytes() == _like(shape).untyped_storage().nbytes()
            for one, shape in zip(results, self._shapes, strict=True)
            if one is not None
        )

    def again(self) -> Any:
        made = [None if shape is None else _like(shape) for shape in self._shapes]
        return self._several(made) if self._several else made[0]


def _like(shape: Any) -> Tensor:
    size, stride, dtype = shape
    return torch.empty_strided(size, stride, dtype=dtype, device="meta")


def _alike(args: Any, kwargs: Any) -> Any:
    """Arguments on the meta device, if any tensor is there: what a model makes in its forward may lie on the CPU."""
    tensors = [*tensors_in((args, kwargs))]
    here = {tensor.device.type for tensor in tensors if tensor.dim()}
    if here != {"cpu", "meta"}:
        return args
    return with_tensors(args, lambda tensor: _like((tensor.shape, tensor.stride(), tensor.dtype)))


_UNKNOWN = object()


@cache
def _effect(func: Any) -> Literal["makes", "writes"] | None:
    """Whether an operation makes new tensors and changes none, writes into its first one, or does something else."""
    schema = getattr(func, "_schema", None)
    if schema is None:
        return None
    if not schema.is_mutable:
        return "makes" if all(result.alias_info is None for result in schema.returns) else None
    written = [argument.alias_info is not None for argument in schema.arguments]
    return "writes" if written[0] and sum(written) == 1 and len(schema.returns) == 1 else None


def _shape(value: Any) -> Any:
    """What of an argument decides the shapes of results; `_UNKNOWN` where that is not known."""
    if isinstance(value, Tensor):
        if type(value) not in (Tensor, nn.Parameter) or value.device.type != "meta" or value.layout != torch.strided:
            return _UNKNOWN
        return tuple(value.shape), value.stride(), value.dtype
    if isinstance(value, list | tuple):
        found = tuple(map(_shape, value))
        return _UNKNOWN if _UNKNOWN in found else found
    if isinstance(value, dict):
        return _shape(tuple(value.items()))
    if value is None or isinstance(value, _PLAIN):
        return type(value), value  # 1, 1.0 and True are equal, and make different types
    return _UNKNOWN


_PLAIN = (bool, int, float, str, torch.dtype, torch.device, torch.layout, torch.memory_format)
