"""The kernels of the fake GPU. Each checks devices, runs the CPU kernel on the same memory, and relabels the results.

They are registered below autograd, so PyTorch itself handles derivatives, views and version counters.
"""

import functools
import math
import re
import warnings
from contextlib import contextmanager

import torch
from torch import Tensor

from tests.fake_cuda import activity, backend, memory, sanitizer, streams

_UNCHANGED_OPS = ("detach", "lift")
_RESIZING_OPS = ("set_", "resize_", "resize_as_")
_COPY_OPS = ("copy_", "_to_copy", "_foreach_copy_")
_CROSS_DEVICE_OPS = (*_COPY_OPS, "is_same_size", "is_set_to", "bernoulli_")
_INDEXING_OPS = re.compile(r"(_unsafe_|_)?index(_put(_impl)?_?)?")
_MATRIX_PRODUCTS = ("mm", "addmm", "bmm", "baddbmm")
_CYCLES_PER_SECOND = 1e9
_SYNCHRONIZING_TAGS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}

_forward_streams = {}  # by the sequence number of the autograd node

unsupported_dtypes = set()
"""Add `torch.float64` to imitate an Apple GPU."""

flop_per_second = math.inf
"""The speed of matrix products. They take no time by default, and no other kernel does except `torch.cuda._sleep`."""


def install():
    library = torch.library.Library("aten", "IMPL")
    backend.kept_alive.append(library)
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about replacing the kernels of a CUDA build
        for qualified_name in torch._C._dispatch_get_all_op_names():
            namespace, _, name = qualified_name.partition("::")
            if namespace != "aten" or name in _UNCHANGED_OPS:
                continue
            if has_kernel(qualified_name, "CompositeImplicitAutograd") and not has_kernel(qualified_name, "CPU"):
                continue
            kernel = sanitizer.record_stream if name == "record_stream" else functools.partial(_run_operator, name)
            library.m.impl(name, "PrivateUse1", kernel, False)
            library.m.impl(name, "CUDA", kernel, False)  # for factories, which get device="cuda"


def sleep(cycles):
    """Implement `torch.cuda._sleep`, which keeps the current stream busy. A cycle is a nanosecond."""
    streams.launch("sleep", streams.current.stream)
    streams.occupy(streams.current.stream, cycles / _CYCLES_PER_SECOND)


def tensors_in(value):
    """Return the tensors in nested lists and tuples."""
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in tensors_in(item)]
    return [value] if isinstance(value, Tensor) else []


def to_cpu(value):
    """Return the equivalent of an argument for a CPU kernel."""
    if isinstance(value, Tensor):
        return backend.cpu_view(value)
    if isinstance(value, list | tuple):
        return [to_cpu(item) for item in value]
    if isinstance(value, torch.device) and value.type != "meta":
        return torch.device("cpu")
    if isinstance(value, torch._C.Generator):
        return None  # see `_drawing_from`
    return value


def _run_operator(name, /, *args, **kwargs):
    with torch._C.DisableTorchFunction():
        return _operator(name).run(args, kwargs)


class _Operator:
    """An ATen operator, such as "add.Tensor"."""

    def __init__(self, name):
        self.name, _, overload = name.partition(".")
        self.op = getattr(getattr(torch.ops.aten, self.name), overload or "default")
        arguments = self.op._schema.arguments
        self.argument_names = [argument.name for argument in arguments]
        self.written = [argument.name for argument in arguments if argument.is_write]
        self.changes_metadata = self.name in _RESIZING_OPS or torch.Tag.inplace_view in self.op.tags
        self.resized = ["self"] if self.changes_metadata else [arg.name for arg in arguments if arg.is_out]
        self.is_view = self.op.is_view or self.name == "_unsafe_view"
        self.is_random = torch.Tag.nondeterministic_seeded in self.op.tags
        self.returns_arguments = any(result.is_write for result in self.op._schema.returns)

    def run(self, args, kwargs):
        arguments = dict(zip(self.argument_names, args, strict=False)) | kwargs
        self._check_devices(arguments)
        index = _output_device(arguments)
        if self.is_random and index >= 0:
            with _drawing_from(arguments.get("generator") or torch.cuda.default_generators[index]):
                result = self._compute(arguments, len(args), index)
        else:
            result = self._compute(arguments, len(args), index)
        for tensor in tensors_in(result):
            if tensor.dtype in unsupported_dtypes and tensor.get_device() >= 0:
                raise TypeError(f"{self.name}: this device does not support {tensor.dtype}")
        _forward_streams.setdefault(_latest_autograd_node(), streams.current.stream)
        if not (self.is_view or self.changes_metadata or "empty" in self.name):
            self._launch(arguments, result)
        return result

    def _check_devices(self, arguments):
        values = list(arguments.values())
        if self.name in _CROSS_DEVICE_OPS:
            return
        if self.name.startswith("_foreach_"):
            for operands in zip(*(value for value in values if isinstance(value, list)), strict=False):
                _check_same_device(self.name, operands)
            return
        if _INDEXING_OPS.fullmatch(self.name):  # the indices may be on the CPU
            values[1] = [index for index in tensors_in(values[1]) if not index.is_cpu]
        _check_same_device(self.name, values, written=[arguments.get(name) for name in self.written])

    def _compute(self, arguments, num_positional, index):
        cpu_arguments = {name: value if name in self.resized else to_cpu(value) for name, value in arguments.items()}
        pins_result = cpu_arguments.pop("pin_memory", False) or arguments.get("non_blocking")
        positional = [cpu_arguments.pop(name) for name in self.argument_names[:num_positional]]
        # Resizing a view would leave the tensor as it is, so these tensors themselves visit the CPU.
        resized = tensors_in([arguments[name] for name in self.resized])
        for tensor in resized:
            backend.relabel(tensor, -1)
        try:
            result = self.op(*positional, **cpu_arguments)
        finally:
            for tensor in resized:
                memory.track(backend.relabel(tensor, index).untyped_storage(), index)

        if self.returns_arguments:
            return result if self.resized else arguments[self.written[0]]
        for tensor in tensors_in(result):
            if index >= 0:
                memory.track(backend.relabel(tensor, index).untyped_storage(), index)
            elif pins_result and tensor.is_cpu:
                memory.pin(tensor)
        return result

    def _launch(self, arguments, result):
        written = tensors_in([arguments.get(name) for name in self.written])
        if not self.returns_arguments:
            written += tensors_in(result)
        read = []
        if not self.name.endswith("_like") and not self.name.startswith("new_"):
            read = tensors_in([value for name, value in arguments.items() if name not in self.written])

        # Autograd runs a node on the stream of its forward pass, and orders that stream with the caller's.
        current = streams.current.stream
        is_differentiable = torch.is_grad_enabled() and any(tensor.is_floating_point() for tensor in written)
        if is_differentiable and any(tensor.requires_grad for tensor in read):
            _forward_streams[_latest_autograd_node()] = current  # a hook for its saved tensors may have run first
        stream = current
        node = torch._C._current_autograd_node()
        if node is not None and current == 0:
            stream = _forward_streams.get(node._sequence_nr(), current)
        streams.wait_stream(stream, current)
        sanitizer.launch(self.name, stream, read, written)
        if self.name in _MATRIX_PRODUCTS:
            inner_size = read[-1].shape[-2]
            streams.occupy(stream, 2 * written[0].numel() * inner_size / flop_per_second)
        streams.wait_stream(current, stream)

        for tensor in written:
            if tensor.is_cpu and self.name in _COPY_OPS:
                activity.record_host_copy(tensor.nbytes)
        if self._blocks_host(arguments, read, written):
            streams.synchronize_stream(current)

    def _blocks_host(self, arguments, read, written):
        if self.name in _COPY_OPS:
            if arguments.get("non_blocking"):
                return any(tensor.is_cpu and not tensor.is_pinned() for tensor in written)
            return any(tensor.is_cpu for tensor in read + written)
        if self.name == "index":
            return any(index.dtype is torch.bool for index in tensors_in(arguments["indices"]))
        return not _SYNCHRONIZING_TAGS.isdisjoint(self.op.tags) and arguments.get("output_size") is None


_operator = functools.cache(_Operator)


def _latest_autograd_node():
    return torch._C._autograd._get_sequence_nr() - 1


def _check_same_device(name, operands, written=()):
    """Raise an error if tensors are on different devices. CUDA kernels may read scalars from the CPU."""
    tensors = [tensor for tensor in tensors_in(operands) if tensor.dim() or not tensor.is_cpu] + tensors_in(written)
    if len({tensor.get_device() for tensor in tensors}) > 1:
        devices = sorted({str(tensor.device) for tensor in tensors})
        raise RuntimeError(f"Expected all tensors to be on the same device, but {name} got {' and '.join(devices)}")


def _output_device(arguments):
    """Return the index of the GPU that holds an operator's results, or -1 if none does."""
    device = arguments.get("device")
    if device is None:
        return max(tensor.get_device() for tensor in tensors_in(list(arguments.values())))
    if device.type in ("cpu", "meta"):
        return -1
    return streams.current.device if device.index is None else device.index


@contextmanager
def _drawing_from(generator):
    """Let CPU kernels draw from a GPU's generator. So equal seeds give equal values, and runs can be compared."""
    if generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    with streams.lock:
        cpu_state = torch.get_rng_state()
        torch.set_rng_state(generator.get_state())
        try:
            yield
        finally:
            generator.set_state(torch.get_rng_state())
            torch.set_rng_state(cpu_state)
