"""Kernels of the accelerator: each operation runs the CPU's kernel on the same memory, and its results are relabelled.

They are registered with PyTorch's dispatcher, below autograd, so that derivatives, versions and views are its own.
Operations that it makes of others stay as they are; all others are registered, also where there is a slower way through
several kernels.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter

from geartrain.engines.simulated.fake_cuda import mixing, own_kernels
from geartrain.engines.simulated.fake_cuda.backend import core, registrar
from geartrain.engines.simulated.fake_cuda.labels import Labels

Kernel = Callable[..., Any]
Seen = Callable[[Any, tuple[Any, ...], dict[str, Any], Any], None]
"""(operation, its arguments, those by keyword, its result), as a dispatch mode would see it."""

NATIVE = ("detach", "lift")
"""They change nothing but the head of a tensor and run as they are, whatever the device."""

_HEADS = ("aten::set_", "aten::resize_", "aten::resize_as_")
_KEYS = ("PrivateUse1", "CUDA")  # the second where a device that a script names gets there as it is
_PLAIN = frozenset((int, float, bool, str, type(None), complex, torch.dtype, torch.layout, torch.memory_format))
_TENSORS = frozenset((Tensor, Parameter))
_CPU = torch.device("cpu")
_index_of = core.TensorBase.get_device
_dimensions = core.TensorBase.dim
_set_head: Any = torch.ops.aten.set_.source_Tensor._op
_alias: Any = torch.ops.aten.alias.default._op


class Kernels:
    """Runs operations of the accelerator's tensors.

    Args:
        labels: changes tensors' devices.
        own: by name ("aten::mm.dtype"), kernels that the CPU lacks; they get and return CPU tensors.
        created: told of each result with memory of its own.
        current: the index of the current device.
        seen: told of each operation when it is done.
        drawing: makes a kernel that draws random numbers draw them from the right generator.
    """

    def __init__(
        self,
        labels: Labels,
        own: Mapping[str, Kernel],
        created: Callable[[Tensor], None],
        current: Callable[[], int],
        seen: Seen | None = None,
        drawing: Callable[[Kernel], Kernel] = lambda kernel: kernel,
    ) -> None:
        self._labels, self._own, self._created, self._current = labels, own, created, current
        self._seen, self._drawing = seen, drawing

    def make(self, op: Any) -> Kernel:
        """The kernel of one operation."""
        schema = op._schema
        call = self._own.get(_name(schema), op._op)
        written = [a for a in schema.arguments if a.alias_info and a.alias_info.is_write]
        if torch.Tag.inplace_view in op.tags or schema.name in _HEADS:
            kernel = self._heading(call)
        elif len(written) == 1 and written[0] is schema.arguments[0] and len(schema.returns) == 1:
            kernel = self._in_place(call, mixing.is_checked(schema.name))
        elif written:
            kernel = self._writing(call, schema)
        else:
            views = any(r.alias_info for r in schema.returns)
            kernel = self._making(call, views, mixing.is_checked(schema.name))
        if torch.Tag.nondeterministic_seeded in op.tags:
            kernel = self._drawing(kernel)
        return self._watched(op, kernel) if self._seen else kernel

    def _watched(self, op: Any, kernel: Kernel) -> Kernel:
        seen = self._seen
        assert seen is not None

        def run(*args: Any, **kwargs: Any) -> Any:
            result = kernel(*args, **kwargs)
            seen(op, args, kwargs, result)
            return result

        return run

    def register(self) -> None:
        """Give all kernels to the dispatcher, for good."""
        aten, others = registrar("aten"), registrar("_")
        has = core._dispatch_has_kernel_for_dispatch_key
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # where there was a way through other kernels, it is replaced
            for name in core._dispatch_get_all_op_names():
                space, _, short = name.partition("::")
                composed = has(name, "CompositeImplicitAutograd") and not has(name, "CPU")
                if space == "aten" and short not in NATIVE and not composed:
                    for key in _KEYS:
                        aten.impl(short, key, self._later(short), False)
        for key in _KEYS:
            others.fallback(key, self._other(), False)
        for key in ("PrivateUse1", "AutogradPrivateUse1"):
            aten.impl("scaled_dot_product_attention", key, own_kernels.attention, False)
            aten.impl("ctc_loss.Tensor", key, own_kernels.ctc_loss, False)

    def _later(self, name: str) -> Kernel:
        """A kernel that is made when it is called for the first time: few of two thousand ever are."""
        made: Kernel | None = None

        def kernel(*args: Any, **kwargs: Any) -> Any:
            nonlocal made
            if made is None:
                base, _, overload = name.partition(".")
                made = self.make(getattr(getattr(torch.ops.aten, base), overload or "default"))
            return made(*args, **kwargs)

        return kernel

    def _other(self) -> Kernel:
        """For operations that other packages have registered for the CPU."""
        made: dict[Any, Kernel] = {}

        def kernel(op: Any, *args: Any, **kwargs: Any) -> Any:
            if op not in made:
                made[op] = self.make(op)
            return made[op](*args, **kwargs)

        return kernel

    # --- arguments and results ----------------------------------------------------------------------------------------

    def _given(self, value: Any) -> Any:
        """An argument as the CPU's kernel takes it."""
        if isinstance(value, Tensor):
            return self._labels.host(value) if _index_of(value) >= 0 else value
        if isinstance(value, list | tuple):
            return [one if type(one) in _PLAIN else self._given(one) for one in value]
        if isinstance(value, torch.device):
            return _CPU
        return value

    def _made(self, result: Any, index: int, views: bool) -> Any:
        """A result as one of the accelerator."""
        if isinstance(result, Tensor):
            if _index_of(result) >= 0:
                return result  # a kernel may give the same tensor twice
            self._labels.put(result, index)
            if not views:
                self._created(result)
            return result
        if isinstance(result, list | tuple):
            made = [self._made(one, index, views) for one in result]
            return made if type(result) is list else tuple(made)
        return result

    def _index(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
        """The device of the results; -1 for the CPU."""
        device = kwargs.get("device")
        if device is not None:
            if device.type == "cpu":
                return -1
            return self._current() if device.index is None else int(device.index)
        for one in (*args, *kwargs.values()):
            for tensor in one if isinstance(one, list | tuple) else (one,):
                if isinstance(tensor, Tensor) and _index_of(tensor) >= 0:
                    return int(_index_of(tensor))
        return self._current()

    # --- what operations do with their arguments ----------------------------------------------------------------------

    def _making(self, call: Kernel, views: bool, checked: bool) -> Kernel:
        """It makes new tensors, or views."""
        given, made, host, find = self._given, self._made, self._labels.host, self._index

        def run(*args: Any, **kwargs: Any) -> Any:
            index, here, hosts = -1, False, []
            for one in args:
                kind = type(one)
                if kind in _TENSORS:
                    at = _index_of(one)
                    if at >= 0:
                        here |= 0 <= index != at
                        index, one = at, host(one)
                    elif _dimensions(one):
                        here = True
                elif kind not in _PLAIN:
                    here = here or (checked and kind is list and bool(one) and type(one[0]) in _TENSORS)
                    one = given(one)
                hosts.append(one)
            if here and checked:
                mixing.check(args)
            if kwargs:
                index = find(args, kwargs)
                return _unless(made, call(*hosts, **{name: given(one) for name, one in kwargs.items()}), index, views)
            return made(call(*hosts), index if index >= 0 else find(args, kwargs), views)

        return run

    def _in_place(self, call: Kernel, checked: bool) -> Kernel:
        """It writes into its first argument, and returns it."""
        given, host = self._given, self._labels.host

        def run(target: Any, *args: Any, **kwargs: Any) -> Any:
            there, hosts = _index_of(target), []
            for one in args:
                if type(one) in _TENSORS:
                    at = _index_of(one)
                    if at != there and checked and (at >= 0 or _dimensions(one)):
                        mixing.check((target, *args))
                    if at >= 0:
                        one = host(one)
                elif type(one) not in _PLAIN:
                    one = given(one)
                hosts.append(one)
            target_here = host(target) if there >= 0 else target
            if kwargs:
                call(target_here, *hosts, **{name: given(one) for name, one in kwargs.items()})
            else:
                call(target_here, *hosts)
            return target

        return run

    def _heading(self, call: Kernel) -> Kernel:
        """It changes the head of its first argument: size, strides, storage."""
        given = self._given

        def run(target: Tensor, *args: Any, **kwargs: Any) -> Any:
            index = _index_of(target)
            hosts = [given(one) for one in args]
            self._labels.take(target)
            try:
                call(target, *hosts, **{name: given(one) for name, one in kwargs.items()})
            finally:
                self._labels.put(target, index)
            return target

        return run

    def _writing(self, call: Kernel, schema: Any) -> Kernel:
        """It writes into several arguments, or into `out`, and returns these, or nothing, or others besides."""
        names = [a.name for a in schema.arguments]
        written = {a.name: a.alias_info.before_set for a in schema.arguments if a.alias_info and a.alias_info.is_write}
        outs = [a.name for a in schema.arguments if a.kwarg_only and a.name in written]
        sources = [
            next((name for name, marks in written.items() if r.alias_info and r.alias_info.before_set == marks), None)
            for r in schema.returns
        ]

        def run(*args: Any, **kwargs: Any) -> Any:
            hosts = {name: self._out(one) if name in outs else self._given(one) for name, one in kwargs.items()}
            result = call(*[one if type(one) in _PLAIN else self._given(one) for one in args], **hosts)
            for name in outs:
                self._follow(kwargs[name], hosts[name])
            if not sources:
                return None
            results = []
            for source, one in zip(sources, result if len(sources) > 1 else (result,), strict=True):
                if source is None:
                    results.append(self._made(one, self._index(args, kwargs), False))
                else:
                    results.append(kwargs[source] if source in kwargs else args[names.index(source)])
            return results[0] if len(results) == 1 else tuple(results)

        return run

    def _out(self, value: Any) -> Any:
        """A tensor to write into, which the kernel may resize."""
        if isinstance(value, Tensor):
            return (
                _alias(self._labels.host(value)) if _index_of(value) >= 0 else value
            )  # of itself, `host` keeps its size
        return [self._out(one) for one in value]

    def _follow(self, target: Any, host: Any) -> None:
        """Where the kernel has resized what it wrote into, the accelerator's tensor is resized, too."""
        if not isinstance(target, Tensor):
            for one, its in zip(target, host, strict=True):
                self._follow(one, its)
        elif target is not host and (target.shape != host.shape or target.data_ptr() != host.data_ptr()):
            index = _index_of(target)
            self._labels.take(target)
            _set_head(target, host)
            self._labels.put(target, index)


def _unless(made: Kernel, result: Any, index: int, views: bool) -> Any:
    return made(result, index, views) if index >= 0 else result


def _name(schema: Any) -> str:
    return f"{schema.name}.{schema.overload_name}" if schema.overload_name else str(schema.name)
