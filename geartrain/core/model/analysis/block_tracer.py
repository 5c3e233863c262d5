"""Observes one forward pass to find the order of a model's blocks and what each one reads.

Predictions trace a model on the meta device, and training traces the real one. Both ask the resulting `ForwardTrace`
which activations a pipeline would send at a split, so they agree on where a model can be cut.

The tracer follows storages, so a view has the dependencies of its base. A tensor without dependencies, such as a mask,
is computed from the batch alone, and every pipeline stage can compute it for itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn

from geartrain.common.tensor_trees import map_tensors, plain_tensors_in, tensor_storages_in, tensors_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.autograd_dispatch import without_function_modes
from geartrain.common.torch_compat.modules import intercept_module_calls, mutated_arguments

_INTERNAL = -1


class ActivationRef(NamedTuple):
    """Identifies an activation of a forward pass.

    Attributes:
        position: The index of the block call that computed it.
        output: Its index among the tensors that this call returned, unless it `is_internal`.
    """

    position: int
    output: int

    @property
    def is_internal(self) -> bool:
        """Whether the block computed the tensor but did not return it, like an auxiliary loss."""
        return self.output == _INTERNAL


Dependency = ActivationRef | str
"""Something that a block or the loss reads: an earlier activation, or a parameter given by name."""


@dataclass
class BlockCall:
    """One call of a block, such as a transformer layer.

    Attributes:
        name: The block's module name.
        dependencies: What it reads, directly or through the code between blocks. Empty if it needs only the batch.
        output: Its return value, with meta tensors.
        preserves_shape: Whether all its outputs have the shape of its first input.
        input_requires_grad: Whether backward continues into its inputs.
        mutates_input: Whether it writes to an input that requires a gradient.
    """

    name: str
    dependencies: set[Dependency] = field(default_factory=set)
    output: Any = None
    preserves_shape: bool = False
    input_requires_grad: bool = False
    mutates_input: bool = False


@dataclass
class _TensorLifetime:
    """A tensor with dependencies, and the positions of the calls that create it and last read it.

    Code between two blocks counts as part of the later one.
    """

    shape: torch.Size
    dtype: torch.dtype
    created: int
    last_read: int


@dataclass
class ForwardTrace:
    """The calls of a model's blocks in one forward pass. A *position* is an index into `calls`.

    Attributes:
        result: The tensors that the pass returned, as meta tensors.
        loss_dependencies: What they depend on.
        is_chain: Whether the pass only handed one tensor from block to block, as `nn.Sequential` does.
        params_used_outside_block: Parameters that are used outside their own block.
        params_used_between_blocks: Those of them that are used outside all blocks.
        changed_parameters: Parameters that the pass modifies.
        changed_buffers: Buffers that it updates. Only `trace_without_side_effects` finds these.
    """

    calls: list[BlockCall] = field(default_factory=list)
    result: list[Tensor] = field(default_factory=list)
    loss_dependencies: frozenset[Dependency] = frozenset()
    is_chain: bool = True
    params_used_outside_block: set[str] = field(default_factory=set)
    params_used_between_blocks: set[str] = field(default_factory=set)
    changed_parameters: set[str] = field(default_factory=set)
    changed_buffers: list[str] = field(default_factory=list)
    lifetimes: list[_TensorLifetime] = field(default_factory=list, repr=False)

    def reads(self) -> Iterator[tuple[int, Dependency]]:
        """Yield each dependency with the position of its reader, in order. The loss follows the last call."""
        for position, call in enumerate(self.calls):
            for dependency in call.dependencies:
                yield position, dependency
        for dependency in self.loss_dependencies:
            yield len(self.calls), dependency

    @cached_property
    def _last_readers(self) -> dict[ActivationRef, int]:
        return {read: position for position, read in self.reads() if isinstance(read, ActivationRef)}

    def activations_crossing(self, position: int) -> list[ActivationRef]:
        """Return the activations that a pipeline sends if a stage starts with the call at `position`."""
        return sorted(ref for ref, reader in self._last_readers.items() if ref.position < position <= reader)

    def meta_tensor(self, activation: ActivationRef) -> Tensor:
        """Return a meta tensor shaped like an activation that its block returned."""
        outputs = list(tensors_in(self.calls[activation.position].output))
        return outputs[activation.output]

    def live_tensors(self, position: int) -> list[Tensor]:
        """Return meta tensors for what was computed before the call at `position` and is read from there on.

        This can be less than `activations_crossing`. With `x = x + block(x)`, one sum is live, but a pipeline stage
        repeats the code between blocks and so needs all its terms.
        """
        live = [entry for entry in self.lifetimes if entry.created < position <= entry.last_read]
        return [torch.empty(entry.shape, dtype=entry.dtype, device="meta") for entry in live]


def trace_forward(
    model: nn.Module, blocks: Sequence[str], run: Callable[[], Any], inputs: Tensor | None = None
) -> ForwardTrace:
    """Call `run` once, and record the order of block calls and what each reads.

    Args:
        model: The model, on any device.
        blocks: Module names of its blocks.
        run: Runs the forward pass, and returns the loss or the model's output.
        inputs: The model's only input. Without it, `is_chain` is false.
    """
    tracer = _BlockTracer(model, inputs)
    with intercept_blocks(model, blocks, tracer.call_block), tracer:
        result = run()
    return tracer.finish(result)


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

    # A module that is registered under several names goes by the first.
    first_names: dict[nn.Module, str] = {}
    for name in names:
        first_names.setdefault(model.get_submodule(name), name)
    with ExitStack() as stack:
        for module, name in first_names.items():
            stack.callback(intercept_module_calls(module, partial(route, name)))
        yield


def _meta_like(tensor: Tensor) -> Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta", requires_grad=tensor.requires_grad)


class _BlockTracer(DispatchMode):
    """Passes dependencies from the inputs of each operator to its outputs.

    Storages are weak keys, so tracing keeps no activation alive.
    """

    supports_higher_order_operators = True

    def __init__(self, model: nn.Module, inputs: Tensor | None) -> None:
        super().__init__()
        self._trace = ForwardTrace()
        self._parameter_names = WeakKeyDictionary[UntypedStorage, str]()
        self._dependencies = WeakKeyDictionary[UntypedStorage, frozenset[Dependency]]()
        self._lifetimes = WeakKeyDictionary[UntypedStorage, _TensorLifetime]()
        for name, parameter in model.named_parameters():
            detached = parameter.detach()
            with without_function_modes():
                storage = detached.untyped_storage()
            self._parameter_names[storage] = name
            self._dependencies[storage] = frozenset([name])
        self._call: BlockCall | None = None  # None between blocks
        self._differentiable_inputs: list[UntypedStorage] = []
        self._chain_end: Any = inputs  # what the next block must receive if the blocks form a chain

    @property
    def _position(self) -> int:
        """The position of the running call or, between blocks, of the next one."""
        return len(self._trace.calls)

    def call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Run one block, and record the call."""
        if kwargs or len(args) != 1 or not self._continues_chain(args[0]):
            self._trace.is_chain = False

        inputs = list(tensors_in((args, kwargs)))
        differentiable = [tensor for tensor in inputs if tensor.requires_grad]
        call = BlockCall(name, input_requires_grad=bool(differentiable))
        self._call = call
        self._differentiable_inputs = tensor_storages_in(differentiable)
        # Cloning tells the outputs apart from inputs that are passed through.
        output = map_tensors(run(*args, **kwargs), torch.clone)
        self._call = None
        self._differentiable_inputs = []

        call.output = map_tensors(output, _meta_like)
        if inputs:
            call.preserves_shape = all(tensor.shape == inputs[0].shape for tensor in tensors_in(output))
        if call.dependencies:
            for index, tensor in enumerate(tensors_in(output)):
                self._set_dependencies(tensor, frozenset([ActivationRef(self._position, index)]))
        if self._trace.is_chain:
            self._chain_end = output
        self._trace.calls.append(call)
        return output

    def finish(self, result: Any) -> ForwardTrace:
        """Record what the forward pass returned, and return the trace."""
        self._trace.result = [_meta_like(tensor) for tensor in tensors_in(result)]
        self._trace.loss_dependencies = self._read(tensor_storages_in(result))
        if not self._continues_chain(result):
            self._trace.is_chain = False
        return self._trace

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        inputs = tensor_storages_in((args, kwargs))
        mutated_tensors = mutated_arguments(func, args, kwargs)
        self._record_parameter_uses(inputs)
        self._record_writes(tensor_storages_in(mutated_tensors))
        result = func(*args, **kwargs)

        # `new_zeros`, `ones_like` and so on take only the shape or dtype of their input.
        if func.__name__.startswith("new_") or "_like" in func.__name__:
            return result
        dependencies = self._read(inputs)
        if not dependencies:
            return result
        if self._call is not None:
            self._call.dependencies |= dependencies
            dependencies = frozenset([ActivationRef(self._position, _INTERNAL)])
        self._set_dependencies(mutated_tensors, dependencies)
        for tensor in plain_tensors_in(result):
            if tensor.untyped_storage() not in inputs:  # a view keeps the dependencies of its base
                self._set_dependencies(tensor, dependencies)
        return result

    def _continues_chain(self, value: Any) -> bool:
        return isinstance(value, Tensor) and value is self._chain_end

    def _read(self, storages: Sequence[UntypedStorage]) -> frozenset[Dependency]:
        """Note that `storages` are read at the current position, and return all that they depend on."""
        dependencies: set[Dependency] = set()
        for storage in storages:
            dependencies.update(self._dependencies.get(storage, ()))
            if storage in self._lifetimes:
                self._lifetimes[storage].last_read = self._position
        return frozenset(dependencies)

    def _set_dependencies(self, value: Any, dependencies: frozenset[Dependency]) -> None:
        for tensor in plain_tensors_in(value):
            storage = tensor.untyped_storage()
            if storage in self._parameter_names:
                continue
            self._dependencies[storage] = dependencies
            if storage not in self._lifetimes:
                lifetime = _TensorLifetime(tensor.shape, tensor.dtype, self._position, self._position)
                self._lifetimes[storage] = lifetime
                self._trace.lifetimes.append(lifetime)

    def _record_parameter_uses(self, storages: Sequence[UntypedStorage]) -> None:
        for storage in storages:
            name = self._parameter_names.get(storage)
            if name is None:
                continue
            if self._call is None:
                self._trace.params_used_between_blocks.add(name)
            if self._call is None or not name.startswith(f"{self._call.name}."):
                self._trace.params_used_outside_block.add(name)

    def _record_writes(self, storages: Sequence[UntypedStorage]) -> None:
        for storage in storages:
            if storage in self._parameter_names:
                self._trace.changed_parameters.add(self._parameter_names[storage])
            if self._call is None:
                if storage in tensor_storages_in(self._chain_end):
                    self._trace.is_chain = False
            elif storage in self._differentiable_inputs:
                self._call.mutates_input = True
