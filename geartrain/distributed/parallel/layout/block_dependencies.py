"""Observes one real forward pass to find the order of a model's blocks and what each one reads."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn

from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.modules import intercept_module_calls, mutated_arguments
from geartrain.distributed.parallel.buffers import preserved_buffers
from geartrain.distributed.parallel.layout.lazy_storage import tensor_storages_in
from geartrain.perf.capture.memory_tracker import map_tensors, tensors_in

ActivationRef = tuple[int, int]
"""Identifies an activation as `(index of the block call in the forward pass, index among its outputs)`.

The second index is `INTERNAL_TENSOR_INDEX` if the block did not return the tensor.
"""

INTERNAL_TENSOR_INDEX = -1
"""Output index that stands for a tensor that a model block computed but did not return, like an auxiliary loss."""

Dependency = ActivationRef | str
"""Something that a model block or the loss reads: an earlier activation, or a parameter given by name."""


@dataclass
class BlockCall:
    """One call of a model block, such as a transformer layer, recorded during a forward pass.

    Attributes:
        name: The block's module name.
        dependencies: What it reads, directly or through the code between blocks. Empty if it needs only the batch.
        output: Its return value, with meta tensors.
        preserves_shape: Whether all its outputs have the shape of its first input.
        input_requires_grad: Whether backward continues into its inputs.
        mutates_input: Whether it writes to a tensor that it did not create.
    """

    name: str
    dependencies: set[Dependency] = field(default_factory=set)
    output: Any = None
    preserves_shape: bool = False
    input_requires_grad: bool = False
    mutates_input: bool = False


@dataclass
class ForwardTrace:
    """The calls of a model's blocks, such as transformer layers, in the order of one forward pass.

    Attributes:
        loss_dependencies: What the loss reads.
        params_used_outside_block: Parameters that are used outside their own block.
        outside_blocks: Those of them that are used outside all blocks.
        changed_buffers: Buffers that the pass updates.
        changed_parameters: Parameters that it modifies in place or replaces.
    """

    calls: list[BlockCall] = field(default_factory=list)
    loss_dependencies: frozenset[Dependency] = frozenset()
    params_used_outside_block: set[str] = field(default_factory=set)
    outside_blocks: set[str] = field(default_factory=set)
    changed_buffers: list[str] = field(default_factory=list)
    changed_parameters: set[str] = field(default_factory=set)


def meta_like(tensor: Tensor) -> Tensor:
    """Return a meta tensor with the shape, dtype and `requires_grad` of `tensor`."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta", requires_grad=tensor.requires_grad)


@contextmanager
def intercept_blocks(model: nn.Module, names: Sequence[str], handler: Callable[..., Any]) -> Iterator[None]:
    """Route calls of the named blocks to `handler(name, call, args, kwargs)`, unless another block makes them."""
    inside = False

    def route(name: str, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal inside
        if inside:
            return call(*args, **kwargs)
        inside = True
        try:
            return handler(name, call, args, kwargs)
        finally:
            inside = False

    with ExitStack() as stack:
        for module, name in {model.get_submodule(name): name for name in reversed(names)}.items():
            stack.callback(intercept_module_calls(module, partial(route, name)))
        yield


@contextmanager
def preserve_numeric_attributes(model: nn.Module) -> Iterator[None]:
    """Undo changes to the modules' numeric Python attributes, such as step counters, on exit.

    A module in which anything else was reassigned too, such as a cache along with its length, is left as it is.
    """

    def members(module: nn.Module) -> dict[str, Any]:
        return {**vars(module), **dict(module.named_buffers(recurse=False))}

    saved = [(module, members(module)) for module in model.modules()]
    yield
    for module, before in saved:
        changed = {name: value for name, value in members(module).items() if value is not before.get(name)}
        if all(isinstance(value, int | float) for value in changed.values()):
            for name in changed:
                del vars(module)[name]
            vars(module).update({name: before[name] for name in changed if name in before})


def trace_forward(model: nn.Module, blocks: Sequence[str], loss: Callable[[], Tensor]) -> ForwardTrace:
    """Run `loss()` once and record the order of block calls and what each reads. The model is left unchanged."""
    tracker = _DependencyTracker(model)
    originals = {name: parameter.detach() for name, parameter in model.named_parameters()}
    with (
        preserve_numeric_attributes(model),
        preserved_buffers(model) as changed,
        intercept_blocks(model, blocks, tracker.call_block),
        tracker,
    ):
        tracker.trace.loss_dependencies = tracker.dependencies_of_tensors(loss())
    tracker.trace.changed_buffers = changed
    for name, parameter in model.named_parameters():  # assigning to `parameter.data` runs no operator
        original = originals.get(name)
        current = parameter.detach()
        if original is None or tensor_storages_in(current) == tensor_storages_in(original):
            continue
        if not current.equal(original.to(current)):
            tracker.trace.changed_parameters.add(name)
    return tracker.trace


class _DependencyTracker(DispatchMode):
    supports_higher_order_operators = True

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.trace = ForwardTrace()
        self._parameters = WeakKeyDictionary({p.detach().untyped_storage(): n for n, p in model.named_parameters()})
        self._origins = WeakKeyDictionary[UntypedStorage, frozenset[Dependency]]()
        self._origins.update({storage: frozenset([name]) for storage, name in self._parameters.items()})
        self._call: BlockCall | None = None
        self._inputs: list[UntypedStorage] = []

    def dependencies_of_tensors(self, value: Any) -> frozenset[Dependency]:
        return frozenset[Dependency]().union(*(self._origins.get(storage, ()) for storage in tensor_storages_in(value)))

    def call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        inputs = list(tensors_in((args, kwargs)))
        self._call = call = BlockCall(name, input_requires_grad=any(tensor.requires_grad for tensor in inputs))
        self._inputs = tensor_storages_in([tensor for tensor in inputs if tensor.requires_grad])
        # Cloning tells the outputs apart from inputs that are passed through.
        output = map_tensors(run(*args, **kwargs), torch.clone)
        self._call = None
        self._inputs = []
        call.preserves_shape = bool(inputs) and all(t.shape == inputs[0].shape for t in tensors_in(output))
        call.output = map_tensors(output, meta_like)
        for index, storage in enumerate(tensor_storages_in(output) if call.dependencies else ()):
            self._origins[storage] = frozenset([(len(self.trace.calls), index)])
        self.trace.calls.append(call)
        return output

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        call = self._call
        inputs = tensor_storages_in((args, kwargs))
        mutated = tensor_storages_in(mutated_arguments(func, args, kwargs))
        for name in filter(None, map(self._parameters.get, inputs)):
            if call is None or not name.startswith(f"{call.name}."):
                self.trace.params_used_outside_block.add(name)
            if call is None:
                self.trace.outside_blocks.add(name)
        self.trace.changed_parameters.update(filter(None, map(self._parameters.get, mutated)))
        result = func(*args, **kwargs)
        reads_only_shape = func.__name__.startswith("new_") or "_like" in func.__name__
        reads = frozenset() if reads_only_shape else self.dependencies_of_tensors((args, kwargs))
        if call is not None and reads:
            call.dependencies |= reads
            call.mutates_input |= any(storage in self._inputs for storage in mutated)
            reads = frozenset([(len(self.trace.calls), INTERNAL_TENSOR_INDEX)])
        for storage in (*mutated, *(storage for storage in tensor_storages_in(result) if storage not in inputs)):
            if reads and storage not in self._parameters:
                self._origins[storage] = reads
        return result
